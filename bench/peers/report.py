"""Turns the figures of all rounds into medians and a Markdown report. No I/O."""

import math
import statistics
from typing import NamedTuple

from bench.peers.catalog import CATALOG
from bench.peers.measurements import CLIENTS, Figures

BEGIN, END = "<!-- begin bench-peers -->", "<!-- end bench-peers -->"
NOT_MEASURED = "not measured"

Summary = dict[str, Figures]  #: by the names of `CATALOG`


class Column(NamedTuple):
    key: str
    title: str
    unit: str
    better: str = "lower"


COLUMNS = (
    Column("tasks_per_s", "Throughput", "tasks/s", "higher"),
    Column("cpu_ms_per_task", "CPU per task", "ms"),
    Column("latency_ms", "Latency of one task", "ms"),
    Column("small_jobs_per_s", f"Small jobs, {CLIENTS} clients", "jobs/s", "higher"),
    Column("idle_cpu_percent", "Idle CPU", "% of a core"),
    Column("idle_mib", "Idle memory", "MiB"),
    Column("worker_killed_s", "Worker killed: task restarts", "s"),
    Column("scheduler_killed_s", "Scheduler killed: next result", "s"),
    Column("tasks_lost", "Scheduler killed: tasks lost", f"of {CLIENTS}"),
)


def summarize(rounds: list[Figures]) -> Figures:
    """Return the medians of one system, with its version and its last error. Lost tasks are the worst round's."""
    summary = {key: value for one in rounds for key, value in one.items()}
    for column in COLUMNS:
        values = [one[column.key] for one in rounds if column.key in one]
        combine = max if column.key == "tasks_lost" else _median
        summary[column.key] = combine(values) if values else NOT_MEASURED
    return summary


def _median(values: list[float | str]) -> float | str:
    """A string is a timeout, and counts as longer than any number."""
    median = statistics.median(math.inf if isinstance(one, str) else one for one in values)
    return next(one for one in values if isinstance(one, str)) if median == math.inf else median


def show(value: float | str) -> str:
    """Format a figure with three significant digits and at most three decimals."""
    return value if isinstance(value, str) else f"{float(f'{round(value, 3):.3g}'):,g}"


def best(summary: Summary, column: Column) -> float | None:
    numbers = [value for one in summary.values() if not isinstance(value := one[column.key], str)]
    return (max if column.better == "higher" else min)(numbers, default=None)


def table(summary: Summary) -> list[list[str]]:
    """Return the header and the rows, with cells in Markdown. The best figure of each row is bold."""
    rows = [["what", *(CATALOG[name].title for name in summary)]]
    rows.append(["Durability", *(CATALOG[name].storage for name in summary)])
    for column in COLUMNS:
        values = [one[column.key] for one in summary.values()]
        cells = [f"**{show(value)}**" if value == best(summary, column) else show(value) for value in values]
        rows.append([f"{column.title} ({column.unit}; {column.better} is better)", *cells])
    return rows


def notes(summary: Summary) -> str:
    """Return a Markdown list of versions, settings and failures."""
    lines = []
    for name, figures in summary.items():
        entry = CATALOG[name]
        version = f" ({figures['version']})" if "version" in figures else ""
        lines.append(f"- {entry.title}{version}: {entry.settings}")
        if "error" in figures:
            outcome = NOT_MEASURED if NOT_MEASURED in figures.values() else "a round failed"
            lines.append(f"  - **{outcome}**: {' '.join(str(figures['error']).split())[:200]}")
    return "\n".join(lines)


def markdown(summary: Summary) -> str:
    header, *rows = table(summary)
    lines = [f"| {' | '.join(row)} |" for row in (header, ["---", *["--:"] * len(summary)], *rows)]
    return "\n".join([*lines, "", notes(summary)])


def between_markers(page: str, text: str) -> str:
    """Return the page with `text` between its markers. Raises ValueError if one is missing."""
    return f"{page[: page.index(BEGIN)]}{BEGIN}\n\n{text}\n\n{page[page.index(END) :]}"
