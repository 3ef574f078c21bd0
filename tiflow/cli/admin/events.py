"""`tiflow events`: the changes in the cluster."""

import time

import click

from tiflow.cli.common.command import command
from tiflow.cli.common.connection import connect
from tiflow.cli.common.names import JOB
from tiflow.cli.common.options import given, list_limit
from tiflow.cli.common.output import echo_parts, end_with_reader, is_wide, note, print_data, print_record, when
from tiflow.spec.model import DEFAULT_PROJECT
from tiflow.views.events import ClusterEvent

_LEVELS = {
    **dict.fromkeys(("failed", "lost", "blocked", "disconnected"), "critical"),
    **dict.fromkeys(("failing", "warning", "rerun", "reset"), "warning"),
    **dict.fromkeys(("succeeded", "joined", "elected", "connected"), "ok"),
}


@command(follows=True)
@click.option("-f", "--follow", is_flag=True, help="Keep showing new events until Ctrl-C.")
@click.option("--job", multiple=True, type=JOB, metavar="ID", help="Only the events of this job; may be repeated.")
@click.option("--tail", type=click.IntRange(0, 10_000), metavar="N", help="Number of past events. Default: 100.")
def events(follow: bool, job: tuple[str, ...], tail: int | None) -> None:
    """Show recent events of jobs, executors, schedules and the leader.

    This works even without a leader, because each master keeps the last 10,000 events in memory. For the full history
    of a job, however old, use `tiflow job history ID`.

    Without --follow, output for programs includes all of these events by default.

    If the master fails during --follow, the command continues with another master, without losing or repeating
    events. If that is not possible, it shows a `reset` event.

    \b
    Examples:
      tiflow events -f
      tiflow events -f --tail 0 --job nightly -o jsonl
    """
    if tail is None:
        tail = 100 if follow else min(list_limit(None), 10_000)
    stream = connect().admin.cluster_events(job=job, tail=tail, follow=follow)
    if follow:
        end_with_reader()
        for event in stream:
            if not print_record(event):
                _show(event)
        return
    found = tuple(stream)
    if not print_data(found):
        for event in found:
            _show(event)
        if job:
            note(f"these are only recent events; `tiflow job history {job[0]}` shows all of them")
        elif len(found) == tail:
            note(f"these are the last {tail} events; --tail shows more")


def _show(event: ClusterEvent) -> None:
    """Print one event. This does not use a table, because the column widths of later events are unknown."""
    if is_wide() or given().utc:
        at = when(event.at_ms)
    else:  # a relative time would go out of date on the screen
        at = time.strftime("%b %d %H:%M:%S", time.localtime(event.at_ms / 1_000))
    more: dict[str, object] = {"by": event.by}
    if is_wide():
        if event.project != DEFAULT_PROJECT:
            more["project"] = event.project
        more["revision"] = event.revision
    details = ", ".join(f"{name} {value}" for name, value in more.items() if value)
    echo_parts(
        f"{at}  {event.kind:<8}  {event.name or '-':<16}  ",
        (f"{event.change:<9}", _LEVELS.get(event.change, "")),
        "  " + "; ".join(filter(None, (" ".join(event.message.split()), details))),
    )
