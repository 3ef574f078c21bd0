"""Samples attempts of tasks, and records the times of their steps as the leader sees them."""

import asyncio
import math
import random
import time
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import NoReturn

from tiflow.daemon.pacing import in_slices
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.sched.apply.machine import Machine
from tiflow.sched.state.model import Placement
from tiflow.spec.model import ERROR_CHARS_MAX

PER_SECOND_MAX = 100
OPEN_MAX = 2_000  #: traces of attempts that have not ended
SUBMISSIONS_MAX = 10_000  #: older jobs have no spans `submit` and `commit`
SWEEP_S = 1.0


@dataclass
class Trace:
    """An attempt of a task."""

    placement: Placement
    index: int
    executor: str
    steps: list[tuple[str, float]]  #: name and start in ms; each step lasts until the next one
    ended_at_ms: float = 0
    outcome: str = "unknown"
    error: str = ""
    id: int = field(default_factory=lambda: random.randrange(1, 1 << 128))
    #: the span id that the task's spans use as their parent
    run_id: int = field(default_factory=lambda: random.randrange(1, 1 << 64))


class Traces:
    """The traces of one term. `export` gets each one when it ends, and must not block."""

    def __init__(
        self, share: float, machine: Machine, wall_ms: Callable[[], int], export: Callable[[Trace], None]
    ) -> None:
        self._share = share
        self._machine = machine
        self._wall_ms = wall_ms
        self._export = export
        self._open: dict[int, dict[int, Trace]] = {}  #: by placement and index
        self._count = 0  #: of open traces
        self._began_s = deque([-math.inf] * PER_SECOND_MAX, PER_SECOND_MAX)
        self._submissions: OrderedDict[int, tuple[int, int]] = OrderedDict()  #: job uid → received, committed

    def submitted(self, uid: int, received_at_ms: int) -> None:
        self._submissions.setdefault(uid, (received_at_ms, self._wall_ms()))
        if len(self._submissions) > SUBMISSIONS_MAX:
            self._submissions.popitem(last=False)

    def assign(self, placement: Placement) -> dict[int, str]:
        """Sample the tasks of a placement that is being sent. Return their W3C trace contexts by index."""
        if placement.id not in self._open:
            index, now_s = placement.start + self._gap(), time.monotonic()
            while index < placement.stop and self._began_s[0] <= now_s - 1 and self._count < OPEN_MAX:
                if placement.has(index):
                    self._began_s.append(now_s)
                    self._begin(placement, index)
                index += 1 + self._gap()
        traces = self._open.get(placement.id, {})
        return {index: f"00-{trace.id:032x}-{trace.run_id:016x}-01" for index, trace in traces.items()}

    def _gap(self) -> int:
        """Return how many tasks to skip before the next sample, so that unsampled tasks cost nothing."""
        if self._share == 1:
            return 0
        return int(min(random.expovariate(-math.log1p(-self._share)), 2**32))

    def _begin(self, placement: Placement, index: int) -> None:
        state = self._machine.state
        job = state.jobs[placement.job_id]
        steps: list[tuple[str, float]] = [("place", placement.placed_at_ms), ("start", self._wall_ms())]
        # retries and the calls of pools have not been waiting since the submission
        if placement.attempt == 1 and not job.spec.open:
            steps.insert(0, ("wait", job.submitted_at_ms))
        trace = Trace(placement, index, state.executors[placement.executor].name, steps)
        self._open.setdefault(placement.id, {})[index] = trace
        self._count += 1

    def reported(self, executor_uid: str, events: Iterable[pb.TaskEvent]) -> list[Trace]:
        """Return the traces that these events end. Pass them to `end` after the commit."""
        ended = []
        for event in events:
            if event.kind == "started":
                continue
            traces = self._open.get(event.placement)
            if not traces:
                continue
            now_ms = self._wall_ms()
            indexes = range(event.start, event.stop)
            for index in list(indexes if len(indexes) < len(traces) else traces):
                if index in indexes and index in traces and traces[index].placement.executor == executor_uid:
                    trace = traces.pop(index)
                    trace.outcome, trace.error = event.kind[:ERROR_CHARS_MAX], event.error[:ERROR_CHARS_MAX]
                    trace.steps += [("run", now_ms - event.run_us / 1_000 / len(indexes)), ("finish", now_ms)]
                    ended.append(trace)
        self._count -= len(ended)
        return ended

    def end(self, traces: Iterable[Trace]) -> None:
        for trace in traces:
            first, at_ms = trace.steps[0]
            if first == "wait" and (times := self._submissions.get(trace.placement.uid)):
                trace.steps[:1] = [("submit", times[0]), ("commit", at_ms), ("wait", times[1])]
            trace.ended_at_ms = self._wall_ms()
            self._export(trace)

    async def run(self) -> NoReturn:
        """End the traces of lost attempts. When canceled, end all remaining traces."""
        try:
            while True:
                await asyncio.sleep(SWEEP_S)
                async for placement in in_slices(list(self._open)):
                    if placement not in self._machine.state.placements:
                        self._abandon(placement, "lost", "the executor was lost")
        finally:
            for placement in list(self._open):
                self._abandon(placement, "unknown", "")

    def _abandon(self, placement: int, outcome: str, error: str) -> None:
        traces = self._open.pop(placement).values()
        self._count -= len(traces)
        for trace in traces:
            trace.outcome, trace.error = outcome, error
            trace.steps.append(("run", trace.steps[-1][1]))  # spans of the task need their parent
        self.end(traces)
