"""Finds the jobs in the state by their functions, types, schedules and labels; see also `tiflow.meta.job_terms`."""

from collections import Counter
from collections.abc import Collection, Iterable
from typing import TypeVar

from tiflow.master.translation import payloads
from tiflow.master.views.jobs import job_function, job_type
from tiflow.meta import job_terms
from tiflow.sched.state.calls import Call, Kind
from tiflow.sched.state.loads import add_to
from tiflow.sched.state.sorted_set import SortedSet, Value
from tiflow.sched.state.state import State
from tiflow.spec.model import Python, TaskSpec
from tiflow.views.job_filter import JobFilter

#: Properties share this many sets for each state. A label that differs in every job would need too much memory for
#: sets of its own.
BUCKETS = 16_384

Key = TypeVar("Key")
Change = tuple[Call, str, int]  #: a job, its state, and 1 if it is added or -1 if it is removed
_Origin = tuple[str, Kind, bool]  #: the template of a job, its kind, and whether it is a follow-up


class JobProperties:
    """Indexes jobs by function, type, schedule and label. A search must check each job, as a set may have others."""

    def __init__(self) -> None:
        self._uids: dict[tuple[int, str], SortedSet[int]] = {}  #: by bucket and state. No set is empty.
        #: The buckets of the type and the function. They are kept, because a job's template may be gone before the
        #: job is removed here.
        self._buckets: dict[_Origin, set[int]] = {}
        self._users = Counter[_Origin]()

    def update(self, state: State, changes: Iterable[Change]) -> None:
        """Add and remove jobs. This takes many changes at once, because a call for each job would be noticeable."""
        of_sets = []
        for job, name, sign in changes:
            request = job.request
            origin = request.function, job.kind, request.cause is not None
            buckets = self._buckets.get(origin)
            if buckets is None:
                buckets = self._buckets[origin] = _buckets_of(_code_properties(state, job))
            add_to(self._users, origin, sign)
            if origin not in self._users:
                del self._buckets[origin]

            labels = () if request.overrides is None else request.overrides.values.labels
            if labels or "Z" in request.id:  # the id of a run ends with a time
                buckets = buckets | _buckets_of(_own_properties(job, labels))
            for bucket in buckets:
                of_sets.append(((bucket, name), job.uid, sign))  # noqa: PERF401  a comprehension is a call
        update_sets(self._uids, of_sets)

    def choices(self, state: State, wanted: JobFilter, states: Collection[str]) -> list[list[SortedSet[int]]]:
        """Return the ways to look up a filter in this index, so that the caller can choose the cheapest. Each way is
        a list of uid sets that together contain all matching jobs, perhaps with duplicates."""
        choices = job_terms.wanted_properties(wanted)
        if wanted.label:
            # Jobs also have the labels that their function declares. Those change with a deploy, and have no sets.
            declared = _functions_with_labels(state, wanted.labels().items())
            for properties in choices:
                properties += declared.get(properties[0], ())
        found = []
        for properties in choices:
            keys = [(bucket, name) for bucket in _buckets_of(properties) for name in states]
            found.append([self._uids[key] for key in keys if key in self._uids])
        return found


def update_sets(sets: dict[Key, SortedSet[Value]], changes: Iterable[tuple[Key, Value, int]]) -> None:
    """Apply changes, each of which has the key of a set, a uid, and a sign. An empty set is deleted."""
    for key, uid, sign in changes:
        uids = sets.get(key)
        if uids is None:
            uids = sets[key] = SortedSet()
        uids.update(uid, sign)
        if not uids.size:
            del sets[key]


def _buckets_of(properties: Collection[int]) -> set[int]:
    return {number % BUCKETS for number in properties}


def _code_properties(state: State, job: Call) -> list[int]:
    function = job.request.function
    task = TaskSpec(Python(function))  # the name of a deployed function says enough, whichever version the job gets
    if not payloads.is_deployed(function):
        task = payloads.task_spec_of(state, job)
    return job_terms.code_properties(job_type(job, task), job_function(job, task, {}))


def _own_properties(job: Call, labels: Collection[tuple[str, str]]) -> list[int]:
    properties = job_terms.own_properties(job.request.id, labels)
    if job.kind is Kind.SUBMISSIONS:  # see `job_function`
        properties.append(job_terms.function_property(dict(labels).get("function", "")))
    return properties


def _functions_with_labels(state: State, labels: Collection[tuple[str, str]]) -> dict[int, set[int]]:
    """Map the index key of each label to the index keys of the deployed functions that declare it, so that a search
    by label also finds the jobs of these functions."""
    found: dict[int, set[int]] = {}
    for release in state.releases.values():
        for function in release.functions:
            for label in state.templates[function, release.version].options.labels:
                if label in labels:
                    found.setdefault(job_terms.label_property(*label), set()).add(
                        job_terms.function_property(function)
                    )
    return found
