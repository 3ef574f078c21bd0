"""Limits for random programs, and a record of their use that reads neither the buckets nor the indexes of limits."""

from collections import Counter, defaultdict
from collections.abc import Iterator
from random import Random
from typing import Any

from tests.sim.raft.ledger import Violation
from tiflow.sched.state.commit import State
from tiflow.sched.state.model import Placement
from tiflow.spec.limits import LimitSpec, LimitUse
from tiflow.spec.model import MASTER_GROUP

MAIL = {"name": "mail", "concurrency": 2, "rate": "2/s"}
PER_SIZE = {"name": "per-size", "concurrency": 1, "key": "size"}


def add_limits(rng: Random, program: list[Any], number: int) -> tuple[LimitUse, ...]:
    """Give the steps of a program limits, and return the limits of its workflow. Even and odd workflows need each
    other's limits for their steps, so they can deadlock."""
    other = {"name": f"workflow-{(number + 1) % 2}", "concurrency": 1}
    for operation in _calls(program):
        operation[1] = operation[1] | {"limit": rng.sample([MAIL, PER_SIZE, other], rng.randint(0, 2))}
    return (LimitUse(LimitSpec(f"workflow-{number % 2}", 1)),)


def _calls(block: list[Any]) -> Iterator[list[Any]]:
    if block and block[0] in ("call", "submit", "map"):
        yield block
    for part in block:
        if isinstance(part, list):
            yield from _calls(part)


class LimitRecord:
    def __init__(self) -> None:
        self.grants_ms = defaultdict[tuple[LimitSpec, str], list[int]](list)

    def check(self, state: State, new: tuple[Placement, ...], now_ms: int) -> None:
        """Raise Violation if new placements exceed a limit."""
        held = Counter[tuple[LimitSpec, str]]()
        workflows = set()
        for placement in state.placements.values():
            workflows.add(placement.uid)
            if placement.group != MASTER_GROUP:
                held.update(_needs(state, placement))
        for job in state.jobs.values():
            is_suspended = state.groups[job.uid, MASTER_GROUP].awaits and not job.ended_at_ms
            if is_suspended or job.uid in workflows:
                held.update((use.limit, "") for use in job.spec.groups[0].limits)
        for placement in new:
            for limit, key in _needs(state, placement):
                if held[limit, key] > limit.concurrency:
                    raise Violation(f"the concurrency of limit {limit.name} is exceeded")
                times_ms = self.grants_ms[limit, key]
                times_ms.append(now_ms)
                if (
                    limit.rate
                    and sum(now_ms - at_ms <= limit.rate.window_ms for at_ms in times_ms) > limit.rate.count
                ):
                    raise Violation(f"the rate of limit {limit.name} is exceeded")


def _needs(state: State, placement: Placement) -> Iterator[tuple[LimitSpec, str]]:
    for index in filter(placement.has, range(placement.start, placement.stop)):
        for use in state.placed_spec(placement).limits:
            yield use.limit, use.key_of(index)
