"""Turns the figures of all rounds into Markdown tables of medians and verdicts. No I/O."""

import operator
import statistics
from collections.abc import Callable, Sequence
from typing import NamedTuple

from bench import MISSED_GOAL
from bench.peers.report import SKIPPED, Table, markdown_table, show
from bench.peers.targets import verdict
from bench.production.catalog import CATALOG
from bench.production.measurements import ARRIVALS_PER_S, WEB_CLIENTS
from bench.production.work import STEPS
from bench.trials import Figures

Results = dict[str, list[Figures]]  #: the figures of each trial, by the names of `CATALOG`

ROWS = {
    "imports": "Large app: imports on one node",
    "slot_mib": "Large app: memory per slot (MiB)",
    "burst_per_s": "Burst (jobs/s)",
    "ids_per_s": "Burst with own ids (jobs/s)",
    "results_per_s": "Results of 10 KB (jobs/s)",
    "loop_per_s": "One thread, loop: accepted (jobs/s)",
    "many_per_s": "One thread, `start_many`: accepted (jobs/s)",
    "many_run_per_s": "One thread, `start_many`: finished (jobs/s)",
    "steady_p50_ms": f"{ARRIVALS_PER_S} per second: `start()`, p50 (ms)",
    "steady_p99_ms": f"{ARRIVALS_PER_S} per second: `start()`, p99 (ms)",
    "steady_begin_p50_ms": f"{ARRIVALS_PER_S} per second: until the task begins, p50 (ms)",
    "steady_begin_p99_ms": f"{ARRIVALS_PER_S} per second: until the task begins, p99 (ms)",
    "steady_per_s": f"{ARRIVALS_PER_S} per second: actual arrivals (jobs/s)",
    "web_p50_ms": f"{WEB_CLIENTS} processes: `start()`, p50 (ms)",
    "web_p99_ms": f"{WEB_CLIENTS} processes: `start()`, p99 (ms)",
    "busy_percent": "Use of the slots (%)",
    "flood_p50_ms": "Short tasks behind a flood of long ones: finished, p50 (ms)",
    "workflows_per_s": f"Workflows of {STEPS} timed steps (runs/s)",
    "workflow_ms": f"One workflow of {STEPS} timed steps, p50 (ms)",
    "fsync_ms": "Measured fsync (ms)",
    "round_trip_ms": "Measured round trip (ms)",
}
README_SYSTEMS = ("tiflow", "celery-tiflow", "celery", "celery-fsync", "restate")
#: The title of each row in the README, and the function that picks its best figure.
#: Keep a row even if another system wins it.
README_ROWS: dict[str, tuple[str, Callable[[list[float]], float]]] = {
    "burst_per_s": ("Tasks per second, in a burst", max),
    "ids_per_s": ("Tasks per second, with ids that the caller chooses", max),
    "results_per_s": ("Tasks per second, with results of 10 KB", max),
    "loop_per_s": ("Starts per second from one thread, in a loop", max),
    "many_per_s": ("Starts per second from one thread, with `start_many`", max),
    "steady_p50_ms": (f"Time for one start, at {ARRIVALS_PER_S} per second (median, ms)", min),
    "steady_p99_ms": (f"Time for one start, at {ARRIVALS_PER_S} per second (p99, ms)", min),
    "steady_begin_p50_ms": (f"Time until the task begins, at {ARRIVALS_PER_S} per second (median, ms)", min),
    "flood_p50_ms": ("Time for a short task behind a flood of long tasks (median, ms)", min),
    "busy_percent": ("Use of the workers while a queue drains (%)", max),
    "slot_mib": ("Memory per worker of a large app (MiB)", min),
    "workflows_per_s": (f"Workflows of {STEPS} steps per second", max),
    "workflow_ms": (f"Time for one workflow of {STEPS} steps (median, ms)", min),
}
RELATIONS = {"at most": operator.le, "below": operator.lt, "at least": operator.ge, "above": operator.gt}


class Target(NamedTuple):
    kind: str
    row: str
    relation: str
    factor: float
    system: str = ""  #: whose figure the factor multiplies; "": the factor is the bound
    other_row: str = ""  #: the row of that figure; "": the same row
    subject: str = "tiflow"  #: the system that must reach the bound


TARGETS = (
    Target("must", "imports", "at most", 2),
    Target("must", "slot_mib", "below", 0.5, "celery"),
    Target("must", "slot_mib", "below", 1, "celery", subject="celery-tiflow"),
    Target("must", "results_per_s", "at least", 3, "previous"),
    Target("must", "many_per_s", "at least", 2, "celery", "loop_per_s"),
    Target("must", "steady_p50_ms", "at most", 0.75, "previous"),
    Target("must", "web_p99_ms", "at most", 0.5, "previous"),
    Target("must", "ids_per_s", "at least", 0.8, "tiflow", "burst_per_s"),
    Target("must", "busy_percent", "at least", 90),
    Target("goal", "imports", "at most", 1),
    Target("goal", "results_per_s", "above", 1, "celery-fsync"),
    Target("goal", "many_per_s", "at least", 5, "celery", "loop_per_s"),
    Target("goal", "steady_p50_ms", "below", 1, "celery-fsync"),
    Target("goal", "ids_per_s", "above", 1, "celery"),
    Target("goal", "flood_p50_ms", "at most", 0.25, "celery"),
    Target("goal", "workflows_per_s", "above", 1, "restate"),
)


def median(results: Results, system: str, row: str) -> float | None:
    values = [trial[row] for trial in results.get(system, []) if row in trial]
    if not values:
        return None
    return statistics.median(values)


def bound_of(results: Results, target: Target) -> float | None:
    if not target.system:
        return target.factor
    other = median(results, target.system, target.other_row or target.row)
    if other is None:
        return None
    return target.factor * other


def is_met(results: Results, target: Target) -> bool | None:
    """Return None if a figure is missing."""
    own, bound = median(results, target.subject, target.row), bound_of(results, target)
    if own is None or bound is None:
        return None
    return RELATIONS[target.relation](own, bound)


def exit_code(results: Results, targets: Sequence[Target] = TARGETS) -> int:
    """Return 1 if a trial has failed, and MISSED_GOAL if tiflow has missed a requirement that was measured."""
    if any("error" in trial for trials in results.values() for trial in trials):
        return 1
    if any(is_met(results, target) is False for target in targets if target.kind == "must"):
        return MISSED_GOAL
    return 0


def markdown(caption: str, results: Results, rows: dict[str, str] = ROWS, targets: Sequence[Target] = TARGETS) -> str:
    tables = _medians(results, rows), _verdicts(results, rows, targets)
    return "\n\n".join([caption, *map(markdown_table, tables), _notes(results)])


def readme_markdown(caption: str, results: Results) -> str:
    """Return the shorter table of the README. The best figure of a row is bold, unless it is the only figure."""
    table = [["", *(CATALOG[name].title for name in README_SYSTEMS)]]
    for row, (title, pick_best) in README_ROWS.items():
        values = [median(results, name, row) for name in README_SYSTEMS]
        measured = [value for value in values if value is not None]
        cells = [_cell(value) for value in values]
        if len(measured) > 1:
            best = _cell(pick_best(measured))
            cells = [f"**{cell}**" if cell == best else cell for cell in cells]
        table.append([title, *cells])
    return f"{markdown_table(table)}\n\nMeasured on {caption}"


def _cell(value: float | None) -> str:
    return SKIPPED if value is None else show(value)


def _medians(results: Results, rows: dict[str, str]) -> Table:
    table = [["what", *(CATALOG[name].title for name in results)]]
    for row, title in rows.items():
        cells = [_cell(median(results, name, row)) for name in results]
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
        met = is_met(results, target)
        outcome = "not measured" if met is None else verdict(met)
        own = median(results, target.subject, target.row)
        what = rows[target.row]
        if target.subject != "tiflow":
            what += f", {CATALOG[target.subject].title}"
        table.append([what, target.kind, text, _cell(bound_of(results, target)), _cell(own), outcome])
    return table


def _notes(results: Results) -> str:
    lines = []
    for name, trials in results.items():
        version = next((trial["version"] for trial in trials if "version" in trial), "not started")
        rounds = len({trial["round"] for trial in trials})
        line = f"- {CATALOG[name].title} ({version}), rounds: {rounds}"
        executors = {trial["executors"] for trial in trials if "executors" in trial}
        if executors:
            line += f", executors: {' or '.join(sorted(executors))}"
        lines.append(line)
        for trial in trials:
            if "error" in trial:
                error = " ".join(trial["error"].split())
                lines.append(f"  - **Round {trial['round']} failed**: {error[:200]}")
    return "\n".join(lines)
