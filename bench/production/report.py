"""Turns the figures of all turns into Markdown tables of medians, spreads and verdicts. No I/O."""

import operator
import statistics
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from itertools import chain
from typing import Any, NamedTuple

from bench import MISSED_GOAL
from bench.production.catalog import CATALOG
from bench.production.measurements import BATCH, BUSY_SLOTS, PEAK_PER_S, STEADY_PER_S
from bench.production.turns import Turn
from bench.production.work import STEPS
from bench.support.tables import SKIPPED, Table, markdown_table, show, verdict

Results = dict[str, list[Turn]]  #: the figures of each turn, by the names of `CATALOG`

#: For each row that is a percentile: the key of its samples, which are seconds, and the percentage.
PERCENTILES = {
    "flood_p50_ms": ("flood_s", 50),
    **{f"{name}_p{n}_ms": (f"{name}_start_s", n) for name in ("steady", "peak") for n in (50, 95, 99)},
    **{f"{name}_begin_p{n}_ms": (f"{name}_begin_s", n) for name in ("steady", "peak") for n in (50, 99)},
}


def _arrival_rows(name: str, per_s: int) -> dict[str, str]:
    rows = {
        "p50_ms": "`start()`, p50 (ms)",
        "p95_ms": "`start()`, p95 (ms)",
        "p99_ms": "`start()`, p99 (ms)",
        "begin_p50_ms": "until the task begins, p50 (ms)",
        "begin_p99_ms": "until the task begins, p99 (ms)",
        "cpu_ms": "CPU per job (ms)",
        "entries": "log entries per job",
        "written_kb": "the executors' disk writes per job (KB)",
        "per_s": "actual arrivals (jobs/s)",
    }
    return {f"{name}_{key}": f"{per_s} per second: {title}" for key, title in rows.items()}


ROWS = {
    "burst_per_s": "Burst (jobs/s)",
    "burst_cpu_ms": "Burst: CPU per job (ms)",
    "burst_leader_cpu_ms": "Burst: the leader's CPU per job (ms)",
    "early_per_s": "Burst without `acks_late` (jobs/s)",
    "ids_per_s": "Burst with own ids (jobs/s)",
    "loop_accepted_per_s": "One thread, loop: accepted (jobs/s)",
    "many_accepted_per_s": "One thread, `start_many`: accepted (jobs/s)",
    "many_per_s": "One thread, `start_many`: finished (jobs/s)",
    "many_leader_cpu_ms": "One thread, `start_many`: the leader's CPU per job (ms)",
    **_arrival_rows("steady", STEADY_PER_S),
    **_arrival_rows("peak", PEAK_PER_S),
    "call_per_s": "One thread, a start followed by `result()` (jobs/s)",
    "arguments_cpu_ms": "Argument of 100 KB: CPU per job (ms)",
    "results_cpu_ms": "Result of 100 KB, read at once: CPU per job (ms)",
    "result_burst_leader_cpu_ms": f"{BATCH:,} results of 100 KB: the leader's CPU per job (ms)",
    "result_burst_leader_mib": f"{BATCH:,} results of 100 KB: the leader's peak memory (MiB)",
    "alone_agent_cpu_ms": "The agent's CPU per task, alone (ms)",
    "beside_ratio": f"The agent's CPU per task beside {BUSY_SLOTS} busy slots (times as much)",
    "flood_p50_ms": "Short tasks behind a flood of long ones: finished, p50 (ms)",
    "workflows_per_s": f"Workflows of {STEPS} timed steps (runs/s)",
    "failover_starts_s": "Leader killed: pause of starts (s)",
    "failover_tasks_s": "Leader killed: pause of tasks (s)",
    "imports": "Large app: imports on one node",
    "slot_mib": "Large app: memory per slot (MiB)",
    "idle_percent": "Idle CPU (% of a core)",
    "fsync_ms": "Measured fsync (ms)",
    "round_trip_ms": "Measured round trip (ms)",
    "limit_ms": "Physical limit of a replicated start (ms)",
}
#: the columns of the README
PUBLISHED_SYSTEMS = ("tiflow", "celery-tiflow", "celery", "rabbitmq", "restate")
#: The page of benchmarks leaves out the rows that only explain others or a capacity, and the optional rows.
UNPUBLISHED_ROWS = {
    *("burst_leader_cpu_ms", "many_leader_cpu_ms", "steady_entries", "peak_entries", "steady_per_s"),
    *("steady_p95_ms", "peak_p95_ms", "steady_written_kb", "peak_written_kb"),
    *("many_accepted_per_s", "fsync_ms", "round_trip_ms", "limit_ms"),
    *("result_burst_leader_cpu_ms", "result_burst_leader_mib", "alone_agent_cpu_ms", "beside_ratio"),
}
PAGE_ROWS = {row: title for row, title in ROWS.items() if row not in UNPUBLISHED_ROWS}
CONSTANT_ROWS = ("burst_per_s", "steady_p50_ms", "steady_p99_ms", "steady_begin_p50_ms")
#: The title of each row in the README. These loads do not saturate the CPU, and the lowest figure is the best.
#: Keep a row even if another system wins it.
README_ROWS = {
    "steady_p50_ms": f"Starting a task, at {STEADY_PER_S}/s (median, ms)",
    "steady_cpu_ms": f"CPU per task, at {STEADY_PER_S}/s (ms)",
    "flood_p50_ms": "Short task behind many long tasks (median, ms)",
    "slot_mib": "Memory per worker, large app (MiB)",
}
#: The rows of the leader's CPU time from which its capacity follows, and how their jobs were started.
CAPACITIES = {"burst_leader_cpu_ms": "one by one", "many_leader_cpu_ms": "with `start_many`"}
ONCE = "†"  #: marks a figure that comes from one turn, in a run where other figures have several
NOISE = 0.15  #: A figure that is worse by this share still counts as equal.
RELATIONS = {"at most": operator.le, "below": operator.lt, "at least": operator.ge, "above": operator.gt}


class Target(NamedTuple):
    kind: str
    row: str
    relation: str
    factor: float
    system: str = ""  #: whose figure the factor multiplies; "": the factor is the bound
    other_row: str = ""  #: the row of that figure; "": the same row
    subject: str = "tiflow"  #: the system that must reach the bound


ON_TIFLOW = "celery-tiflow"
#: These apply to the slow disks, and not to the constant delay.
TARGETS = (
    Target("must", "steady_p50_ms", "at most", 0.85, "rabbitmq"),
    Target("must", "steady_p99_ms", "at most", 1, "rabbitmq"),
    Target("must", "steady_begin_p50_ms", "at most", 0.8, "rabbitmq"),
    Target("must", "steady_p50_ms", "at most", 1, "rabbitmq", subject=ON_TIFLOW),
    Target("must", "steady_p99_ms", "at most", 1.25, "rabbitmq", subject=ON_TIFLOW),
    Target("must", "burst_per_s", "at least", 1 - NOISE, "celery-previous", subject=ON_TIFLOW),
    Target("must", "steady_cpu_ms", "at most", 1 + NOISE, "previous"),
    Target("must", "steady_entries", "at most", 1.2),
    *(Target("must", f"{name}_per_s", "at least", 1 - NOISE, "previous") for name in ("burst", "workflows", "call")),
    Target("goal", "steady_p50_ms", "at most", 0.5, "rabbitmq"),
    Target("goal", "steady_p99_ms", "at most", 2, "tiflow", "steady_p50_ms"),
    Target("goal", "steady_begin_p50_ms", "at most", 0.5, "rabbitmq"),
    Target("goal", "steady_p50_ms", "at most", 1, "tiflow", subject=ON_TIFLOW),
    Target("goal", "steady_p99_ms", "below", 1, "rabbitmq", subject=ON_TIFLOW),
    Target("goal", "burst_per_s", "at least", 2, "rabbitmq", subject=ON_TIFLOW),
    Target("goal", "peak_begin_p99_ms", "at most", 0.5, "rabbitmq"),
    Target("goal", "steady_cpu_ms", "at most", 0.5, "rabbitmq"),
    *(Target("goal", f"{name}_per_s", "at least", 2, "restate") for name in ("burst", "workflows")),
)


def _recorded(results: Results, system: str, key: str) -> list[Any]:
    return [turn[key] for turn in results.get(system, []) if key in turn]


def _values(results: Results, system: str, row: str) -> list[float]:
    """Return the figure of each turn."""
    if row not in PERCENTILES:
        return _recorded(results, system, row)
    key, percent = PERCENTILES[row]
    return [_percentile_ms(samples, percent) for samples in _recorded(results, system, key)]


def figure(results: Results, system: str, row: str) -> float | None:
    """Return the median of the turns. One turn has too few samples for a p95 or p99, so these use all samples."""
    values = _values(results, system, row)
    if not values:
        return None
    key, percent = PERCENTILES.get(row, ("", 50))
    if percent == 50:
        return statistics.median(values)
    samples = list(chain.from_iterable(_recorded(results, system, key)))
    return _percentile_ms(samples, percent)


def _percentile_ms(seconds: list[float], percent: int) -> float:
    return 1_000 * sorted(seconds)[len(seconds) * percent // 100]


def bound_of(results: Results, target: Target) -> float | None:
    if not target.system:
        return target.factor
    other = figure(results, target.system, target.other_row or target.row)
    if other is None:
        return None
    return target.factor * other


def is_met(results: Results, target: Target) -> bool | None:
    """Return None if a figure is missing."""
    own, bound = figure(results, target.subject, target.row), bound_of(results, target)
    if own is None or bound is None:
        return None
    return RELATIONS[target.relation](own, bound)


def exit_code(results: Results, targets: Sequence[Target] = TARGETS) -> int:
    """Return 1 if a trial has failed, and MISSED_GOAL if tiflow has missed a requirement that was measured."""
    if any(_recorded(results, name, "error") for name in results):
        return 1
    if any(is_met(results, target) is False for target in targets if target.kind == "must"):
        return MISSED_GOAL
    return 0


def is_complete(results: Results, systems: Collection[str], rows: Collection[str]) -> bool:
    """Whether no trial has failed, and each of these systems and rows has a figure."""
    measured = [(name, row) for name in systems for row in rows if _values(results, name, row)]
    has_all = {name for name, _ in measured} == set(systems) and {row for _, row in measured} == set(rows)
    return has_all and not any(_recorded(results, name, "error") for name in results)


def markdown(caption: str, results: Results, rows: dict[str, str], targets: Sequence[Target]) -> str:
    parts = [caption, _with_legend(markdown_table(_table(results, rows, _marked_figure)))]
    spreads = _table(results, rows, _spread)
    if len(spreads) > 1:
        parts += ["The lowest and the highest figure of a single turn:", markdown_table(spreads)]
    measured = [target for target in targets if is_met(results, target) is not None]
    if measured:
        parts.append(markdown_table(_verdicts(results, rows, measured)))
    return "\n\n".join([*parts, _notes(results)])


def full_markdown(caption: str, results: Results, targets: Sequence[Target] = TARGETS) -> str:
    """Return the report of the production benchmark."""
    parts = markdown(caption, results, ROWS, targets), _capacity(results)
    return "\n\n".join(filter(None, parts))


def section(caption: str, results: Results, rows: dict[str, str]) -> str:
    """Return a table for docs/reference/benchmarks.md, which has no verdicts and no previous release."""
    published = {name: turns for name, turns in results.items() if not name.endswith("previous")}
    versions = [
        f"{CATALOG[name].title} {version}"
        for name in published
        for version in _recorded(published, name, "version")[:1]
        if "tiflow" not in name
    ]
    if versions:
        caption += f" Versions: {'; '.join(versions)}."
    return f"{caption}\n\n{_with_legend(markdown_table(_table(published, rows, _marked_figure)))}"


def page_markdown(caption: str, results: Results) -> str:
    return "\n\n".join(filter(None, (section(caption, results, PAGE_ROWS), _capacity(results))))


def constant_markdown(caption: str, results: Results) -> str:
    """Return the shorter table for the constant delay."""
    return section(caption, results, {row: ROWS[row] for row in CONSTANT_ROWS})


def readme_markdown(caption: str, results: Results) -> str:
    """Return the shorter table of the README. The best figure of a row is bold, unless it is the only figure."""
    names = [name for name in PUBLISHED_SYSTEMS if name in results]
    table = [["", *(CATALOG[name].title for name in names)]]
    for row, title in README_ROWS.items():
        values = [figure(results, name, row) for name in names]
        measured = [value for value in values if value is not None]
        if not measured:
            continue
        cells = [_cell(value) for value in values]
        if len(measured) > 1:
            best = _cell(min(measured))
            cells = [f"**{cell}**" if cell == best else cell for cell in cells]
        marks = [_mark(results, name, row) for name in names]
        table.append([title, *map(operator.add, cells, marks)])
    return f"{_with_legend(markdown_table(table))}\n\nMeasured on {caption}"


def _capacity(results: Results) -> str:
    """The leader schedules on one core, so its CPU time per job limits the whole cluster."""
    lines = []
    for row, how in CAPACITIES.items():
        cpu_ms = figure(results, "tiflow", row)
        if cpu_ms is not None:
            per_s = float(f"{1_000 / cpu_ms:.2g}")
            lines.append(f"- about **{show(per_s)} jobs per second** that are started {how} ({show(cpu_ms)} ms each)")
    if not lines:
        return ""
    return "\n".join(["With a core of its own, one leader can schedule at most:", "", *lines])


def _cell(value: float | None) -> str:
    return SKIPPED if value is None else show(value)


def _turns(results: Results, system: str) -> int:
    """Return the highest number of turns that a system had in one measurement."""
    return max(Counter(_recorded(results, system, "measurement")).values(), default=0)


def _marked_figure(results: Results, system: str, row: str) -> str:
    return _cell(figure(results, system, row)) + _mark(results, system, row)


def _spread(results: Results, system: str, row: str) -> str:
    values = _values(results, system, row)
    if len(values) < 2:
        return SKIPPED
    return f"{show(min(values))} to {show(max(values))}"


def _mark(results: Results, system: str, row: str) -> str:
    if len(_values(results, system, row)) == 1 and _turns(results, system) > 1:
        return f" {ONCE}"
    return ""


def _with_legend(table: str) -> str:
    if ONCE not in table:
        return table
    return f"{table}\n\n{ONCE} This figure comes from a single turn."


def _table(results: Results, rows: dict[str, str], cell_of: Callable[[Results, str, str], str]) -> Table:
    table = [["what", *(CATALOG[name].title for name in results)]]
    for row, title in rows.items():
        cells = [cell_of(results, name, row) for name in results]
        if set(cells) != {SKIPPED}:
            table.append([title, *cells])
    return table


def _verdicts(results: Results, rows: dict[str, str], targets: Sequence[Target]) -> Table:
    table = [["what", "importance", "target", "bound", "tiflow", "verdict"]]
    for target in targets:
        text = f"{target.relation} {target.factor}"
        if target.system:
            text += f" times {CATALOG[target.system].title}"
        if target.other_row:
            text += f' in "{rows[target.other_row]}"'
        outcome = verdict(bool(is_met(results, target)))
        own = figure(results, target.subject, target.row)
        what = rows[target.row]
        if target.subject != "tiflow":
            what += f", {CATALOG[target.subject].title}"
        table.append([what, target.kind, text, _cell(bound_of(results, target)), _cell(own), outcome])
    return table


def _notes(results: Results) -> str:
    lines = []
    for name in results:
        versions = _recorded(results, name, "version") or ["not started"]
        line = f"- {CATALOG[name].title} ({versions[0]}), turns: {_turns(results, name)}"
        executors = set(_recorded(results, name, "executors")) - {""}
        if executors:
            line += f", executors: {' or '.join(sorted(executors))}"
        lines.append(line)
        for error in _recorded(results, name, "error"):
            text = " ".join(error.split())
            lines.append(f"  - **Failed**: {text[:200]}")
    return "\n".join(lines)
