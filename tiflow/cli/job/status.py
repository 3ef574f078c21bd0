"""Commands that show the state and the history of jobs."""

from itertools import chain, islice
from typing import TYPE_CHECKING

import click

from tiflow.cli.command import command
from tiflow.cli.connection import connect
from tiflow.cli.job.text import cell, cell_text, took, verdict
from tiflow.cli.names import JOB
from tiflow.cli.output import echo, local_time, print_data, print_fields, print_table, span, when
from tiflow.cli.tasks import Task, TaskType
from tiflow.terminal import size

if TYPE_CHECKING:
    from tiflow.spec.views import JobInfo

SHOWN_MEMBERS = 100
TASK_STATES = ("waiting", "placed", "running", "succeeded", "failed", "canceled", "skipped")


@command(name="list", reads=True)
@click.option("--state", default="", help="Only jobs in this state, for example Running or Failed.")
@click.option("--limit", default=100, type=click.IntRange(1, 1000), help="Maximum number of jobs. Default: 100.")
@click.option("--before", default=0, metavar="UID", help="Only jobs older than this uid, for the next page.")
def list_(state: str, limit: int, before: int) -> None:
    """List jobs, newest first, including archived ones.

    \b
    Example: tiflow job list --state Running
    """
    jobs = connect().list(limit=limit, state=state, before_uid=before)
    if jobs.warning:
        echo(jobs.warning, err=True)
    if print_data(tuple(jobs)):
        return
    print_table(
        ("ID", "STATE", "TYPE", "TASKS", "OK", "FAILED", "RUNNING", "SUBMITTED", "TOOK"),
        [
            (
                one.id,
                one.state,
                one.type,
                one.total,
                one.succeeded,
                one.failed,
                one.running,
                when(one.submitted_at_ms),
                took(one),
            )
            for one in jobs
        ],
    )
    if jobs.next:
        echo(f"for older jobs: --before {jobs.next}", err=True)


@command(reads=True)
@click.argument("job_id", metavar="ID", type=JOB)
def get(job_id: str) -> None:
    """Show the state of a job.

    \b
    Example: tiflow job get nightly
    """
    info = connect().get(job_id)
    if not print_data(info):
        _show_job(info)


@command(reads=True)
@click.argument("job_id", metavar="ID", type=JOB)
@click.option("--group", default="", help="Only tasks of this group.")
@click.option("--state", type=click.Choice(TASK_STATES, case_sensitive=False), help="Only tasks in this state.")
@click.option("--start", default=0, type=click.IntRange(0), help="First index to show. Default: 0.")
@click.option("--limit", default=100, type=click.IntRange(1, 1000), help="Maximum number of tasks. Default: 100.")
def tasks(job_id: str, group: str, state: str | None, start: int, limit: int) -> None:
    """List the tasks of a job.

    Short Python tasks are measured in batches and show an equal share.

    \b
    Examples:
      tiflow job tasks nightly --state failed
      tiflow job tasks nightly --start 500 --limit 20
    """
    client = connect()
    rows = client.tasks(job_id, group=group, start=start, limit=1 if state else limit)  # checks the options
    info = client.get(job_id)
    if state:
        names = [one.name for one in info.groups if one.total and group in ("", one.name)]
        pages = (client.tasks(job_id, group=name, state=state, start=start, limit=limit) for name in names)
        rows = tuple(islice(chain.from_iterable(pages), limit))
    if print_data(rows):
        return
    print_table(
        ("GROUP", "TASK", "ITEM", "STATE", "ATTEMPT", "EXECUTOR", "TOOK", "CPU", "MEMORY", "REASON"),
        [
            (
                one.group,
                one.index,
                cell(one.item) or "-",
                one.state,
                one.attempt or "-",
                one.executor or "-",
                "-" if one.duration_ms is None else span(one.duration_ms / 1_000),
                "-" if one.cpu_s is None else span(one.cpu_s),
                "-" if one.memory_bytes is None else size(one.memory_bytes),
                one.reason or "-",
            )
            for one in rows
        ],
    )
    for reason in sorted({one.missing for one in rows} - {""}):
        echo(f"some measurements are unknown: {reason}", err=True)
    totals = [one.total for one in info.groups if group in ("", one.name)]
    if len(rows) == limit < sum(totals):
        if len(totals) > 1:
            echo("for more tasks: --group NAME --start INDEX", err=True)
        elif rows[-1].index + 1 < totals[0]:
            echo(f"for more tasks: --start {rows[-1].index + 1}", err=True)


@command(reads=True)
@click.argument("job_id", metavar="ID", type=JOB)
def explain(job_id: str) -> None:
    """Explain why tasks of a job are waiting.

    For each group the table shows how many executors each condition excludes.

    \b
    EXCLUDED   executors that do not meet the condition
    REMAINING  executors that meet this condition and all above it

    \b
    Example: tiflow job explain nightly
    """
    reasons = connect().explain(job_id)
    if print_data(reasons):
        return
    if not reasons:
        echo(f"job {job_id} has no waiting tasks")
    for reason in reasons:
        echo(reason.summary)
        if not reason.executors:
            continue
        print_table(
            ("CONDITION", "REQUIRED", "EXCLUDED", "REMAINING"),
            [
                ("alive", "", "-", reason.executors),
                *((one.name, one.wants, one.removes, one.leaves) for one in reason.filters),
            ],
        )


@command(reads=True)
@click.argument("job_id", metavar="ID", type=JOB)
def events(job_id: str) -> None:
    """Show the history of a job.

    \b
    Example: tiflow job events nightly
    """
    found = tuple(connect().events(job_id))
    if print_data(found):
        return
    rows = [(local_time(one.at_ms), one.revision, one.kind, one.by or "-", one.message) for one in found]
    print_table(("TIME", "REVISION", "EVENT", "BY", "MESSAGE"), rows)


@command(reads=True)
@click.argument("job_id", metavar="ID", type=JOB)
@click.option("--task", type=TaskType(), help="Only this task. INDEX means main/INDEX.")
def story(job_id: str, task: Task | None) -> None:
    """Show every attempt of the tasks of a job.

    The table shows when and where each attempt was placed, started and ended, and why it ended.
    Adjacent tasks with the same step within a second share a line. Only the newest steps of a large job are kept.

    \b
    Example: tiflow job story nightly --task main/3
    """
    client = connect()
    if task is None:
        found = client.story(job_id)
    else:
        found = client.story(job_id, group=task.group or "main", index=task.index)
    if print_data(found):
        return
    rows = [
        (
            local_time(one.at_ms),
            one.revision,
            f"{one.group}/{one.start}" + (f"-{one.stop - 1}" if one.stop - one.start > 1 else ""),
            one.attempt,
            one.kind + (", retried" if one.again else ""),
            one.executor or "-",
            one.reason or "-",
        )
        for one in found.steps
    ]
    print_table(("TIME", "REVISION", "TASK", "ATTEMPT", "STEP", "EXECUTOR", "REASON"), rows)
    if found.omitted:
        echo(f"{found.omitted} older steps were dropped", err=True)


@command()
@click.argument("job_id", metavar="ID", type=JOB)
@click.option(
    "--timeout", "timeout_s", type=float, metavar="SECONDS", help="Maximum time to wait. Default: unlimited."
)
def wait(job_id: str, timeout_s: float | None) -> int:
    """Wait until a job has ended. The exit code is 0 if all tasks succeeded, 8 after a timeout, otherwise 1.

    \b
    Example: tiflow job wait nightly --timeout 60
    """
    info = connect().wait(job_id, timeout_s=timeout_s)
    if not print_data(info):
        echo(verdict(info))
    return 0 if info.state == "Finished" else 1


def _show_job(info: "JobInfo") -> None:
    print_fields(
        [
            ("id", info.id),
            ("state", info.state),
            ("type", info.type),
            ("project", info.project if info.project != "default" else ""),
            ("submitted", when(info.submitted_at_ms)),
            ("started", when(info.started_at_ms)),
            ("ended", when(info.ended_at_ms)),
            ("took", took(info)),
            ("error", info.error),
            *(("skipped" if info.ended else "waiting", reason) for reason in info.waiting),
        ]
    )
    echo()
    if info.members:
        _show_members(info)
        return
    print_table(
        ("GROUP", "TASKS", "OK", "FAILED", "CANCELED", "SKIPPED", "RUNNING", "WAITING", "CPU", "MEMORY"),
        [
            (
                one.name,
                one.total,
                one.succeeded,
                one.failed,
                one.canceled,
                one.skipped,
                one.running,
                one.waiting,
                span(one.cpu_s),
                size(one.memory_bytes) if one.memory_bytes else "-",
            )
            for one in info.groups
        ],
    )


def _show_members(info: "JobInfo") -> None:
    print_table(
        ("MEMBER", "STATE", "ATTEMPT", "EXECUTOR", "REPORTED", "STATUS", "LAST ERROR"),
        [
            (
                one.name,
                one.state,
                one.attempt or "-",
                one.executor or "-",
                "-" if one.status_age_s is None else f"{span(one.status_age_s)} ago",
                " ".join(f"{key}={cell(value)}" for key, value in one.status.items()) or "-",
                cell_text(one.error) or "-",
            )
            for one in info.members[:SHOWN_MEMBERS]
        ],
    )
    if len(info.members) > SHOWN_MEMBERS:
        echo(f"… {len(info.members)} in total; --json shows all")
