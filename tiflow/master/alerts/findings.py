"""Turns the status of a cluster into the findings that may be announced."""

from collections.abc import Iterator
from typing import TypeAlias

from msgspec import Struct
from msgspec.structs import replace

from tiflow.base.durations import OFFSET_MS_MAX
from tiflow.daemon.pacing import in_slices
from tiflow.master.context import Context
from tiflow.master.views.problems import subject_of
from tiflow.sched.state.access import Told
from tiflow.spec.model import DEFAULT_PROJECT
from tiflow.spec.names import project_in
from tiflow.views.alerts import CRITICAL, INFO, alert_of, alerts_of
from tiflow.views.overview import Alert, ClusterOverview, Problem

Key: TypeAlias = tuple[str, str]  #: the kind and the subject of a problem

SUMMARY_CHARS_MAX = 200
_EVENTS = ("failed", "failing", "retrying", "undelivered")


class Finding(Struct, frozen=True):
    """Something that needs attention."""

    key: Key  #: stays the same for as long as it is the same problem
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

    @property
    def is_infrastructure(self) -> bool:
        return self.problem is None or self.problem.kind not in ("job", "schedule")

    def as_told(self) -> Told:
        summary = self.alert.text.partition("; ")[0]  # the remedy is of no use once the problem has ended
        if self.is_event:
            summary = ""
        elif self.problem is not None:  # the reason may quote the values of a job
            summary = alert_of(replace(self.problem, reason="")).text.removesuffix(": ")
        return Told(self.key, summary[:SUMMARY_CHARS_MAX], self.growth, self.is_critical, self.is_infrastructure)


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


def owner_of(key: Key) -> str:
    """Return what a problem belongs to, such as "executor e1" for its disk. Without a subject, this is the kind."""
    kind, subject = key
    return subject.rpartition(" of ")[2] or kind


def blind_spots(context: Context, status: ClusterOverview) -> Iterator[str]:
    """Yield the subjects and the owners whose problems may go on although the status does not list them."""
    state, leader = context.state, context.leader
    yield from (f"master {one.address}" for one in status.masters if not one.reachable)
    yield from (f"{one.kind} {one.name}" for one in status.problems if one.state in ("gone", "lost"))
    for name, uid in state.index.executors.items():
        session = leader.sessions.get(uid)
        if session is None:
            yield f"executor {name}"
            continue
        if session.certificate_due_ms:  # the status lists only the ten worst certificates and clocks
            yield f"the certificate of executor {name}"
        if abs(session.clock_offset_ms) > OFFSET_MS_MAX:
            yield f"the clock of executor {name}"
    for destination in state.destinations.values():
        if destination.key not in leader.delivery_errors:
            yield f"destination {destination.name}"
    if not leader.blobs.census.knows_copies:
        yield from (f"data {name}" for name in (DEFAULT_PROJECT, *state.projects))
    if status.metadata.state == "starting":
        yield "metadata"


def _of_cluster(alert: Alert) -> Finding:
    return Finding((alert.topic, alert.subject), alert)


def _of_problem(problem: Problem) -> Finding:
    kind, name, _ = subject_of(problem)
    key = problem.state, f"{kind} {name}"
    project, growth = "", problem.revision
    if problem.kind in ("job", "schedule"):
        project = project_in(problem.name)
    elif problem.kind in ("project", "data"):
        project = problem.name

    if problem.state == "retrying":
        growth = problem.at_ms or 0
    elif problem.state in ("waiting", "stopped"):  # in a queue that is stuck, each job would be a new problem
        cause = problem.explanation.cause if problem.explanation else ""
        key = problem.state, f"jobs {project}:{cause}"
    return Finding(key, alert_of(problem), project, problem, problem.state in _EVENTS, growth)
