"""`tiflow job timeline`: when and where the attempts of a job ran."""

import shutil
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from heapq import heappop, heappush
from typing import TYPE_CHECKING, Any

import click

from tiflow.base.values import parse_duration_ms
from tiflow.cli.common.command import command
from tiflow.cli.common.connection import connect
from tiflow.cli.common.names import JOB
from tiflow.cli.common.output import echo, json_line, note, print_data, print_table, span, when
from tiflow.cli.common.paths import OutputPath
from tiflow.cli.job.text import task_name
from tiflow.errors import InvalidArgument

if TYPE_CHECKING:
    from tiflow.views.attempts import Attempt

LEVELS, FAILED, IDLE = "▁▂▃▄▅▆▇█", "x", "·"
BAD = ("failed", "lost")


@command(reads=True, stale=True)
@click.argument("job_id", metavar="ID", type=JOB)
@click.option("--from", "begin", metavar="DURATION", help="Begin this long after the submission, for example 10m.")
@click.option("--to", "end", metavar="DURATION", help="End this long after the submission.")
@click.option(
    "--chrome",
    type=OutputPath(allow_dash=True),
    metavar="FILE",
    help="Write a trace for Perfetto and chrome://tracing to FILE; -: stdout.",
)
def timeline(job_id: str, begin: str | None, end: str | None, chrome: str | None) -> None:
    """Show when the tasks of a job ran on each executor.

    The higher a bar, the more tasks ran at that time. An x marks where an attempt failed or was lost.

    \b
    Examples:
      tiflow job timeline nightly --from 10m --to 12m
      tiflow job timeline nightly --chrome trace.json
    """
    after_ms = parse_duration_ms(begin, "--from", 0, 1 << 42) if begin else 0
    until_ms = parse_duration_ms(end, "--to", after_ms + 1, 1 << 43) if end else 0
    client = connect()
    info = client.get(job_id)
    zero_ms = info.submitted_at_ms
    found = client.timeline(job_id, from_ms=after_ms and zero_ms + after_ms, to_ms=until_ms and zero_ms + until_ms)
    now_ms = info.ended_at_ms or int(time.time() * 1_000)
    by_executor: dict[str, list[Attempt]] = defaultdict(list)
    for bar in found.bars:
        by_executor[bar.executor].append(bar)
    by_executor = dict(sorted(by_executor.items()))
    if chrome is not None:
        _write(chrome, json_line({"traceEvents": list(_trace_events(by_executor, zero_ms, now_ms))}))
        note(f"wrote {len(found.bars)} bars to {'stdout' if chrome == '-' else chrome}; open it with Perfetto")
    if chrome != "-" and not print_data(found, by_executor) and chrome is None:
        if by_executor:
            to_ms = zero_ms + until_ms if until_ms else max(now_ms, *(_times(bar, now_ms)[1] for bar in found.bars))
            _draw(by_executor, zero_ms, zero_ms + after_ms, max(to_ms, zero_ms + after_ms + 1), now_ms)
        else:
            echo(f"no task of job {job_id} has run{' at that time' * bool(begin or end)}")
    for why in found.missing.values():
        echo(f"some attempts may be missing: {why}", err=True)
    if found.omitted:
        echo(f"{found.omitted} more bars are not shown; choose a shorter time with --from and --to", err=True)


def _times(bar: "Attempt", now_ms: int) -> tuple[int, int]:
    start_ms = bar.started_at_ms or bar.placed_at_ms or bar.ended_at_ms or now_ms
    return start_ms, max(start_ms + 1, bar.ended_at_ms or now_ms)


def _draw(by_executor: "dict[str, list[Attempt]]", zero_ms: int, from_ms: int, to_ms: int, now_ms: int) -> None:
    columns = min(shutil.get_terminal_size((100, 0)).columns, 160)
    width = max(20, columns - max(8, *map(len, by_executor)) - 21)
    cell_ms = (to_ms - from_ms) / width
    loads, marks = {}, set()
    for name, bars in by_executor.items():
        loads[name] = load = [0.0] * width
        for bar in (one for one in bars if one.outcome != "placed"):
            start, stop = ((at_ms - from_ms) / cell_ms for at_ms in _times(bar, now_ms))
            for at in range(max(0, int(start)), min(width, int(stop) + 1)):
                load[at] += min(stop, at + 1) - max(start, at)
            if bar.outcome in BAD and 0 <= stop <= width:
                marks.add((name, min(int(stop), width - 1)))
    peak = max(map(max, loads.values()))

    def cell(name: str, at: int) -> str:
        if (name, at) in marks:
            return FAILED
        return LEVELS[round(loads[name][at] / peak * (len(LEVELS) - 1))] if loads[name][at] > 0 else IDLE

    rows = [
        (
            name,
            sum(bar.tasks for bar in bars),
            sum(bar.tasks for bar in bars if bar.outcome in BAD),
            "".join(cell(name, at) for at in range(width)),
        )
        for name, bars in by_executor.items()
    ]
    left, right = (f"+{span((at_ms - zero_ms) / 1_000)}" for at_ms in (from_ms, to_ms))
    print_table(("EXECUTOR", "ATTEMPTS", "FAILED", left + right.rjust(width - len(left))), rows)
    note(f"submitted {when(zero_ms)}; a column is {span(cell_ms / 1_000)}; {IDLE} idle, {FAILED} failed or lost")


def _trace_events(by_executor: "dict[str, list[Attempt]]", zero_ms: int, now_ms: int) -> Iterator[dict[str, Any]]:
    """Yield events of the Trace Event Format. An executor is a process, and attempts that overlap have threads of
    their own, because viewers require the events of a thread to nest."""
    for pid, (name, bars) in enumerate(by_executor.items(), 1):
        yield {"ph": "M", "name": "process_name", "pid": pid, "args": {"name": name}}
        for lane, bar in _in_lanes(bars, now_ms):
            start_ms, end_ms = _times(bar, now_ms)
            details = {key: getattr(bar, key) for key in ("outcome", "attempt", "tasks", "exit_code", "reason")}
            yield {
                "ph": "X",
                "name": task_name(bar) if bar.group else f"{bar.tasks} tasks",
                "cat": bar.outcome,
                "pid": pid,
                "tid": lane,
                "ts": max(0, start_ms - zero_ms) * 1_000,
                "dur": (end_ms - start_ms) * 1_000,
                "args": details,
            }


def _in_lanes(bars: "Sequence[Attempt]", now_ms: int) -> "Iterator[tuple[int, Attempt]]":
    ends: list[tuple[int, int]] = []  #: heap of the end of the last bar of each lane, and its number
    for bar in sorted(bars, key=lambda bar: _times(bar, now_ms)):
        start_ms, end_ms = _times(bar, now_ms)
        lane = heappop(ends)[1] if ends and ends[0][0] <= start_ms else len(ends) + 1
        heappush(ends, (end_ms, lane))
        yield lane, bar


def _write(path: str, data: bytes) -> None:
    if path == "-":
        echo(data.decode().rstrip("\n"))
        return
    try:
        with open(path, "wb") as file:
            file.write(data)
    except OSError as error:
        raise InvalidArgument(f"--chrome = {path}: cannot be written ({error.strerror}); use another file") from None
