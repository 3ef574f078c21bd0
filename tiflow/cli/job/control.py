"""Commands that change the state of a job."""

import click

from tiflow.cli.command import command
from tiflow.cli.connection import connect
from tiflow.cli.job.text import verdict
from tiflow.cli.names import JOB
from tiflow.cli.output import echo, print_data
from tiflow.cli.tasks import Task, TaskType
from tiflow.errors import FailedPrecondition


@command()
@click.argument("job_id", metavar="ID", type=JOB)
def cancel(job_id: str) -> None:
    """Cancel a job. Running tasks get SIGTERM, and SIGKILL after their grace period.

    \b
    Example: tiflow job cancel nightly
    """
    info = connect().cancel(job_id)
    if not print_data(info):
        echo(f"job {info.id} is {info.state}")


@command()
@click.argument("job_id", metavar="ID", type=JOB)
def pause(job_id: str) -> None:
    """Pause a job: start no new tasks. Running tasks finish.

    The job is Pausing while tasks run, then Paused. Its timeouts keep running. The job master and the workers of a
    long-running job are stopped, and continue from their checkpoints when the job is resumed.

    \b
    Example: tiflow job pause nightly
    """
    info = connect().pause(job_id)
    if not print_data(info):
        echo(f"job {info.id} is {info.state}")


@command()
@click.argument("job_id", metavar="ID", type=JOB)
def resume(job_id: str) -> None:
    """Resume a paused job.

    \b
    Example: tiflow job resume nightly
    """
    info = connect().resume(job_id)
    if info.state in ("Failed", "Canceled"):
        remedy = "restart" if info.long_running else "retry"
        raise FailedPrecondition(
            f"job {info.id} is {info.state}, not paused; `tiflow job {remedy} {info.id}` continues it"
        )
    if not print_data(info):
        echo(f"job {info.id} is {info.state}")


@command()
@click.argument("job_id", metavar="ID", type=JOB)
@click.option("--group", default="", help="Only tasks of this group.")
@click.option(
    "--task", "tasks", multiple=True, type=TaskType(), help="Only this task; may be repeated for one group."
)
@click.option("--wait", "waits", is_flag=True, help="Wait until the job has ended, like `tiflow job wait`.")
def retry(job_id: str, group: str, tasks: tuple[Task, ...], waits: bool) -> int:
    """Retry the failed tasks of a job that has ended.

    Tasks that failed or were canceled run again as new attempts, and so do groups that were skipped because of them.
    Tasks that succeeded keep their results.

    \b
    Examples:
      tiflow job retry nightly
      tiflow job retry nightly --task convert/3 --task convert/7 --wait
    """
    for task in tasks:
        group = task.of(group).group
    client = connect()
    info = client.retry(job_id, group=group, tasks=[task.index for task in tasks])
    if waits:
        info = client.wait(job_id)
    if not print_data(info):
        echo(verdict(info) if waits else f"job {info.id} is {info.state}")
    return 1 if waits and info.state != "Finished" else 0


@command()
@click.argument("job_id", metavar="ID", type=JOB)
@click.argument("member", default="")
def restart(job_id: str, member: str) -> None:
    """Restart a long-running job, or one MEMBER of it, from its checkpoints.

    Running members are stopped and start again. A job that has failed or was canceled continues where it was.
    MEMBER is `master` or a worker; `tiflow job get ID` shows their names.

    \b
    Examples:
      tiflow job restart replicate
      tiflow job restart replicate worker-3
    """
    info = connect().restart(job_id, member)
    if not print_data(info):
        echo(f"job {info.id} is {info.state}; {member or 'all members'} restarted")


@command()
@click.argument("job_id", metavar="ID", type=JOB)
def delete(job_id: str) -> None:
    """Delete a finished job. Its id can be used again.

    \b
    Example: tiflow job delete nightly
    """
    connect().delete(job_id)
    if not print_data({"id": job_id, "deleted": True}):
        echo(f"deleted job {job_id}")
