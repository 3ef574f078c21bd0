"""The metrics by function, with a limited number of series. See decisions/monitoring.md.

Only the functions of apps get a label. The calls of scripts and commands, and of the functions for which no label is
free, count as the function "other" of their project.

Prometheus' `increase()` misses the first value of a new series. So the first scrape of a label shows its counters at
0, and the next scrape shows everything that was counted.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping
from itertools import islice
from typing import Final

from tiflow.daemon.metrics import MetricsPage
from tiflow.master.monitoring.projects import IDLE_MS, OTHER, CallCounts, ProjectMetrics
from tiflow.master.monitoring.waiting import Backlog
from tiflow.sched.state.state import State
from tiflow.spec.model import Millis
from tiflow.spec.names import bare, project_in

FUNCTIONS_MAX: Final = 200  #: functions with a label
CANDIDATES_MAX: Final = 1_000  #: functions that can wait for a label until the next scrape
_NEVER: Final = -IDLE_MS - 1  #: a log time at which a function counts as idle from the start
_ZEROS: Final = CallCounts()


class FunctionMetrics:
    def __init__(self, projects: ProjectMetrics) -> None:
        self._projects = projects
        self._labeled: dict[str, CallCounts] = {}  #: by the key of the function
        #: The functions that have found no free label since the last scrape. Their counts move along if they get one.
        self._candidates: dict[str, CallCounts] = {}
        self._shown: set[str] = set()  #: the labels that the last scrape has shown

    def of(self, project: str, function: str, now_ms: Millis) -> CallCounts:
        """Return the counters for the calls of a function. `function` may be the name of any template, or ""."""
        other = self._projects.of(project, now_ms).calls
        if "/" not in function:
            return other
        counts = self._labeled.get(function) or self._candidates.get(function)
        if counts is None:
            if len(self._labeled) < FUNCTIONS_MAX:
                counts = self._labeled[function] = CallCounts()
            elif len(self._candidates) < CANDIDATES_MAX:
                counts = self._candidates[function] = CallCounts()
            else:
                return other
        counts.active_at_ms = now_ms
        return counts

    def write_counters(self, page: MetricsPage, state: State) -> None:
        self._label_deployed(state)
        series = {(OTHER, project): counts for project, counts in self._projects.other_calls().items()}
        for function, counts in self._labeled.items():
            series[_labels_of(function)] = counts if function in self._shown else _ZEROS

        ended = {(*labels, end): count for labels, one in series.items() for end, count in one.ended.items()}
        page.counter("tiflow_tasks_ended_total", "Calls that have ended", ended, "function", "project", "outcome")
        retries = {labels: one.retries for labels, one in series.items()}
        page.counter("tiflow_task_retries_total", "Failures that led to a retry", retries, "function", "project")
        runs = {labels: one.run for labels, one in series.items()}
        page.histogram("tiflow_task_run_seconds", "Run time of attempts and workflows", runs, "function", "project")

        complete, self._shown = self._shown, set(self._labeled)
        self._pass_labels_on(state, complete)

    def write_waiting(self, page: MetricsPage, backlogs: Mapping[tuple[str, str], Backlog], now_ms: Millis) -> None:
        """Write the gauges for the number and the age of waiting calls. `backlogs` are by project and function."""
        series = {(OTHER, project): Backlog() for project in self._projects.other_calls()}
        series |= {_labels_of(function): Backlog() for function in self._shown}
        for (project, function), backlog in backlogs.items():
            if function:
                self.of(project, function, now_ms)  # a function whose calls only wait needs a label too
            labels = _labels_of(function)
            if function not in self._shown:
                labels = (OTHER, project) if (OTHER, project) in series else (OTHER, OTHER)
            series[labels].add(backlog.calls, backlog.oldest_ms)

        calls = {labels: one.calls for labels, one in series.items()}
        page.gauge("tiflow_tasks_waiting", "Calls that are ready, but have not begun", calls, "function", "project")
        ages = {labels: one.oldest_ms / 1_000 for labels, one in series.items()}
        page.gauge("tiflow_tasks_oldest_wait_seconds", "Longest wait of these calls", ages, "function", "project")

    def _label_deployed(self, state: State) -> None:
        """Give the free labels to functions that were not called yet, so that every Prometheus sees their zeros."""
        unlabeled = (function for function in _deployed(state) if function not in self._labeled)
        for function in list(islice(unlabeled, FUNCTIONS_MAX - len(self._labeled))):
            self._labeled[function] = CallCounts(_NEVER)

    def _pass_labels_on(self, state: State, complete: set[str]) -> None:
        """Give the metric labels of removed or idle functions to functions without a label. A function can lose its
        label only if it has no counts, or is in `complete` because this scrape has shown all its counts."""
        now_ms, labeled = state.clock.now_ms, self._labeled
        by_age = sorted(labeled, key=lambda function: labeled[function].active_at_ms, reverse=True)
        idle: list[str] = []
        busy: defaultdict[str, list[str]] = defaultdict(list)  #: by project
        for function in by_age:
            if labeled[function].active_at_ms >= now_ms - IDLE_MS:
                if function in complete:
                    busy[project_in(function)].append(function)
            elif function not in complete and labeled[function].active_at_ms != _NEVER:
                continue
            elif function in state.index.current:
                idle.append(function)
            else:
                self._drop([function])

        candidates, self._candidates = self._candidates, {}
        shares = Counter(project_in(function) for function in labeled.keys() - idle)
        for function, counts in candidates.items():
            project = project_in(function)
            if len(labeled) >= FUNCTIONS_MAX:
                self._drop([idle.pop()] if idle else _from_largest_share(busy, shares, project))
            if len(labeled) < FUNCTIONS_MAX:
                labeled[function] = counts
                shares[project] += 1
            else:
                self._projects.of(project, now_ms).calls.add(counts)

    def _drop(self, functions: Iterable[str]) -> None:
        for function in functions:
            del self._labeled[function]
            self._shown.remove(function)


def _from_largest_share(busy: Mapping[str, list[str]], shares: Counter[str], project: str) -> list[str]:
    """Free one of the limited metric labels for `project`. Return a function that must give up its label, from the
    project that has the most labels; [] if that project has no candidate or is not at least two labels ahead."""
    largest = max(shares, key=shares.__getitem__)
    if shares[largest] < shares[project] + 2 or not busy[largest]:
        return []
    shares[largest] -= 1
    return [busy[largest].pop()]


def _deployed(state: State) -> Iterator[str]:
    for app in state.apps.values():
        yield from state.releases[app.name, app.versions[0]].functions


def _labels_of(function: str) -> tuple[str, str]:
    return bare(function), project_in(function)
