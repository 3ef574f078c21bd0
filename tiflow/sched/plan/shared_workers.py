"""Chooses the worker processes of async calls (`GroupSpec.calls_per_worker`).

A call joins a process that has room, if there is one. Otherwise it needs a free slot like any other task, in which it
opens a new process. A process that is refilled by each plan would keep its slot forever. So while other work has less
than its share of the slots, the emptiest processes get no more calls, and their slots become free.
"""

from collections import Counter
from collections.abc import Container, Iterable, Mapping
from typing import NamedTuple

from msgspec import Struct

from tiflow.sched.plan.candidates import Demand
from tiflow.sched.state.model import Executor
from tiflow.sched.state.room import Room
from tiflow.sched.state.shared_workers import key_of_worker
from tiflow.sched.state.tables import Tables


class WorkerShare(NamedTuple):
    """Calls of a group that a plan gives to one process."""

    executor: Executor
    calls: int
    worker: str


class Rival(NamedTuple):
    """Waiting work that competes for slots: a job, or all calls with one sharing key."""

    key: str  #: the sharing key; "" for a job
    priority: int
    project: str
    slots: int  #: slots that it occupies
    wanted: int  #: additional slots that it could use now
    executors: Container[str]  #: uids of the executors that suit it
    is_at_quota: bool  #: whether only a slot of its own project would help


class _Worker(Struct):
    name: str
    key: str
    executor: Executor
    calls: int


class PlannedWorkers:
    """The shared workers that can take calls, while a plan is made."""

    def __init__(self, state: Tables, rooms: Iterable[Room]) -> None:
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
        name = f"{key}.{self._next_placement:x}.{self._opened}"
        self._add(name, executor, calls)
        return WorkerShare(executor, calls, name)

    def make_way(self, rivals: list[Rival], slots: int) -> None:
        """Stop giving calls to the processes whose slots should go to the rivals. `slots` is the total of the
        cluster."""
        owners: Mapping[str, Rival] = {rival.key: rival for rival in rivals if rival.key}
        held = Counter({key: rival.slots for key, rival in owners.items()})
        share = max(1, slots // len(rivals))
        workers = [worker for key in owners for worker in self._by_key.get(key, ())]
        workers.sort(key=_fullest_first, reverse=True)
        for rival in sorted(rivals, key=lambda rival: -rival.priority):
            gained = 0
            for worker in workers.copy():
                if gained >= rival.wanted:
                    break
                owner = owners[worker.key]
                if not _can_use(rival, worker, owner):
                    continue
                has = rival.slots + gained
                is_unfair = has == 0 or has < share < held[worker.key]
                if owner.priority < rival.priority or (owner.priority == rival.priority and is_unfair):
                    workers.remove(worker)
                    self._by_key[worker.key].remove(worker)
                    held[worker.key] -= 1
                    gained += 1

    def _add(self, name: str, executor: Executor, calls: int) -> None:
        key = key_of_worker(name)
        self._by_key.setdefault(key, []).append(_Worker(name, key, executor, calls))


def _can_use(rival: Rival, worker: _Worker, owner: Rival) -> bool:
    """Whether the slot of a worker would help a rival of its owner."""
    if rival.key == owner.key or worker.executor.uid not in rival.executors:
        return False
    return owner.project == rival.project or not rival.is_at_quota


def _fullest_first(worker: _Worker) -> tuple[int, str]:
    return -worker.calls, worker.name
