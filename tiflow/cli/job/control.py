"""Commands that change the state of jobs, or wait for it."""

import io
import time
from collections.abc import Sequence
from contextlib import redirect_stdout
from typing import TYPE_CHECKING, Any

import click

from tiflow.cli.common.command import command
from tiflow.cli.common.connection import connect, outlast_outages
from tiflow.cli.common.names import JOB
from tiflow.cli.common.options import given
from tiflow.cli.common.output import echo, print_data
from tiflow.cli.common.several import for_each
from tiflow.cli.common.tasks import Task, TaskType
from tiflow.cli.job.selection import Action, read_ids, select, selection_options
from tiflow.cli.job.text import verdict
from tiflow.errors import FailedPrecondition, InvalidArgument, OutcomeUnknown, TiflowError

if TYPE_CHECKING:
    from tiflow.views.records import JobInfo

CANCEL = Action("cancel", ("waiting", "running", "pausing", "paused"))
PAUSE = Action("pause", ("waiting", "running"))
RESUME = Action("resume", ("pausing", "paused"))
RETRY = Action("retry", ("failed", "canceled"), default_states=("failed",))
DELETE = Action("delete", ("succeeded", "failed", "canceled"))

reason_option = click.option("--reason", default="", help="Text for the history of the jobs.")


@command()
@selection_options
@reason_option
def cancel(reason: str, **options: Any) -> int:
    """Cancel jobs. Running tasks get SIGTERM, and SIGKILL after their grace period.

    \b
    Examples:
      tiflow job cancel nightly train-9 --reason "wrong input"
      tiflow job cancel --all --project research --state paused
      tiflow job list --search test- -q | tiflow job cancel -
    """

    def outcome(job: "JobInfo") -> str:
        return _state(job) + "; it had ended, so nothing has changed" * (job.state in ("succeeded", "failed"))

    return select(CANCEL, **options).apply(lambda id, uid: connect().cancel(id, reason=reason, uid=uid), outcome)


@command()
@selection_options
@reason_option
def pause(reason: str, **options: Any) -> int:
    """Pause jobs: start no new tasks. Running tasks finish.

    A job is pausing while tasks run, then paused. Its timeouts keep running. The job master and the workers of a
    long-running job are stopped, and continue from their checkpoints when the job is resumed.

    \b
    Examples:
      tiflow job pause nightly
      tiflow job pause --all --label db=orders --reason "database maintenance"
    """
    return select(PAUSE, **options).apply(lambda id, uid: connect().pause(id, reason=reason, uid=uid), _state)


@command()
@selection_options
@reason_option
def resume(reason: str, **options: Any) -> int:
    """Resume paused jobs.

    \b
    Examples:
      tiflow job resume nightly
      tiflow job resume --all --label db=orders
    """

    def change(id: str, uid: int) -> "JobInfo":
        info = connect().resume(id, reason=reason, uid=uid)
        if info.state in ("failed", "canceled"):
            remedy = "restart" if info.long_running else "retry"
            raise FailedPrecondition(f"job {id} is {info.state}, not paused; `tiflow job {remedy} {id}` continues it")
        return info

    return select(RESUME, **options).apply(change, _state)


@command()
@selection_options
@click.option("--group", default="", help="Only tasks of this group.")
@click.option(
    "--task", "tasks", multiple=True, type=TaskType(), help="Only this task; may be repeated for one group."
)
@click.option("--wait", "waits", is_flag=True, help="Wait until the jobs have ended, like `tiflow job wait`.")
def retry(group: str, tasks: tuple[Task, ...], waits: bool, **options: Any) -> int:
    """Retry the failed tasks of jobs that have ended.

    Tasks that failed or were canceled run again as new attempts, and so do groups that were skipped because of them.
    Tasks that succeeded keep their results. --all selects canceled jobs only with --state canceled. A durable job
    continues at the step that has failed, with the code that it had.

    \b
    Examples:
      tiflow job retry nightly
      tiflow job retry nightly --task convert/3 --task convert/7 --wait
      tiflow job retry --all --since 2h
    """
    for task in tasks:
        group = task.of(group).group
    selection, retried = select(RETRY, **options), []

    def change(id: str, uid: int) -> "JobInfo":
        info = connect().retry(id, group=group, tasks=[task.index for task in tasks], uid=uid)
        retried.append(id)
        return info

    if not waits:
        return selection.apply(change, _state)
    with redirect_stdout(io.StringIO()):  # only the final states are printed
        code = selection.apply(change, _state)
    wait_code = _wait(retried, None, selection.is_list) if retried or selection.is_list else 0
    return code or wait_code


@command()
@click.argument("job_id", metavar="ID", type=JOB)
@click.argument("member", default="")
def restart(job_id: str, member: str) -> None:
    """Restart a long-running job, or one MEMBER of it, from its checkpoints.

    Running members are stopped and start again. A job that has failed or was canceled continues where it was.
    MEMBER is `master` or a worker; `tiflow job get ID` shows their names.

    \b
    Examples:
      tiflow job restart mirror
      tiflow job restart mirror worker-3
    """
    info = connect().restart(job_id, member)
    if not print_data(info):
        echo(f"job {info.id} is {info.state}; {member or 'all members'} restarted")


@command()
@selection_options
def delete(**options: Any) -> int:
    """Delete jobs that have ended, with their results, logs and files. Their ids can be used again.

    \b
    Examples:
      tiflow job delete nightly
      tiflow job delete --all --state finished --until 30d --dry-run
    """
    from tiflow.views.records import DeletedJob

    def change(id: str, uid: int) -> DeletedJob:
        connect().delete(id, uid=uid)
        return DeletedJob(id)

    return select(DELETE, **options).apply(change, lambda job: f"deleted job {job.id}")


@command()
@click.argument("ids", metavar="ID...|-", nargs=-1, required=True, type=JOB)
@click.option(
    "--timeout", "timeout_s", type=float, metavar="SECONDS", help="Maximum time for all jobs. Default: unlimited."
)
def wait(ids: tuple[str, ...], timeout_s: float | None) -> int:
    """Wait until jobs have ended. The exit code is 0 if all succeeded, 8 after a timeout, otherwise 1.

    \b
    Examples:
      tiflow job wait nightly --timeout 60
      tiflow job list --label batch=7 -q | tiflow job wait -
    """
    if not (found := read_ids(ids)):  # a script must not take this for a success
        raise InvalidArgument("no ids on stdin; give at least one job to wait for")
    for id in found[1:]:
        connect().get(id)  # report a wrong id now, and not after the jobs before it
    if timeout_s is not None and not timeout_s >= 0:
        raise click.BadParameter(f"{timeout_s:g} is not a number of seconds", param_hint="--timeout")
    return _wait(found, timeout_s, ids == ("-",))


class _TimedOut(TiflowError):
    """Unlike after OutcomeUnknown, `for_each` continues with the other jobs."""

    exit_code = OutcomeUnknown.exit_code


def _wait(ids: Sequence[str], timeout_s: float | None, as_list: bool) -> int:
    outlast_outages(timeout_s)
    client, began_s, states = connect(), time.monotonic(), set()

    def ended(id: str) -> "JobInfo":
        try:
            progress = not given().quiet and client.get(id).long_running
            left_s = timeout_s and max(0.0, began_s + timeout_s - time.monotonic())
            job = client.wait(id, timeout_s=left_s, progress=progress)
        except OutcomeUnknown:
            if not (job := client.get(id)).ended:
                from tiflow.client.display.progress import how_far

                raise _TimedOut(f"job {id} is still {job.state} after {timeout_s:g} s{how_far(job)}") from None
        states.add(job.state)
        return job

    code = for_each(ids, ended, lambda job: echo(verdict(job)), as_list=as_list)
    return code or int(not states <= {"succeeded"})


def _state(job: "JobInfo") -> str:
    return f"job {job.id} is {job.state}"
