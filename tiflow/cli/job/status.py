"""Commands that show the state and the history of jobs."""

from collections.abc import Sequence
from typing import TYPE_CHECKING

import click

from tiflow.cli.common.command import command
from tiflow.cli.common.connection import connect
from tiflow.cli.common.names import JOB
from tiflow.cli.common.output import echo, local_time, print_data, print_table
from tiflow.cli.common.several import for_each_titled
from tiflow.cli.common.tasks import Task, TaskType

if TYPE_CHECKING:
    from tiflow.views.records import Explanation, JobEvent


@command(reads=True)
@click.argument("job_ids", metavar="ID...", type=JOB, nargs=-1, required=True)
def explain(job_ids: tuple[str, ...]) -> int:
    """Explain why tasks of a job are waiting, and what its job master waits for.

    For each group the table shows how many executors each condition excludes.

    \b
    EXCLUDED   executors that do not meet the condition
    REMAINING  executors that meet this condition and all above it

    \b
    Example: tiflow job explain nightly
    """
    return for_each_titled("job", job_ids, connect().explain, _show_reasons)


def _show_reasons(job_id: str, reasons: "Sequence[Explanation]") -> None:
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


@command(reads=True, stale=True)
@click.argument("job_ids", metavar="ID...", type=JOB, nargs=-1, required=True)
def events(job_ids: tuple[str, ...]) -> int:
    """Show the history of a job.

    \b
    Example: tiflow job events nightly
    """
    return for_each_titled("job", job_ids, lambda id: tuple(connect().events(id)), _show_events)


def _show_events(job_id: str, found: "Sequence[JobEvent]") -> None:
    rows = [(local_time(one.at_ms), one.revision, one.kind, one.by or "-", one.message) for one in found]
    print_table(("TIME", "REVISION", "EVENT", "BY", "MESSAGE"), rows)


@command(reads=True, stale=True)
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
            one.kind + ((", runs again" if one.kind == "released" else ", retried") if one.again else ""),
            one.executor or "-",
            one.reason or "-",
        )
        for one in found.steps
    ]
    print_table(("TIME", "REVISION", "TASK", "ATTEMPT", "STEP", "EXECUTOR", "REASON"), rows)
    if found.omitted:
        echo(f"{found.omitted} older steps were dropped", err=True)
