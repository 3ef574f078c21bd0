"""The speed that we aim for with empty tasks, beside other systems in the same run. No I/O."""

from typing import NamedTuple

from bench.peers.catalog import CATALOG
from bench.peers.report import COMPARED, Summary, Table, show, values_of


class Target(NamedTuple):
    key: str  #: of a row of the report
    peer: str
    ratio: float  #: tiflow's figure divided by the peer's: the minimum for a rate, and the maximum for a time


TARGETS = (
    Target("call_ms", "floor", 2),
    Target("call_ms", "dramatiq", 1),
    Target("threads_per_s", "celery", 1.5),
    Target("loop_per_s", "ray", 2),
    Target("start_per_s", "celery", 1.25),
    Target("start_per_s", "restate", 1),
    Target("workflow_ms", "restate", 1),
    Target("workflows_per_s", "restate", 1),
    Target("workflows_per_s", "dbos", 1),
    Target("call_ms", "celery", 1),
    Target("call_ms", "ray", 1),
    Target("threads_per_s", "dramatiq", 1),
    Target("threads_per_s", "ray", 1),
    Target("loop_per_s", "ray", 5),
    Target("map_per_s", "gearman", 1),
    Target("start_per_s", "dramatiq", 1),
    Target("workflow_ms", "dbos", 1),
    Target("workflows_per_s", "restate", 2),
    Target("command_cpu_ms", "hyperqueue", 2),
)


def verdict(is_met: bool) -> str:
    return "met" if is_met else "**missed**"


def table(summary: Summary) -> Table:
    """Return the targets for which both systems were measured."""
    rows = {row.key: row for row in COMPARED}
    lines = [["tiflow's figure", "divided by", "ratio", "goal", "verdict"]]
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
        lines.append([row.title, CATALOG[target.peer].title, ratio, f"{bound} {target.ratio}", outcome])
    return lines
