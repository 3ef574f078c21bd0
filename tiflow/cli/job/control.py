"""Commands that change the state of jobs, or wait for jobs to end."""

import io
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import redirect_stdout, suppress
from functools import partial
from typing import Any

import click

from tiflow.base.parts import in_lists
from tiflow.cli.common.command import command
from tiflow.cli.common.connection import connect, outlast_outages
from tiflow.cli.common.names import JOB
from tiflow.cli.common.options import given, timeout_option
from tiflow.cli.common.output import echo, note, plural, shows_data
from tiflow.cli.common.several import for_each
from tiflow.cli.common.tasks import TASK
from tiflow.cli.job.bulk import change_all, is_bulk, print_errors, print_result
from tiflow.cli.job.selection import AT_ONCE, Action, JobSelection, ask, can_ask, read_ids, select, selection_options
from tiflow.cli.job.text import input_verdict, verdict
from tiflow.client.jobs.job import Job
from tiflow.errors import FailedPrecondition, InvalidArgument, OutcomeUnknown, TiflowError
from tiflow.rpc.api.bulk import ChangeJobs
from tiflow.rpc.api.jobs import ENDED_JOBS_MAX, FindJobs
from tiflow.views.bulk import STATES_BY_ACTION, selected_states
from tiflow.views.records import JobInfo

CANCEL = Action("cancel", STATES_BY_ACTION["cancel"], at_once=AT_ONCE)
FORCED_CANCEL = Action("cancel", (*CANCEL.states, "canceling"), at_once=AT_ONCE)
PAUSE = Action("pause", STATES_BY_ACTION["pause"], at_once=AT_ONCE)
RESUME = Action("resume", STATES_BY_ACTION["resume"])
RETRY = Action("retry", STATES_BY_ACTION["retry"], default_states=("failed",), covers_children=True)
RUN_NOW = Action("run", STATES_BY_ACTION["run_now"], selected_states("run_now", (), force=False))
DELETE = Action("delete", STATES_BY_ACTION["delete"])

cutoff_option = click.option(
    "--cutoff", type=int, default=0, metavar="NUMBER", help="Continue the interrupted --all that printed this number."
)
reason_option = click.option("--reason", default="", help="Reason to record in the job history.")


@command()
@selection_options
@cutoff_option
@reason_option
@click.option(
    "--force",
    is_flag=True,
    help="Skip or end the cleanup of workflows, and do not mark waiting Celery tasks as revoked.",
)
@click.option("--running/--no-running", default=True, help="Also cancel jobs that have begun. Default: yes.")
def cancel(reason: str, force: bool, running: bool, **options: Any) -> int:
    """Cancel jobs.

    Running tasks receive SIGTERM, and SIGKILL after their grace period. In a workflow, tiflow.Canceled is then
    raised, so that its `except` and `finally` blocks can run cleanup steps. A workflow that waits for a signal or
    a timer is in the state waiting, although it has begun.

    --all cancels waiting jobs before running jobs, and leaves out the jobs that are submitted in the meantime.

    \b
    Examples:
      tiflow job cancel nightly train-9 --reason "wrong input"
      tiflow job cancel order-7 --force
      tiflow job cancel --all --function shop/mail --yes --json
      tiflow job cancel --all --state waiting --no-running
      tiflow job cancel --all --project research --state paused
      tiflow job list --search test- -q | tiflow job cancel -
    """

    def outcome(job: JobInfo) -> str:
        if job.state in ("succeeded", "failed"):
            return f"job {job.id} had already {job.state}, so nothing has changed"
        if not running and job.state not in ("canceling", "canceled"):
            return f"job {job.id} has already begun, so it continues"
        return _state(job)

    action = FORCED_CANCEL if force else CANCEL
    if is_bulk(options):
        request = ChangeJobs("cancel", reason=reason, force=force, running=running)
        return print_result(change_all(action, request, **options))
    return select(action, **options).apply(
        lambda job: job.cancel(reason=reason, force=force, running=running), outcome
    )


@command()
@selection_options
@cutoff_option
@reason_option
def pause(reason: str, **options: Any) -> int:
    """Pause jobs: start no new tasks. Running tasks finish.

    The job's state is `pausing` while tasks are still running, and then `paused`. Its timeouts keep running.

    \b
    Examples:
      tiflow job pause nightly
      tiflow job pause --all --label db=orders --reason "database maintenance"
    """
    if is_bulk(options):
        return print_result(change_all(PAUSE, ChangeJobs("pause", reason=reason), **options))
    return select(PAUSE, **options).apply(lambda job: job.pause(reason=reason), _state)


@command()
@selection_options
@cutoff_option
@reason_option
def resume(reason: str, **options: Any) -> int:
    """Resume paused jobs.

    \b
    Examples:
      tiflow job resume nightly
      tiflow job resume --all --label db=orders
    """

    def change(job: Job[Any]) -> JobInfo:
        info = job.resume(reason=reason)
        if info.state in ("failed", "canceled"):
            raise FailedPrecondition(
                f"job {job.id} is {info.state}, not paused; `tiflow job retry {job.id}` continues it"
            )
        return info

    if is_bulk(options):
        return print_result(change_all(RESUME, ChangeJobs("resume", reason=reason), **options))
    return select(RESUME, **options).apply(change, _state)


@command()
@selection_options
@cutoff_option
@click.option("--task", "tasks", multiple=True, type=TASK, metavar="INDEX", help="Only this task; may be repeated.")
@click.option("--same-version", is_flag=True, help="Continue workflows with the version that they ran before.")
@click.option("--from", "from_step", metavar="STEP", help="Rerun workflows from this step: a number, a name, or 2.3.")
@click.option("--now", is_flag=True, help="End the backoff or the delay of unfinished jobs instead.")
@click.option("--wait", "waits", is_flag=True, help="Wait until the jobs have ended, like `tiflow job wait`.")
def retry(
    tasks: tuple[int, ...], same_version: bool, from_step: str | None, now: bool, waits: bool, **options: Any
) -> int:
    """Retry the failed tasks of jobs that have ended, or run waiting jobs now.

    Tasks that failed or were canceled run again. Tasks that succeeded keep their results. Functions of an app run
    with the app's current version; other jobs keep their code. --all includes canceled or succeeded jobs only if you
    name them with --state.

    A workflow continues at the step that failed. An executor first checks that the current version is compatible with
    the steps that are kept; --dry-run performs this check too.

    --from repeats a step and all later steps, even in a run that has succeeded. Successful steps get new idempotency
    keys, so the command shows its plan and asks first. Nothing is rolled back: if a later step has undone an earlier
    step, repeat from the earlier step. 2.3 is step 3 of the failed child workflow of step 2.

    --now runs jobs, steps and items that wait for their next attempt, and delayed jobs. --all includes delayed jobs
    only with --state waiting.

    \b
    Examples:
      tiflow job retry nightly
      tiflow job retry nightly --task 3 --task 7 --wait
      tiflow job retry --all --function shop/send_invoice --ended-since 2h
      tiflow job retry --all --error "connection refused" --yes --json
      tiflow job retry order-42 --from charge --same-version
      tiflow job retry --now --all --function shop/mail
    """
    if now and (tasks or same_version or from_step is not None):
        raise click.UsageError("--now: conflicts with --task, --same-version and --from")
    if now:
        return _run_now(waits, options)
    if is_bulk(options) and not tasks and from_step is None:
        return _retry_all(RETRY, ChangeJobs("retry", same_version=same_version), waits, options)
    retry_job = partial(Job.retry, tasks=tasks, same_version=same_version, from_step=from_step)

    def check(job: JobInfo) -> None:
        if job.is_workflow:
            info = retry_job(connect().job(job.id, uid=job.uid), dry_run=True, progress=not given().quiet)
            _note_repair(info, "would continue", with_plan=True)

    action = RETRY._replace(check=check)
    if from_step is not None:
        action = action._replace(states=(*action.states, "succeeded"))
    selection = select(action, **options).with_runs_in_order()
    progress = selection.shows_progress
    digests: dict[str, str] = {}
    if from_step is not None and selection.uids and not options["yes"]:
        digests = _confirm_plans(selection, retry_job)

    def change(job: Job[Any]) -> JobInfo:
        info = retry_job(job, confirm=digests.get(job.id, options["yes"]), progress=progress)
        _note_repair(info, "continues", with_plan=from_step is not None and not digests)
        if info.failed_input:  # it has ended again at once
            note(input_verdict(info))
        return info

    return _retry_each(selection, change, waits)


def _run_now(waits: bool, options: dict[str, Any]) -> int:
    def has_wait(job: JobInfo) -> bool:
        if job.retrying is not None or job.snoozed_until_ms:
            return True
        return (job.start_at_ms or 0) > time.time() * 1_000

    def check(job: JobInfo) -> None:
        if not has_wait(job):
            raise FailedPrecondition(f"job {job.id} waits neither for a backoff nor for a delay")

    action = RUN_NOW._replace(applies=has_wait, check=check)
    if is_bulk(options):
        return _retry_all(action, ChangeJobs("run_now"), waits, options)
    return _retry_each(select(action, **options), Job.run_now, waits)


def _retry_each(selection: JobSelection, retry_job: Callable[[Job[Any]], JobInfo], waits: bool) -> int:
    retried, client = [], connect()

    def change(job: Job[Any]) -> JobInfo:
        info = retry_job(job)
        retried.append(client.job(info.id, uid=info.uid))
        return info

    if not waits:
        return selection.apply(change, _state)
    with redirect_stdout(io.StringIO()):  # only the final states are printed
        code = selection.apply(change, _state)
    wait_code = _wait(retried, selection.is_list, None) if retried or selection.is_list else 0
    return code or wait_code


def _retry_all(action: Action, request: ChangeJobs, waits: bool, options: dict[str, Any]) -> int:
    result = change_all(action, request, **options)
    if not waits:
        return print_result(result)
    code = print_errors(result)
    wait_code = _wait([connect().job(job.id, uid=job.uid) for job in result.jobs], True, None)
    return code or wait_code


def _confirm_plans(selection: JobSelection, retry_job: Callable[..., JobInfo]) -> dict[str, str]:
    """Show what a retry from a step would do, and ask. Return the digest of each plan, by the id of its job."""
    digests = {}
    for id, uid in selection.uids.items():
        job = connect().job(id, uid=uid)
        info = retry_job(job, dry_run=True, progress=selection.shows_progress)
        assert info.repair is not None
        echo("\n  ".join((_repair_text(info, "would continue"), *info.repair.plan)), err=True)  # also with --quiet
        digests[job.id] = info.repair.digest
    if not can_ask():
        raise click.UsageError(
            "--from: cannot ask for confirmation without a terminal; check the plan, then add --yes"
        )
    ask(f"Retry {plural(len(digests), 'job')} in this way? [y/N]")
    return digests


def _note_repair(job: JobInfo, verb: str, *, with_plan: bool) -> None:
    if job.repair is None:
        return
    lines = [_repair_text(job, verb)]
    if with_plan:
        lines += job.repair.plan
    lines += [f"warning: {warning}" for warning in job.warnings]
    note("\n".join(lines))


def _repair_text(job: JobInfo, verb: str) -> str:
    repair = job.repair
    assert repair is not None
    if not repair.version:
        text = f"job {job.id} is not a workflow of an app, so it {verb} with its original code"
    elif repair.previous == repair.version:
        text = f"job {job.id} {verb} with the same version, {repair.version} (new code needs `tiflow deploy` first)"
    else:
        text = f"job {job.id} {verb} with version {repair.version}"
    if repair.signals:
        text += f"; these signals must be sent again, with new keys if they had any: {', '.join(repair.signals)}"
    return text


@command()
@selection_options
def upgrade(**options: Any) -> int:
    """Move waiting workflows, with their children, to the current version of their app.

    An executor first checks that the new code is compatible with the recorded steps of each run. A run keeps its
    version if it is incompatible, or if it is running a step. --dry-run only performs these checks.

    \b
    Examples:
      tiflow job upgrade order-42
      tiflow job upgrade --all --function shop/order --dry-run
    """
    dry_run = options["dry_run"]
    verb = "would upgrade" if dry_run else "upgraded"

    def is_run_of_app(job: JobInfo) -> bool:
        return job.is_workflow and bool(job.version) and not connect().job(job.id, uid=job.uid).info().parent

    def outcome(job: JobInfo) -> str:
        assert job.repair is not None
        if job.repair.previous == job.repair.version:
            return f"job {job.id} already has the current version, {job.repair.version}"
        return f"{verb} job {job.id} to version {job.repair.version}"

    def upgrade_one(job: Job[Any]) -> JobInfo:
        info = job.upgrade(dry_run=dry_run, progress=selection.shows_progress)
        for warning in info.warnings:
            note(f"warning: {warning}")
        return info

    action = Action(
        "upgrade", ("waiting", "running", "retrying", "pausing", "paused"), applies=is_run_of_app, has_dry_run=True
    )
    selection = select(action, **options)
    return selection.apply(upgrade_one, outcome, verb)


@command()
@selection_options
@cutoff_option
def delete(**options: Any) -> int:
    """Delete jobs that have ended, with their results, logs and files. Their ids can be used again.

    \b
    Examples:
      tiflow job delete nightly
      tiflow job delete --all --function shop/mail --state canceled --yes
      tiflow job delete --all --state succeeded --until 30d --dry-run
    """
    from tiflow.views.records import DeletedJob

    def change(job: Job[Any]) -> DeletedJob:
        job.delete()
        return DeletedJob(job.id)

    if is_bulk(options):
        return print_result(change_all(DELETE, ChangeJobs("delete"), **options))
    return select(DELETE, **options).apply(change, lambda job: f"deleted job {job.id}")


@command()
@click.argument("ids", metavar="ID...|-", nargs=-1, required=True, type=JOB)
@timeout_option
def wait(ids: tuple[str, ...], timeout_s: float | None) -> int:
    """Wait for jobs to end.

    The exit code is 0 if all jobs succeeded, 8 after a timeout, and 1 otherwise.

    \b
    Examples:
      tiflow job wait nightly --timeout 10m
      tiflow job list --label batch=7 -q | tiflow job wait -
    """
    found = read_ids(ids)
    if not found:  # a script must not mistake this for success
        raise InvalidArgument("no ids on stdin; specify at least one job to wait for")
    client = connect()
    infos: dict[str, JobInfo] = {}
    with suppress(FailedPrecondition):  # the masters are older
        for part in in_lists(found, ENDED_JOBS_MAX) if len(found) > 1 else ():
            reply = client.services.masters.call(FindJobs(tuple(part)))
            infos |= {id: info for id, info in zip(part, reply, strict=True) if info.uid}
    # report a wrong id now, and not after the jobs before it
    jobs = [client.job(infos[id].id, uid=infos[id].uid) if id in infos else client.job(id) for id in found]
    # as data, a job has details that lists may lack: its traceback, or the result of an archived job
    final = {one.id: one for one in infos.values() if one.ended and (one.result or not shows_data())}
    return _wait(jobs, len(found) > 1 or ids == ("-",), timeout_s, final)


class _TimedOut(TiflowError):
    """A wait has timed out. Unlike with OutcomeUnknown, `for_each` continues with the other jobs."""

    exit_code = OutcomeUnknown.exit_code


def _wait(jobs: Sequence[Job[Any]], as_list: bool, timeout_s: float | None, final: Mapping[str, JobInfo] = {}) -> int:
    outlast_outages(timeout_s)
    by_id, began_s, states = {job.id: job for job in jobs}, time.monotonic(), set()

    def ended(id: str) -> JobInfo:
        from tiflow.client.display.progress import how_far

        job = by_id[id]
        left_s = timeout_s and max(0.0, began_s + timeout_s - time.monotonic())
        progress = not given().quiet and sys.stderr.isatty()
        try:
            info = final.get(id) or job.wait(left_s, progress=progress)
        except TimeoutError:
            info = job.info()
            if not info.ended:
                raise _TimedOut(f"job {id} is still {info.state} after {timeout_s:g} s{how_far(info)}") from None
        states.add(info.state)
        for warning in info.warnings:
            echo(f"warning: job {id}: {warning}", err=True)
        return info

    code = for_each(by_id, ended, lambda job: echo(verdict(job)), as_list=as_list)
    return code or int(not states <= {"succeeded"})


def _state(job: JobInfo) -> str:
    return f"job {job.id} is {job.state}"
