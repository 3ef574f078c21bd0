"""The speed that tiflow must have, and the speed that we aim for, beside other systems in the same run. No I/O."""

from typing import NamedTuple

from bench.peers.catalog import CATALOG
from bench.peers.report import COMPARED, Summary, Table, show, values_of

REQUIRED, GOAL = "required", "goal"


class Target(NamedTuple):
    kind: str
    key: str  #: of a row of the report
    peer: str
    ratio: float  #: tiflow's figure divided by the peer's: the minimum for a rate, and the maximum for a time


TARGETS = (
    Target(REQUIRED, "call_ms", "floor", 2),
    Target(REQUIRED, "call_ms", "dramatiq", 1),
    Target(REQUIRED, "threads_per_s", "celery", 1.5),
    Target(REQUIRED, "loop_per_s", "ray", 2),
    Target(REQUIRED, "start_per_s", "celery", 1.25),
    Target(REQUIRED, "start_per_s", "restate", 1),
    Target(REQUIRED, "workflow_ms", "restate", 1),
    Target(REQUIRED, "workflows_per_s", "restate", 1),
    Target(REQUIRED, "workflows_per_s", "dbos", 1),
    Target(GOAL, "call_ms", "celery", 1),
    Target(GOAL, "call_ms", "ray", 1),
    Target(GOAL, "threads_per_s", "dramatiq", 1),
    Target(GOAL, "threads_per_s", "ray", 1),
    Target(GOAL, "loop_per_s", "ray", 5),
    Target(GOAL, "map_per_s", "gearman", 1),
    Target(GOAL, "start_per_s", "dramatiq", 1),
    Target(GOAL, "workflow_ms", "dbos", 1),
    Target(GOAL, "workflows_per_s", "restate", 2),
    Target(GOAL, "command_cpu_ms", "hyperqueue", 2),
)


def verdict(is_met: bool) -> str:
    return "met" if is_met else "**missed**"


def table(summary: Summary) -> Table:
    """Return the targets for which both systems were measured."""
    rows = {row.key: row for row in COMPARED}
    lines = [["tiflow's figure", "divided by", "ratio", "targeted ratio", "importance", "verdict"]]
    for target in TARGETS:
        row = rows[target.key]
        values = values_of(summary, row)
        if "tiflow" not in values or target.peer not in values:
            continue
        own, other = values["tiflow"], values[target.peer]
        bound = "at least" if row.better == "higher" else "at most"
        if isinstance(own, str) or isinstance(other, str):
            ratio, outcome = "", "**unknown**"
        elif row.better == "higher":
            ratio, outcome = show(own / other), verdict(own / other >= target.ratio)
        else:
            ratio, outcome = show(own / other), verdict(own / other <= target.ratio)
        lines.append([row.title, CATALOG[target.peer].title, ratio, f"{bound} {target.ratio}", target.kind, outcome])
    return lines
