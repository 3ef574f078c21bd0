"""Commands that change the state of a job."""

import click

from tiflow.cli.common import client_options, connect, echo, print_json
from tiflow.cli.job.text import verdict
from tiflow.cli.tasks import Task, TaskType
from tiflow.errors import FailedPrecondition


@click.command()
@click.argument("job_id", metavar="ID")
@client_options
def cancel(job_id: str, master_addrs: str | None, as_json: bool) -> None:
    """Cancel a job. Running tasks get SIGTERM, and SIGKILL after their grace period.

    \b
    Example: tiflow job cancel nightly
    """
    with connect(master_addrs) as client:
        info = client.cancel(job_id)
    if as_json:
        print_json(info)
    else:
        echo(f"job {info.id} is {info.state}")


@click.command()
@click.argument("job_id", metavar="ID")
@client_options
def pause(job_id: str, master_addrs: str | None, as_json: bool) -> None:
    """Pause a job: start no new tasks. Running tasks finish.

    The job is Pausing while tasks run, then Paused. Its timeouts keep running. The job master and the workers of a
    long-running job are stopped, and continue from their checkpoints when the job is resumed.

    \b
    Example: tiflow job pause nightly
    """
    with connect(master_addrs) as client:
        info = client.pause(job_id)
    if as_json:
        print_json(info)
    else:
        echo(f"job {info.id} is {info.state}")


@click.command()
@click.argument("job_id", metavar="ID")
@client_options
def resume(job_id: str, master_addrs: str | None, as_json: bool) -> None:
    """Resume a paused job.

    \b
    Example: tiflow job resume nightly
    """
    with connect(master_addrs) as client:
        info = client.resume(job_id)
    if info.state in ("Failed", "Canceled"):
        remedy = "restart" if info.long_running else "retry"
        raise FailedPrecondition(
            f"job {info.id} is {info.state}, not paused; `tiflow job {remedy} {info.id}` continues it"
        )
    if as_json:
        print_json(info)
    else:
        echo(f"job {info.id} is {info.state}")


@click.command()
@click.argument("job_id", metavar="ID")
@click.option("--group", default="", help="Only tasks of this group.")
@click.option(
    "--task", "tasks", multiple=True, type=TaskType(), help="Only this task; may be repeated for one group."
)
@click.option("--wait", "waits", is_flag=True, help="Wait until the job has ended, like `tiflow job wait`.")
@client_options
def retry(
    job_id: str, group: str, tasks: tuple[Task, ...], waits: bool, master_addrs: str | None, as_json: bool
) -> int:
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
    with connect(master_addrs) as client:
        info = client.retry(job_id, group=group, tasks=[task.index for task in tasks])
        if waits:
            info = client.wait(job_id)
    if as_json:
        print_json(info)
    elif waits:
        echo(verdict(info))
    else:
        echo(f"job {info.id} is {info.state}")
    return 1 if waits and info.state != "Finished" else 0


@click.command()
@click.argument("job_id", metavar="ID")
@click.argument("member", default="")
@client_options
def restart(job_id: str, member: str, master_addrs: str | None, as_json: bool) -> None:
    """Restart a long-running job, or one MEMBER of it, from its checkpoints.

    Running members are stopped and start again. A job that has failed or was canceled continues where it was.
    MEMBER is `master` or a worker; `tiflow job get ID` shows their names.

    \b
    Examples:
      tiflow job restart replicate
      tiflow job restart replicate worker-3
    """
    with connect(master_addrs) as client:
        info = client.restart(job_id, member)
    if as_json:
        print_json(info)
    else:
        echo(f"job {info.id} is {info.state}; {member or 'all members'} restarted")


@click.command()
@click.argument("job_id", metavar="ID")
@client_options
def delete(job_id: str, master_addrs: str | None, as_json: bool) -> None:
    """Delete a finished job. Its id can be used again.

    \b
    Example: tiflow job delete nightly
    """
    with connect(master_addrs) as client:
        client.delete(job_id)
    if as_json:
        print_json({"id": job_id, "deleted": True})
    else:
        echo(f"deleted job {job_id}")
