"""Turns the status of a cluster into the findings that may be announced."""

from collections.abc import Hashable

from msgspec import Struct
from msgspec.structs import replace

from tiflow.daemon.pacing import in_slices
from tiflow.master.views.problems import subject_of
from tiflow.spec.names import project_in
from tiflow.views.alerts import CRITICAL, INFO, alert_of, alerts_of
from tiflow.views.overview import Alert, ClusterOverview, Problem

_EVENTS = ("failed", "failing", "retrying", "undelivered")


class Finding(Struct, frozen=True):
    """Something that needs attention."""

    key: Hashable  #: stays the same for as long as it is the same problem
    alert: Alert
    project: str = ""  #: "" if it concerns the whole cluster
    problem: Problem | None = None
    #: Whether something has gone wrong, such as a job. Otherwise this is a condition, which may pass by itself.
    is_event: bool = False
    growth: int = 0  #: increases whenever the problem grows
    others: int = 0  #: the number of further jobs that wait for the same reason

    @property
    def is_critical(self) -> bool:
        return self.alert.level == CRITICAL


async def findings_of(status: ClusterOverview) -> list[Finding]:
    """Return a finding for each alert that needs attention. `status` must list all problems."""
    of_cluster = alerts_of(replace(status, problems=(), more=()))
    found = {one.key: one for one in map(_of_cluster, of_cluster)}
    async for problem in in_slices(status.problems):
        finding = _of_problem(problem)
        if first := found.get(finding.key):
            finding = replace(first, others=first.others + 1, growth=first.growth + 1)
        found[finding.key] = finding
    return [one for one in found.values() if one.alert.level != INFO]


def _of_cluster(alert: Alert) -> Finding:
    return Finding((alert.topic, alert.subject), alert)


def _of_problem(problem: Problem) -> Finding:
    key: Hashable = subject_of(problem)
    project, growth = "", problem.revision
    if problem.kind in ("job", "schedule"):
        project = project_in(problem.name)
    elif problem.kind in ("project", "data"):
        project = problem.name

    if problem.state == "retrying":
        growth = problem.at_ms or 0
    elif problem.state in ("waiting", "stopped"):  # in a queue that is stuck, each job would be a new problem
        key = problem.state, project, problem.explanation and problem.explanation.cause
    return Finding(key, alert_of(problem), project, problem, problem.state in _EVENTS, growth)
