"""Run times of tasks, as executors have measured them. They determine the size of backlogs."""

from collections.abc import Iterable
from typing import TypeAlias

from tiflow.rpc import tiflow_pb2 as pb
from tiflow.sched.state.commit import State
from tiflow.spec.model import Command, GroupSpec, Millis, Python

TASK_US_WEIGHT = 0.3  #: weight of the newest batch in the moving average of task times
BACKLOG_US = 100_000  #: work in the backlog of each slot, so that no slot idles during a round trip, in microseconds

#: A group of one task ends with its first measurement. It gets SMALL_BACKLOG if the last STREAK_MIN such groups with
#: the same function or program took less than SHORT_US each, the last of them at most STREAK_MS ago.
#: It gets TINY_BACKLOG if they took less than TINY_US on average.
SMALL_BACKLOG, TINY_BACKLOG = 4, 16
STREAK_MIN = 8
SHORT_US = BACKLOG_US // SMALL_BACKLOG
TINY_US = BACKLOG_US // TINY_BACKLOG // 2
STREAK_MS = 1_000
STREAKS_MAX = 1_000  #: functions and programs to remember

_Key: TypeAlias = tuple[int, str | tuple[bytes, ...]]  #: job uid, group or pickled functions


def is_small(spec: GroupSpec) -> bool:
    """Whether a group's run time is estimated from the run times of other jobs."""
    return spec.count == 1 and type(spec.work) in (Python, Command) and not spec.is_attached


class TaskTimes:
    """Average run times of tasks. A group without an estimate gets no backlog."""

    def __init__(self) -> None:
        self._mean_us: dict[_Key, float] = {}  #: ordered by the time of the last measurement
        #: by `_code`: the number of short runs in a row, their average time, and the log time of the last run
        self._streaks: dict[int, tuple[int, float, Millis]] = {}

    def record(self, state: State, events: Iterable[pb.TaskEvent]) -> None:
        """Learn from events that are not applied yet."""
        for event in events:
            placement = state.placements.get(event.placement)
            if placement is None:
                continue
            spec = state.spec_of(state.groups[placement.uid, placement.group])
            if is_small(spec):
                self._record_small(spec, event, state.now_ms)
            elif event.kind == "released":  # perhaps because the backlog was too large
                self._mean_us.pop(_key(placement.uid, spec), None)
            elif event.run_us and event.stop > event.start:
                key, each = _key(placement.uid, spec), event.run_us / (event.stop - event.start)
                old = self._mean_us.pop(key, each)
                # adapt at once to slow batches: large backlogs withhold tasks from idle executors
                self._mean_us[key] = max(each, old + (each - old) * TASK_US_WEIGHT)

    def _record_small(self, spec: GroupSpec, event: pb.TaskEvent, now_ms: Millis) -> None:
        code = _code(spec)
        runs, mean_us, _ = self._streaks.pop(code, (0, event.run_us, 0))
        if event.kind == "succeeded" and event.run_us < SHORT_US:
            self._streaks[code] = runs + 1, mean_us + (event.run_us - mean_us) * TASK_US_WEIGHT, now_ms
            if len(self._streaks) > STREAKS_MAX:
                del self._streaks[next(iter(self._streaks))]

    def backlog(self, state: State, uid: int, group: str) -> int:
        """Return how many tasks of the group each slot may hold in addition to the running one."""
        found = state.groups.get((uid, group))
        if found is None:
            return 0
        spec = state.spec_of(found)
        if spec.calls_per_worker > 1:
            return 0
        if is_small(spec):
            # placing the job in a backlog would cancel its queue deadline
            if state.jobs[state.job_ids[uid]].queue_deadline_at_ms:
                return 0
            runs, mean_us, at_ms = self._streaks.get(_code(spec), (0, 0, 0))
            # an executor returns only a first attempt if the estimate was wrong; see `Assignment.tentative`
            is_first = found.attempts <= found.running and not any(row.started for row in state.placements_of(uid))
            if runs < STREAK_MIN or state.now_ms - at_ms > STREAK_MS or not is_first:
                return 0
            return TINY_BACKLOG if mean_us < TINY_US else SMALL_BACKLOG
        return self.measured_backlog(state, uid, spec)

    def measured_backlog(self, state: State, uid: int, spec: GroupSpec) -> int:
        """Return the backlog that the run times within a job allow. The group need not be in the state yet."""
        mean_us = self._mean_us.get(_key(uid, spec))
        if mean_us is None:
            return 0
        tasks = min(state.bounds.backlog_per_slot_max, int(BACKLOG_US / max(mean_us, 1.0)))
        # round down to a power of two, so that groups of similar speed share their candidates in a plan
        return 1 << tasks.bit_length() - 1 if tasks else 0

    def prune(self, state: State) -> None:
        """Drop the times of deleted groups once there are too many."""
        if len(self._mean_us) > 2 * len(state.groups) + 100:
            living = [key for key in self._mean_us if key[0] in state.job_ids]
            self._mean_us = {key: self._mean_us[key] for key in living[-len(state.groups) - 50 :]}


def _key(uid: int, spec: GroupSpec) -> _Key:
    if isinstance(spec.work, Python) and spec.work.attached:
        return uid, spec.work.functions or spec.work.function
    return uid, spec.name


def _code(spec: GroupSpec) -> int:
    """Return a hash of the function or program, whose name may be long."""
    work = spec.work
    assert type(work) is Python or type(work) is Command
    return hash((work.function, work.path) if isinstance(work, Python) else work.argv[0])
