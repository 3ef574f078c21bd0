"""`Site`: a cluster for the tests of the planner, which need many log entries."""

import gc
from collections import Counter
from typing import Any

from tests.unit.sched.support import Cluster, own
from tiflow.sched.actions import limits
from tiflow.sched.plan.explain import WaitAnalysis, explain
from tiflow.sched.plan.obstacles import Reason
from tiflow.sched.state.calls import Call, Code, Phase
from tiflow.sched.state.cluster import Project
from tiflow.spec.limits import LimitSpec, Rate


def cpu(cores: int) -> tuple[tuple[str, int], ...]:
    return (("cpu", cores * 1_000),)


def limit(name: str, concurrency: int = 0, *, per_second: int = 0, key: str = "") -> LimitSpec:
    return LimitSpec(f"default:{name}", concurrency, Rate(per_second, 1_000) if per_second else None, key)


def keys(**arguments: object) -> bytes:
    return limits.encode_keys({name: [str(value)] for name, value in arguments.items()})


class Site(Cluster):
    """A bug in an action or in the planner still fails the test, but the entries are not compared on a follower."""

    def _apply(self, entry: bytes) -> None:
        self.machine.apply(entry)

    def machine_with(self, name: str = "e0", cores: int = 4, slots: int = 8, **fields: Any) -> None:
        self.join(name, slots, capacity=dict(cpu(cores)), **fields)

    def project(self, name: str, **fields: Any) -> None:
        self.run(lambda state: state.projects.put(Project(name, **fields)))

    def call(self, function: str = "f", **options: Any) -> int:
        """Start a job with these options of its own."""
        return self.start(function, overrides=own(**options))

    def start_many(self, count: int, function: str = "f", **fields: Any) -> None:
        self.start_all([self.starting(function, **fields) for _ in range(count)])

    def start_all(self, starts: list[Any]) -> None:
        assert not any(reply.error for reply in self.commit(*starts))
        self.settle()

    def is_running(self, uid: int) -> bool:
        """Whether a call, or any item of a map, has a lease."""
        return self[uid].phase is Phase.RUNNING or uid in self.state.index.owned_running

    def executor_of(self, uid: int) -> str:
        return self[uid].lease.seat.executor

    def spread(self) -> dict[str, int]:
        return Counter(call.lease.seat.executor for call in self.running())

    def preempted(self) -> list[int]:
        return [call.uid for call in self.running() if call.lease.stop is Code.PREEMPTED]

    def finish(self, count: int, every_ms: int = 1, **fields: Any) -> list[Call]:
        """Let the oldest lease succeed, `count` times. Return the calls."""
        finished = []
        for _ in range(count):
            self.advance(every_ms)
            finished.append(self.running()[0])
            self.report(finished[-1], **fields)
        return finished

    def why(self, uid: int) -> WaitAnalysis:
        return explain(self.state, self.conditions, self[uid])

    def reasons(self, uid: int) -> set[Reason]:
        explanation = self.why(uid)
        if explanation.obstacle is not None:
            return {explanation.obstacle.reason}
        return {obstacle.reason for obstacle in explanation.executors}

    def planner_entries(self) -> int:
        """Return the number of entries in all containers that the planner has, apart from the state."""
        seen = {id(self.state), id(self.connected)}
        pending, entries = [self.leader.planner], 0
        while pending:
            value = pending.pop()
            if id(value) in seen or callable(value):
                continue
            seen.add(id(value))
            if isinstance(value, dict | list | set):
                entries += len(value)
            pending += vars(value).values() if hasattr(value, "__dict__") else gc.get_referents(value)
        return entries
