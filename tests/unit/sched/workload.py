"""`Replay` runs jobs in simulated time, with the real state machine and the steps of the leader's `Placer`."""

from collections.abc import Callable, Iterable
from heapq import heappop, heappush
from typing import Any

from msgspec import Struct

from tests.support.entries import encode_entry
from tiflow.sched.apply.admission import admit
from tiflow.sched.apply.machine import Machine
from tiflow.sched.plan.budget import ScanBudget
from tiflow.sched.plan.planner import backfill, plan
from tiflow.sched.plan.reserver import Reserver
from tiflow.sched.state.commands import (
    AnyCommand,
    Entry,
    PlaceTasks,
    PreemptTasks,
    RegisterExecutor,
    SubmitJob,
    TaskEvent,
    TaskEvents,
)
from tiflow.sched.state.room import room_max
from tiflow.spec.limits import LimitUse
from tiflow.spec.model import GroupSpec, JobSpec, Python, RetryPolicy

EPOCH_MS = 1_000_000  #: the log time at which a replay begins
GRACE_MS = 1_000  #: preempted tasks use all of it


class Arrival(Struct, frozen=True, eq=False):
    """A job with one group."""

    at_ms: int
    durations_ms: tuple[int, ...]  #: of each task
    priority: int = 50
    cores: int = 1  #: per task; 0: it needs only a slot
    gang: bool = False
    preemptible: bool = False
    timeout_ms: int = 0
    limits: tuple[LimitUse, ...] = ()
    calls_per_worker: int = 1
    project: str = "default"
    label: str = ""
    gpu: int = 0  #: thousandths per task


class Run(Struct, eq=False):
    """An attempt of a task."""

    job: Arrival
    index: int
    executor: str
    start_ms: int
    end_ms: int
    was_preempted: bool = False


def _amounts(cores: int, gpu: int) -> dict[str, int]:
    return {name: amount for name, amount in (("cpu", 1_000 * cores), ("gpu", gpu)) if amount}


class Replay:
    """A cluster whose executors have these numbers of cores, and as many slots. Without `reserves`, the planner gets
    no reservations and nothing is preempted."""

    def __init__(self, cores: Iterable[int], *, reserves: bool = True, gpus: int = 0) -> None:
        self.machine = Machine()
        self.reserver = Reserver()
        self.now_ms = 0
        self.runs: list[Run] = []
        self._reserves = reserves
        self._scans = ScanBudget()
        self._jobs: dict[int, Arrival] = {}  #: by uid
        self._running: dict[tuple[int, int], Run] = {}  #: by placement id and index
        self._ends: list[tuple[int, int, int]] = []  #: a heap of times, placement ids and indexes
        for number, count in enumerate(cores):
            name = f"e{number}"
            self.apply(RegisterExecutor(name, "b", name, "h:1", count, capacity=_amounts(count, 1_000 * gpus)))
        state = self.machine.state
        self.targets = {uid: room_max(state, executor) for uid, executor in state.executors.items()}

    def run(
        self, jobs: Iterable[Arrival], until_ms: int = 1 << 60, until: Callable[[Run], bool] = lambda run: False
    ) -> list[Run]:
        """Submit the jobs at their times, and return all attempts. Stop when nothing happens any more, at `until_ms`,
        or when an attempt has started that passes the test `until`."""
        coming = sorted(jobs, key=lambda job: job.at_ms)[::-1]
        while True:
            times_ms = [job.at_ms for job in coming[-1:]] + [end[0] for end in self._ends[:1]]
            if self.reserver.next_ms is not None:
                times_ms.append(self.reserver.next_ms - EPOCH_MS)
            if not times_ms or min(times_ms) > until_ms:
                return self.runs
            self.now_ms = min(times_ms)
            while coming and coming[-1].at_ms <= self.now_ms:
                self._submit(coming.pop())
            while self._ends and self._ends[0][0] <= self.now_ms:
                self._end(*heappop(self._ends)[1:])
            known = len(self.runs)
            while self._place():
                pass
            if any(map(until, self.runs[known:])):
                return self.runs

    def apply(self, command: AnyCommand) -> Any:
        at_ms = EPOCH_MS + self.now_ms
        (reply,) = self.machine.apply(encode_entry(Entry(at_ms, at_ms, (admit(self.machine.state, command),))))
        assert reply.error is None, reply.error
        return reply.value

    def _submit(self, job: Arrival) -> None:
        group = GroupSpec(
            "g",
            Python("module:function"),
            len(job.durations_ms),
            retry=RetryPolicy(1, 1.0, 1.0, 1.0),
            timeout_ms=job.timeout_ms,
            grace_ms=GRACE_MS,
            resources=_amounts(job.cores, job.gpu),
            limits=job.limits,
            calls_per_worker=job.calls_per_worker,
            gang=job.gang,
            preemptible=job.preemptible,
        )
        id = f"job-{len(self._jobs)}"
        spec = JobSpec(id, (group,), job.priority, project=job.project)
        self._jobs[self.apply(SubmitJob(spec, id, EPOCH_MS + self.now_ms)).uid] = job

    def _end(self, id: int, index: int) -> None:
        run = self._running.pop((id, index), None)
        if run is None:  # it was preempted before this time
            return
        placement = self.machine.state.placements[id]
        event = TaskEvent(id, index, index + 1, "canceled" if run.was_preempted else "succeeded")
        self.apply(TaskEvents(placement.executor, placement.incarnation, (event,)))

    def _place(self) -> bool:
        """Review and plan once. Return whether to do so again."""
        state, now_ms = self.machine.state, EPOCH_MS + self.now_ms
        self._scans.limits.update(state, now_ms)
        is_due = self._reserves and self.reserver.is_due(state, now_ms)
        if is_due and (command := self.reserver.review(state, now_ms, self.targets, self._scans.limits)):
            self._preempt(command)
            return True
        reservations = self.reserver.reservations
        places = plan(state, now_ms, self.targets, depth=lambda *_: 0, scans=self._scans, reservations=reservations)
        if reservations.fillers and not (places or self._scans.cut):
            places = backfill(state, now_ms, self.targets, reservations)
            self.reserver.lend(places)
        if not places:
            return self._scans.cut
        placed = self.apply(PlaceTasks(tuple(places)))
        assert len(placed) == len(places), "the state machine accepts all that is planned"
        for placement in placed:
            job = self._jobs[placement.uid]
            for index in range(placement.start, placement.stop):
                run = Run(job, index, placement.executor, self.now_ms, self.now_ms + job.durations_ms[index])
                self.runs.append(run)
                self._running[placement.id, index] = run
                heappush(self._ends, (run.end_ms, placement.id, index))
        return True

    def _preempt(self, command: PreemptTasks) -> None:
        self.apply(command)
        for preemption in command.preemptions:
            for index in preemption.tasks:
                run = self._running[preemption.placement, index]
                run.was_preempted = True
                run.end_ms = min(run.end_ms, self.now_ms + GRACE_MS)
                heappush(self._ends, (run.end_ms, preemption.placement, index))
