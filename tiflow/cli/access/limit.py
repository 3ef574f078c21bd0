"""`tiflow limit`."""

from collections.abc import Iterable
from typing import TYPE_CHECKING

import click

from tiflow.cli.common.command import Group
from tiflow.cli.common.connection import connect
from tiflow.cli.common.names import PROJECT
from tiflow.cli.common.output import echo, note, print_data, print_table, shows_live_values, span, when
from tiflow.errors import NotFound

if TYPE_CHECKING:
    from tiflow.views.records import LimitInfo

_USE = ("RUNNING", "WAITING", "STARTS")
_COLUMNS = ("PROJECT", "NAME", "STATE", "CONCURRENCY", "RATE", "KEY", *_USE, "QUEUED", "HELD-BY", "OLDEST", "CLEARS")


@click.group(cls=Group)
def limit() -> None:
    """List, change and pause concurrency and rate limits.

    \b
    Example: tiflow limit set mail --rate 2/s
    """


@limit.command(name="list", reads=True)
@click.argument("name", default="")
def list_(name: str) -> None:
    """List limits with their usage and queues.

    With NAME, also show the waiting callers and the busiest keys of that limit.

    STARTS is the number of attempts that started within the rate's time window. QUEUED is WAITING minus the calls of
    paused and delayed jobs. HELD-BY shows whether the limit is holding the queue back. CLEARS is the shortest time in
    which the rate allows all queued calls to start.

    \b
    Examples:
      tiflow limit list
      tiflow limit list mail
    """
    limits = connect().limits.list(name)
    if name and not limits:
        raise NotFound(f"limit {name} not found; `tiflow limit list` lists the limits")
    if print_data(limits):
        return
    _print_limits(limits)
    if name:
        for one in limits:
            _print_queue(one)


@limit.command(name="set")
@click.argument("name")
@click.option(
    "--concurrency", type=click.IntRange(0), metavar="N", help="Maximum concurrent attempts; 0 means unlimited."
)
@click.option("--rate", metavar="RATE", help="Maximum start rate, such as 10/s or 5/10m; '' means unlimited.")
@click.option("--pause/--resume", "paused", default=None, help="Stop or resume starting new attempts.")
@click.option("--reset", is_flag=True, help="Restore the concurrency and rate declared in the code.")
@click.option(
    "--project",
    default="",
    type=PROJECT,
    metavar="NAME",
    help="Project of the limit. Default: from the context or token.",
)
def set_(
    name: str, concurrency: int | None, rate: str | None, paused: bool | None, reset: bool, project: str
) -> None:
    """Create, change, pause or resume a limit.

    These values override the values in the code until you use --reset. Running attempts continue.

    \b
    Example: tiflow limit set mail --concurrency 2 --rate 100/m
    """
    if concurrency is None and rate is None and paused is None and not reset:
        raise click.UsageError("nothing to change; specify --concurrency, --rate, --pause, --resume or --reset")
    info = connect().limits.set(name, concurrency=concurrency, rate=rate, paused=paused, reset=reset, project=project)
    if not print_data(info):
        _print_limits([info])
    if not (info.declared_concurrency or info.declared_rate or info.running or info.waiting):
        note(f"no code declares the limit {info.name}; if you meant another one, see `tiflow limit list`")


def _print_limits(limits: Iterable["LimitInfo"]) -> None:
    rows = []
    for one in limits:
        state = "paused" if one.paused else "active"
        concurrency = _with_declared(one.concurrency, one.declared_concurrency)
        rate = _with_declared(one.rate, one.declared_rate)
        numbers = map(str, (one.running, one.waiting, one.recent_starts))
        clears = "-"
        if one.clears_in_ms is not None and shows_live_values():
            clears = f"in {span(one.clears_in_ms / 1_000)}"
        queue = (one.queued, one.held_by or "-", when(one.oldest_at_ms), clears)
        rows.append((one.project, one.name, state, concurrency, rate, one.key or "-", *numbers, *queue))
    print_table(_COLUMNS, rows)


def _print_queue(info: "LimitInfo") -> None:
    if info.callers:
        echo()
        callers = [(one.name, one.queued, when(one.since_ms), one.job_id) for one in info.callers]
        print_table(("CALLER", "QUEUED", "OLDEST", "JOB"), callers)
    if info.keys:
        echo()
        keys = [(one.key, one.running, one.recent_starts, one.queued, one.held_by or "-") for one in info.keys]
        print_table(("KEY", "RUNNING", "STARTS", "QUEUED", "HELD-BY"), keys)
        if info.keys_read < info.queued:
            note(f"the counts per key cover only the first {info.keys_read:,} of {info.queued:,} queued calls")


def _with_declared(value: int | str, declared: int | str) -> str:
    text = str(value or "-")
    if declared and declared != value:
        text += f" (declared {declared})"
    return text
