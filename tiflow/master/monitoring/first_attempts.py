"""Counts the first attempts of deployed functions, and their failures, for each version. See decisions/guard.md.

A statistical test needs independent samples. So the calls of a function within one job count once, by the first that
ends, and so do a batch and a burst of starts. Only an exception, a crash or a timeout is a failure, and so is a call
that has ended because none of its attempts could start.
"""

from collections import Counter

from tiflow.master.monitoring.function_stats import FunctionStats
from tiflow.master.translation import payloads
from tiflow.master.views.apps.functions import function_of, function_of_step
from tiflow.sched.actions.workflows.steps import new_step
from tiflow.sched.state.calls import Call, Code, Event, Kind
from tiflow.sched.state.parts import Step
from tiflow.sched.state.state import State
from tiflow.sched.state.table import Change
from tiflow.spec.deployed.celery_messages import retries_of_job
from tiflow.spec.steps import START

STARTER_MS = 2_000
JOBS_KEPT = 20_000  #: a job that was forgotten counts once more
_FAILURES = frozenset({Code.RAISED, Code.CRASHED, Code.TIMED_OUT})
_NO_FAILURES = frozenset({Code.SUCCEEDED, Code.SNOOZED})


class FirstAttemptCounter:
    def __init__(self, stats: FunctionStats) -> None:
        self._stats = stats
        #: By job and function, the uid of the call that counts. By starter or executor and function, when a call has
        #: last counted. By job and "", the workflow that has started it.
        self._recent: dict[tuple[int | str, str], int] = {}

    def count(self, state: State, changes: dict[str, list[Change]]) -> None:
        """Count the events of one log entry. See `WorkMetrics.count` for how they are recognized."""
        wall_ms = state.clock.wall_ms
        for _, old, step in changes.get("steps", ()):
            if step is None or step.ended_at_ms != wall_ms or (old and old.outcome) or step.uid not in state.calls:
                continue
            if step.spec.kind == START:
                self._remember((step.call, ""), _outermost(state, state.calls[step.uid]).uid)
            elif len(step.attempts) == 1 or _has_never_started(step):
                self._count_call(state, state.calls[step.uid], function_of_step(state, step), step)
        for _, old, call in changes.get("calls", ()):
            if call is None or (old is not None and old.attempts is call.attempts and old.phase is call.phase):
                continue
            if call.kind is Kind.WORKFLOW:
                self._count_workflow(state, old, call)
            elif (
                len(call.attempts) == 1 and call.attempts[0].ended_at_ms == wall_ms and not (old and old.attempts)
            ) or (_has_never_started(call) and not (old and old.outcome)):
                self._count_call(state, call, function_of(state, call), call)
        for uid, old, new in changes.get("maps", ()):  # the rows of ended items are gone
            if old and new and not (old.succeeded or old.failed) and (new.succeeded or new.failed):
                job = state.calls[uid]
                if "/" in job.request.function and self._is_first(state, job, job.request.function, new.version):
                    self._stats.add_first_attempt(job.request.function, new.version, wall_ms, 1, not new.succeeded)

    def _count_call(self, state: State, call: Call, function: str, tried: Call | Step) -> None:
        """`call` is `tried` itself, or the workflow of that step."""
        attempt, wall_ms, request = tried.attempts[0], state.clock.wall_ms, call.request
        has_failed = attempt.code in _FAILURES or _has_never_started(tried)
        version = attempt.version or _version_of(state, call)
        if not (function and version and (has_failed or attempt.code in _NO_FAILURES)):
            return
        if request.by.startswith("job/") and retries_of_job(request.id):
            return
        is_part = call.owner or call.kind is Kind.WORKFLOW or request.is_replayed or request.by.startswith("job/")
        if is_part and not self._is_first(state, call, function, version):
            return
        if _is_batched(state, function):
            if attempt.granted_at_ms < self._recent.get((attempt.executor, function), 0):
                return  # it may belong to the batch that has counted
            self._remember((attempt.executor, function), wall_ms)
        self._stats.add_first_attempt(function, version, wall_ms, 1, has_failed)

    def _count_workflow(self, state: State, old: Call | None, run: Call) -> None:
        """A run counts from its start, because it may fail at once, but take days to succeed."""
        function, wall_ms = run.request.function, state.clock.wall_ms
        has_begun = run.started_at_ms == wall_ms and not (old and old.started_at_ms)
        has_failed = run.ended_at_ms == wall_ms and run.outcome is not None and run.outcome.code in _FAILURES
        if not (run.version and (has_begun or has_failed)):
            return
        is_original = not any(note.event in (Event.RETRIED, Event.UPGRADED) for note in run.notes)
        if is_original and self._is_first(state, run, function, run.version, may_repeat=True):
            self._stats.add_first_attempt(function, run.version, wall_ms, has_begun, has_failed)

    def _is_first(self, state: State, call: Call, function: str, version: str, *, may_repeat: bool = False) -> bool:
        """Whether a call counts. A job that goes on starting other jobs counts again after a while."""
        job, wall_ms = _outermost(state, call), state.clock.wall_ms
        name = f"{function} {version}"
        if (job.uid, name) in self._recent:
            return may_repeat and self._recent[job.uid, name] == call.uid
        starter = job.request.by if job.request.by.startswith("job/") else self._recent.get((job.uid, ""), 0)
        is_first = not starter or abs(wall_ms - self._recent.get((str(starter), name), 0)) >= STARTER_MS
        if starter and is_first:
            self._remember((str(starter), name), wall_ms)
        self._remember((job.uid, name), call.uid if is_first else 0)
        return is_first

    def _remember(self, key: tuple[int | str, str], value: int) -> None:
        if len(self._recent) >= JOBS_KEPT:
            self._recent = dict(list(self._recent.items())[JOBS_KEPT // 2 :])
        self._recent[key] = value


def running_first_attempts(state: State, version: str) -> Counter[str]:
    """Count the jobs that run a first attempt of each function now. Failures tend to end sooner than successes."""
    found: set[tuple[str, int | str]] = set()
    for uid in state.index.fences.values():
        call, function = state.calls[uid], ""
        if call.kind is not Kind.WORKFLOW and not call.attempts and not call.is_prefetched:
            function = function_of(state, call)
        elif call.kind is Kind.WORKFLOW and (local := state.workflows[uid].local_step) is not None:
            function = function_of_step(state, new_step(state, call, local.spec))
        if function and call.lease is not None and _version_of(state, call) == version:
            is_batched = _is_batched(state, function)
            found.add((function, call.lease.seat.executor if is_batched else _outermost(state, call).uid))
    return Counter(function for function, _ in found)


def _has_never_started(tried: Call | Step) -> bool:
    """One such attempt may be the fault of its executor, but not all of them, as when the packages conflict."""
    if tried.outcome is None or tried.outcome.code is not Code.NOT_STARTED:
        return False
    return {attempt.code for attempt in tried.attempts} == {Code.NOT_STARTED}


def _is_batched(state: State, function: str) -> bool:
    template = state.index.current.get(function)
    return (
        template is not None and template.options.calls_per_worker > 1 and payloads.function_of(template).is_batched
    )


def _version_of(state: State, call: Call) -> str:
    return call.version or state.calls.get(call.owner, call).version


def _outermost(state: State, call: Call) -> Call:
    while call.owner in state.calls:
        call = state.calls[call.owner]
    return call
