"""`tiflow job list`."""

from collections.abc import Callable, Sequence
from typing import Any

import click

from tiflow.cli.common.command import command
from tiflow.cli.common.connection import connect
from tiflow.cli.common.options import given, limit_option, list_limit
from tiflow.cli.common.output import echo, is_wide, note, print_data, print_table, when
from tiflow.cli.job.filters import filter_options, list_arguments, scope
from tiflow.cli.job.text import long_cell, percent, short_progress, short_reason, took
from tiflow.views.records import JobInfo

SORTED_MAX, REASON_CHARS = 1_000, 32
ORDERS: dict[str, Callable[[JobInfo], Any]] = {
    "submitted": lambda job: -job.uid,
    "ended": lambda job: -(job.ended_at_ms or 0),
    "took": lambda job: job.submitted_at_ms - job.ended_at_ms if job.ended_at_ms else 1,
    "failed": lambda job: -job.failed,
    "running": lambda job: -job.running,
    "tasks": lambda job: -job.total,
    "id": lambda job: job.id,
    "state": lambda job: job.shown_state,
    "project": lambda job: job.project,
}


@command(name="list", reads=True, stale=True)
@filter_options
@click.option("--sort", type=click.Choice(list(ORDERS)), metavar="KEY", help=f"Sort by one of: {', '.join(ORDERS)}.")
@click.option("--reverse", is_flag=True, help="Reverse the order.")
@limit_option
@click.option(
    "--before",
    default=0,
    type=click.IntRange(0, 1 << 53),
    metavar="UID",
    help="Show the next page: only jobs older than UID.",
)
def list_(sort: str | None, reverse: bool, limit: int | None, before: int, **filters: Any) -> None:
    """List jobs, newest first, including archived ones.

    CALL is the function with its arguments, or the command.

    PROGRESS counts the tasks that succeeded or the steps that ended, or shows what a running call reports.

    --sort puts the latest time or the highest number first. With a limit, it sorts only the newest 1,000 matching
    jobs, and warns if there are more. Use --limit 0 to sort all jobs.

    \b
    Examples:
      tiflow job list --state failed --ended-since 12h
      tiflow job list --function shop/send_invoice --arguments order_id=4711
      tiflow job list --function shop/send_invoice --state failed
      tiflow job list --search nightly --sort took --limit 5
      tiflow job list --label team=search -o wide
    """
    limit = list_limit(limit)
    sorts = sort not in (None, "submitted") or reverse
    fetched = max(limit, SORTED_MAX) if sorts else limit
    found = connect().jobs(limit=fetched, before_uid=before, **list_arguments(filters))
    jobs = tuple(sorted(found, key=ORDERS[sort or "submitted"], reverse=reverse)[:limit])
    if not print_data(jobs):
        print_jobs(jobs)
        if not jobs and any(filters.values()):
            note(f"no jobs match{scope(filters)}")
        elif not jobs:
            note(f"no jobs{scope(filters)}")
        elif scope(filters):
            note(f"only jobs{scope(filters)}")
    if found.warning:
        echo(found.warning, err=True)
    if found.next and sorts:
        echo(f"only the newest {len(found):,} jobs were sorted; add a filter, or --limit 0 for all", err=True)
    elif found.next:
        echo(f"for older jobs: --before {found.next}, or --limit 0 for all", err=True)
    elif len(found) > len(jobs):
        note(f"{len(jobs):,} of {len(found):,} jobs; --limit 0 shows all")


def print_jobs(jobs: Sequence[JobInfo], *, with_project: bool = False) -> None:
    columns: dict[str, Callable[[JobInfo], object]] = {
        "ID": lambda job: job.id,
        "UID": lambda job: job.uid,
        "PROJECT": lambda job: job.project or "-",
        "TYPE": lambda job: job.type,
        "STATE": lambda job: job.shown_state,
        "PROGRESS": _progress,
        "FAILED": lambda job: job.failed,
        "RUNNING": lambda job: job.running,
        "SUBMITTED": lambda job: when(job.submitted_at_ms),
        "STARTED": lambda job: when(job.started_at_ms),
        "ENDED": lambda job: when(job.ended_at_ms),
        "TOOK": took,
        "LABELS": lambda job: ",".join(map("=".join, job.labels.items())) or "-",
        "WAITS FOR": _waits_for,
        "CALL": lambda job: long_cell(job.call),
        "ERROR": lambda job: long_cell(_error(job)),
    }
    wide = {"UID", "TYPE", "STARTED", "ENDED", "LABELS"} | (set() if with_project else {"PROJECT"})
    if not any(map(_error, jobs)):
        wide.add("ERROR")
    print_table(list(columns), ([cell(job) for cell in columns.values()] for job in jobs), wide)


def _error(job: JobInfo) -> str:
    return job.error if job.retrying is None else job.retrying.error


def _progress(job: JobInfo) -> str:
    if job.progress is not None:
        return short_progress(job.progress)
    if job.step_counts is not None and job.step_counts.total:  # more steps may follow, so there is no percentage
        return f"   - {job.step_counts.ended}/{job.step_counts.total}"
    if job.is_workflow or not job.total:
        return "   -"
    return f"{percent(job):>4} {job.succeeded}/{job.total}"


def _waits_for(job: JobInfo) -> str:
    if not job.waiting:  # a list request returns the reasons for only some of the jobs
        may_wait = not job.ended if given().is_stale else job.state == "waiting"
        return "unknown" if may_wait and job.total else "-"
    if is_wide():
        return job.waiting[0]
    reason = short_reason(job)
    return reason if len(reason) <= REASON_CHARS else f"{reason[: REASON_CHARS - 1]}…"
