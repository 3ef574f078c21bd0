"""The metrics by project, with a limited number of series.

Prometheus' `increase()` misses the first value of a new series. So a project gets its label only during a scrape,
which shows its counters at 0; until then it counts as "other". Counts never move between labels.
"""

from collections.abc import Mapping
from heapq import nlargest
from typing import Final

from tiflow.daemon.histogram import DURATION_S, Histogram
from tiflow.daemon.metrics import MetricsPage
from tiflow.sched.actions.quotas import data_quota, memory_quota
from tiflow.sched.state.calls import Phase
from tiflow.sched.state.cluster import Project
from tiflow.sched.state.state import State
from tiflow.spec.model import DEFAULT_PROJECT
from tiflow.views.records import ENDED

OTHER: Final = "other"
LABELS_MAX: Final = 50
IDLE_MS: Final = 3_600_000  #: after this time without jobs, another project may take the label
OUTCOMES: Final = ("succeeded", "failed", "canceled", "skipped")


class CallCounts:
    """The call metrics of one function, or of all functions of a project that have no metric label of their own."""

    def __init__(self, active_at_ms: int = 0) -> None:
        self.ended = dict.fromkeys(OUTCOMES, 0)
        self.retries = 0
        self.run = Histogram(DURATION_S)
        self.active_at_ms = active_at_ms  #: log time

    def add(self, other: "CallCounts") -> None:
        for outcome, count in other.ended.items():
            self.ended[outcome] += count
        self.retries += other.retries
        self.run.add(other.run)


class ProjectCounts:
    def __init__(self, active_at_ms: int = 0) -> None:
        self.calls = CallCounts()  #: see `functions`
        self.jobs = dict.fromkeys(sorted(ENDED), 0)
        self.wait = Histogram(DURATION_S)
        self.active_at_ms = active_at_ms  #: log time


class ProjectMetrics:
    def __init__(self) -> None:
        self._other = ProjectCounts()
        self._labeled = {DEFAULT_PROJECT: ProjectCounts()}
        self._unlabeled: dict[str, None] = {}  #: projects that were counted as "other" since the last scrape

    def of(self, project: str, now_ms: int) -> ProjectCounts:
        """Return the counters for the events of a project."""
        counts = self._labeled.get(project)
        if counts is None:
            if len(self._unlabeled) < LABELS_MAX:
                self._unlabeled[project] = None
            return self._other
        counts.active_at_ms = now_ms
        return counts

    def _assign_labels(self, state: State) -> None:
        labeled, before_ms = self._labeled, state.clock.now_ms - IDLE_MS
        active = {name: usage for name, usage in state.index.usage.items() if usage.jobs}
        idle = [name for name, one in labeled.items() if one.active_at_ms < before_ms and name not in active]
        sizes = dict.fromkeys(self._unlabeled, 0)
        self._unlabeled = {}
        if len(labeled) < LABELS_MAX and len(state.projects) < LABELS_MAX:  # all fit, so they need not be active
            sizes |= dict.fromkeys(state.projects, 0)
        sizes |= {name: usage.waiting + usage.slots for name, usage in active.items()}
        candidates = [name for name in sizes if name not in labeled and name != OTHER]
        for name in nlargest(LABELS_MAX - len(labeled) + len(idle), candidates, key=sizes.__getitem__):
            if len(labeled) >= LABELS_MAX:
                del labeled[idle.pop()]
            labeled[name] = ProjectCounts(state.clock.now_ms)

    def write_counters(self, page: MetricsPage, state: State) -> None:
        self._assign_labels(state)
        projects = (self._labeled | {OTHER: self._other}).items()
        jobs = {(end, name): count for name, one in projects for end, count in one.jobs.items()}
        page.counter("tiflow_jobs_ended_total", "Jobs that have ended", jobs, "state", "project")
        waits = {name: one.wait for name, one in projects}
        page.histogram("tiflow_task_wait_seconds", "Time from ready to placed", waits, "project")

    def other_calls(self) -> dict[str, CallCounts]:
        """Return the combined counters of the functions without a metric label, by the label of their project."""
        return {name: one.calls for name, one in (self._labeled | {OTHER: self._other}).items()}

    def write_gauges(self, page: MetricsPage, state: State) -> None:
        counts = state.index.project_counts.items()
        running = {project: count for (project, phase), count in counts if phase is Phase.RUNNING}
        page.gauge("tiflow_tasks_running", "Tasks that are placed or running", self._by_label(running), "project")

    def write_quotas(self, page: MetricsPage, state: State, needed_bytes: Mapping[str, int]) -> None:
        memory = self._by_label({name: usage.memory_bytes for name, usage in state.index.usage.items()})
        page.gauge("tiflow_memory_bytes", "Memory that a project's records use on the masters", memory, "project")
        quotas = {name: memory_quota(state, state.projects.get(name) or Project(name)) for name in self._labeled}
        page.gauge("tiflow_memory_quota_bytes", "Quota of memory", quotas, "project")

        sizes = self._by_label(needed_bytes)
        page.gauge("tiflow_data_bytes", "Data that jobs, schedules and clients need", sizes, "project")
        quotas = {name: data_quota(state, name) for name in self._labeled}
        page.gauge("tiflow_data_quota_bytes", "Quota of data", quotas, "project")

    def _by_label(self, by_project: Mapping[str, int]) -> dict[str, int]:
        values = {name: by_project.get(name, 0) for name in self._labeled}
        values[OTHER] = sum(by_project.values()) - sum(values.values())
        return values
