"""Turns the figures of all rounds into medians and a Markdown report. No I/O."""

import math
import statistics
from collections.abc import Sequence
from typing import NamedTuple

from bench.peers.catalog import CATALOG
from bench.peers.measurements import CALLERS, CLIENTS, MANY_STEPS, MAP_TASKS, STEPS
from bench.trials import Figures

FAILED = "failed"
SKIPPED = "—"

Summary = dict[str, Figures]  #: by the names of `CATALOG`
Table = list[list[str]]  #: the header and the rows, with cells in Markdown


class Row(NamedTuple):
    measurement: str
    key: str
    title: str
    unit: str

    @property
    def better(self) -> str:
        return "higher" if self.unit.endswith("/s") else "lower"


COMPARED = (
    Row("call", "call_ms", "One call: latency", "ms"),
    Row("call", "call_cpu_ms", "One call: CPU", "ms"),
    Row("threads", "threads_per_s", f"{CLIENTS} threads", "calls/s"),
    Row("loop", "loop_per_s", "Submit in a loop", "calls/s"),
    Row("map", "map_per_s", f"Map of {MAP_TASKS:,}", "calls/s"),
    Row("start", "start_per_s", f"Start from {CLIENTS} processes", "tasks/s"),
    Row("start", "start_cpu_ms", "Start: CPU per task", "ms"),
    Row("workflow", "workflow_ms", f"Workflow of {STEPS} steps: latency", "ms"),
    Row("workflow", "workflows_per_s", f"Workflows from {CLIENTS} threads", "runs/s"),
    Row("command", "command_cpu_ms", "CPU per command", "ms"),
    Row("idle", "idle_cpu_percent", "Idle CPU", "% of a core"),
    Row("idle", "idle_mib", "Idle memory", "MiB"),
    Row("killed_process", "process_killed_s", "Worker process killed", "s"),
    Row("killed_node", "node_killed_s", "Worker node killed", "s"),
    Row("killed_scheduler", "scheduler_killed_s", "Scheduler killed", "s"),
    Row("killed_scheduler", "tasks_lost", "Scheduler killed: tasks lost", f"of {CLIENTS}"),
)
CONCURRENCY = tuple(Row("callers", f"callers_{count}_per_s", f"{count:,}", "calls/s") for count in CALLERS)
LEADER = (
    Row("call", "call_leader_ms", "a call, one at a time", "ms"),
    Row("threads", "threads_leader_ms", f"a call, from {CLIENTS} threads", "ms"),
    Row("loop", "loop_leader_ms", "a call, submitted in a loop", "ms"),
    Row("map", "map_leader_ms", "a call of a map", "ms"),
    Row("start", "start_leader_ms", "a started job", "ms"),
    Row("workflow", "workflow_leader_ms", f"a workflow of {STEPS} steps", "ms"),
    Row("steps", "step_leader_ms", f"a step, in workflows of {MANY_STEPS} steps", "ms"),
)
ROWS = (*COMPARED, *CONCURRENCY, *LEADER)


def summarize(name: str, selected: Sequence[str], rounds: list[Figures]) -> Figures:
    """Return the medians of one system, with its version and its last error. Lost tasks are the worst round's."""
    summary = {key: one[key] for one in rounds for key in ("version", "error") if key in one}
    for row in ROWS:
        if row.measurement not in selected or not CATALOG[name].has(row.measurement):
            continue
        values = [one[row.key] for one in rounds if row.key in one]
        if not values:
            summary[row.key] = FAILED
        elif row.key == "tasks_lost":
            summary[row.key] = max(values)
        else:
            summary[row.key] = _median(values)
    return summary


def _median(values: list[float | str]) -> float | str:
    """A string is a timeout, and counts as longer than any number."""
    median = statistics.median(math.inf if isinstance(one, str) else one for one in values)
    return next(one for one in values if isinstance(one, str)) if median == math.inf else median


def show(value: float | str) -> str:
    """Format a figure with three significant digits and at most three decimals."""
    return value if isinstance(value, str) else f"{float(f'{round(value, 3):.3g}'):,g}"


def values_of(summary: Summary, row: Row) -> dict[str, float | str]:
    """Return the figures of a row by system, without the systems that skip the row."""
    return {name: figures[row.key] for name, figures in summary.items() if row.key in figures}


def best(summary: Summary, row: Row) -> float | None:
    values = values_of(summary, row)
    values.pop("floor", None)
    numbers = [value for value in values.values() if not isinstance(value, str)]
    if row.better == "higher":
        return max(numbers, default=None)
    return min(numbers, default=None)


def tables(summary: Summary) -> list[Table]:
    """Return the tables that have figures."""
    own = {key: value for key, value in summary.get("tiflow", {}).items() if not isinstance(value, str)}
    candidates = [_comparison(summary), _concurrency(own), _leader(own)]
    return [table for table in candidates if len(table) > 1]


def _comparison(summary: Summary) -> Table:
    table = [["what", *(CATALOG[name].title for name in summary)]]
    table.append(["Durability", *(CATALOG[name].storage for name in summary)])
    for row in COMPARED:
        if not values_of(summary, row):
            continue
        values = [one.get(row.key, SKIPPED) for one in summary.values()]
        cells = [f"**{show(value)}**" if value == best(summary, row) else show(value) for value in values]
        table.append([f"{row.title} ({row.unit})", *cells])
    return table


def _concurrency(figures: dict[str, float]) -> Table:
    table = [["concurrent callers of tiflow", "calls/s", "share of the peak so far"]]
    peak = 0.0
    for row in CONCURRENCY:
        if row.key in figures:
            rate = figures[row.key]
            peak = max(peak, rate)
            table.append([row.title, show(rate), f"{rate / peak * 100:.0f} %"])
    return table


def _leader(figures: dict[str, float]) -> Table:
    table = [["work of tiflow's leader", "CPU (ms)", "implied rate on one core (per second)"]]
    for row in LEADER:
        if row.key in figures:
            cpu_ms = figures[row.key]
            table.append([row.title, show(cpu_ms), show(1_000 / cpu_ms)])
    return table


def notes(summary: Summary) -> str:
    """Return a Markdown list of versions, settings and failures."""
    lines = []
    for name, figures in summary.items():
        entry = CATALOG[name]
        version = f" ({figures['version']})" if figures.get("version") else ""
        lines.append(f"- {entry.title}{version}: {entry.settings}")
        if "error" in figures:
            outcome = FAILED if FAILED in figures.values() else "a round failed"
            lines.append(f"  - **{outcome}**: {' '.join(str(figures['error']).split())[:200]}")
    return "\n".join(lines)


def markdown_table(table: Table) -> str:
    header, *rows = table
    alignment = ["---"] + ["--:"] * (len(header) - 1)
    return "\n".join(f"| {' | '.join(row)} |" for row in (header, alignment, *rows))


def page_markdown(summary: Summary) -> str:
    """Return the comparison for docs/reference/benchmarks.md, without the tables that cover only tiflow."""
    return f"{markdown_table(_comparison(summary))}\n\n{notes(summary)}"


def between_markers(page: str, benchmark: str, text: str) -> str:
    """Return the page with `text` between the markers of a benchmark. Raises ValueError if one is missing."""
    begin, end = f"<!-- begin bench-{benchmark} -->", f"<!-- end bench-{benchmark} -->"
    return f"{page[: page.index(begin)]}{begin}\n\n{text}\n\n{page[page.index(end) :]}"
