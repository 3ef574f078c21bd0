"""Shows why tasks have failed."""

from collections.abc import Iterator
from typing import TYPE_CHECKING

import click

from tiflow.cli.common.command import command
from tiflow.cli.common.connection import connect
from tiflow.cli.common.names import JOB
from tiflow.cli.common.output import echo, note
from tiflow.cli.common.several import for_each_titled
from tiflow.cli.job.text import cell, task_name

if TYPE_CHECKING:
    from tiflow.client.client import Client
    from tiflow.views.attempts import ErrorGroup, JobErrors
    from tiflow.views.records import JobInfo

SHOWN_ERRORS, SHOWN_EXECUTORS = 5, 3


@command(reads=True, stale=True)
@click.argument("job_ids", metavar="ID...", type=JOB, nargs=-1, required=True)
def errors(job_ids: tuple[str, ...]) -> int:
    """Show the failed tasks of jobs, grouped by error.

    \b
    Example: tiflow job errors nightly
    """
    return for_each_titled("job", job_ids, connect().errors, _show, lambda found: map(task_name, found.errors))


def _show(job_id: str, found: "JobErrors") -> None:
    for one in found.errors:
        echo(f"{_headline(one)}\nexample: {one.group}/{one.index}{_example(one)}")
    if found.omitted:
        echo(f"… and {found.omitted} more; see `tiflow job results {job_id}`")
    elif not found.errors:
        echo(f"job {job_id} has no failed tasks")
    for one in found.errors[:1]:
        note(f"output: `tiflow job logs {job_id} --task {task_name(one)}`")


def summary(client: "Client", info: "JobInfo") -> Iterator[str]:
    """Yield the lines with which `job run` ends if tasks have failed."""
    shown = client.errors(info.id).errors[:SHOWN_ERRORS]
    for one in shown:
        (task,) = client.tasks(info.id, group=one.group, start=one.index, limit=1)
        item = f" ({cell(task.item)})" if task.item else ""
        yield f"{_headline(one)}\nexample: {one.group}/{one.index}{item}{_example(one)}"
    if (more := info.failed - sum(one.count for one in shown)) > 0:
        yield f"… and {more} more; see `tiflow job errors {info.id}`"
    for one in shown[:1]:
        yield f"output: `tiflow job logs {info.id} --task {one.group}/{one.index}`"


def _headline(one: "ErrorGroup") -> str:
    most = list(one.executors.items())[:SHOWN_EXECUTORS]
    places = [f"{count} on {name}" for name, count in most]
    if others := one.count - sum(count for _, count in most):
        places.append(f"{others} on others")
    where = ", ".join(places) if len(most) > 1 else f"{'all ' * (one.count > 1)}on {most[0][0]}"
    return f"{one.count} \N{MULTIPLICATION SIGN} {one.message}, {where}"


def _example(one: "ErrorGroup") -> str:
    return f": {one.example.strip()}" if one.example.strip() != one.message else ""
