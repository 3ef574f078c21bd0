"""Chooses the worker processes of async calls (`GroupSpec.calls_per_worker`).

A call joins a process that has room, if there is one. Otherwise it needs a free slot like any other task, in which it
opens a new process. A process that is refilled by each plan would keep its slot forever. So a process that is older
than TURN_MS gets no calls while other work waits for its slot. The slot becomes free when the last call has ended.
"""

from collections.abc import Container, Iterable
from typing import NamedTuple

from msgspec import Struct

from tiflow.sched.plan.candidates import Demand
from tiflow.sched.state.model import Executor
from tiflow.sched.state.room import Room
from tiflow.sched.state.shared_workers import split_worker_name, worker_name
from tiflow.sched.state.tables import Tables
from tiflow.spec.model import Millis

TURN_MS = 5_000  #: how long a new process gets calls even if other work waits


class WorkerShare(NamedTuple):
    """Calls of a group that a plan gives to one process."""

    executor: Executor
    calls: int
    worker: str


class SlotRequest(NamedTuple):
    """Waiting work that lacks only a slot."""

    priority: int
    key: str  #: the sharing key; "" if each task needs its own slot
    executors: Container[str]  #: uids of the executors that suit it


class _Worker(Struct):
    name: str
    key: str
    executor: Executor
    calls: int
    is_old: bool  #: whether its turn is over


class PlannedWorkers:
    """The shared workers that can take calls, while a plan is made."""

    def __init__(self, state: Tables, rooms: Iterable[Room], now_ms: Millis) -> None:
        self._now_ms = now_ms
        self._next_placement = state.next_placement
        self._opened = 0
        self._by_key: dict[str, list[_Worker]] = {}
        if not state.workers:
            return
        for room in rooms:
            for name, worker in state.workers.get(room.executor.uid, {}).items():
                if worker.slots:
                    self._add(name, room.executor, worker.calls)
        for workers in self._by_key.values():
            workers.sort(key=_fullest_first)  # so that spare processes become empty

    def close(self, names: Container[str]) -> None:
        """Give no calls to these processes, so that their slots become free."""
        for workers in self._by_key.values():
            workers[:] = [worker for worker in workers if worker.name not in names]

    def slots(self, key: str) -> int:
        return len(self._by_key.get(key, ()))

    def room(self, key: str, size: int) -> int:
        """Return how many calls can join the processes with this key, each of which takes `size` calls."""
        return sum(size - worker.calls for worker in self._by_key.get(key, ()))

    def join(self, key: str, size: int, demand: Demand, calls: int) -> list[WorkerShare]:
        """Add up to `calls` calls to existing processes."""
        shares = []
        for worker in self._by_key.get(key, ()):
            share = min(calls, size - worker.calls, demand.allowed_on(worker.executor))
            if share > 0:
                worker.calls += share
                calls -= share
                shares.append(WorkerShare(worker.executor, share, worker.name))
        return shares

    def open(self, key: str, executor: Executor, calls: int) -> WorkerShare:
        """Add a process, for which the caller has allocated a slot."""
        self._opened += 1
        name = worker_name(key, self._now_ms, f"{self._next_placement:x}.{self._opened}")
        self._add(name, executor, calls)
        return WorkerShare(executor, calls, name)

    def end_turns(self, requests: Iterable[SlotRequest]) -> None:
        """Close the old processes whose slots other work would get. `requests` has the highest priority first, and is
        read only as far as necessary."""
        old = [worker for workers in self._by_key.values() for worker in workers if worker.is_old]
        if not old:
            return
        closing: set[str] = set()
        priorities: dict[str, int] = {}  #: by sharing key: the highest priority of its waiting calls
        for priority, key, executors in requests:
            priorities.setdefault(key, priority)
            for worker in old:
                is_outranked = priority < priorities.get(worker.key, priority)
                if worker.key != key and worker.executor.uid in executors and not is_outranked:
                    closing.add(worker.name)
            if len(closing) == len(old):
                break
        self.close(closing)

    def _add(self, name: str, executor: Executor, calls: int) -> None:
        key, opened_at_ms = split_worker_name(name)
        is_old = self._now_ms >= opened_at_ms + TURN_MS
        self._by_key.setdefault(key, []).append(_Worker(name, key, executor, calls, is_old))


def _fullest_first(worker: _Worker) -> tuple[int, str]:
    return -worker.calls, worker.name
