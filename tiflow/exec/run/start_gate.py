"""Holds back a batch that has a slot, but should wait for other processes before it gets its own process.

- Only the exit of a process frees its memory on a GPU. So an idle worker process keeps its share, and a batch waits
  until the processes whose shares it needs are dead. A gang waits for that before it joins its round. This enforces
  the agent's choice of GPUs (`tiflow.exec.agent.gpu_choice`).
- A warming process (see `worker_pool`) is ready sooner than a new process would be.
"""

from collections.abc import Callable, Iterable
from itertools import islice

from msgspec.structs import replace

from tiflow.exec.agent.actions import Action, Run, call_id
from tiflow.exec.agent.gpu_choice import Share, load_of
from tiflow.exec.context import ExecutorContext
from tiflow.exec.linux.procs import now
from tiflow.exec.prepare.pipeline import ACTIVITIES_MAX
from tiflow.exec.run.worker_pool import WorkerPool
from tiflow.exec.run.workers.process import WorkerProcess
from tiflow.spec.model import DEVICE, Python


class StartGate:
    """Holds back batches that must wait for other processes. `started` returns the slots that have a process."""

    def __init__(self, context: ExecutorContext, workers: WorkerPool, started: Callable[[], set[int]]) -> None:
        self.held: dict[int, list[Run]] = {}  #: by slot, oldest first; only a shared process has several batches
        self._claimed: set[WorkerProcess] = set()  #: the warming processes for which held batches wait
        self._agent = context.agent
        self._workers = workers
        self._started = started

    def admit(self, run: Run) -> bool:
        """Return whether a batch can start. If not, `retry` returns it again."""
        if not self.held:
            self._claimed.clear()
        if run.devices:
            if run.slot not in self.held and self._has_room(run):
                return True
        elif not self._awaits_warming(run):
            return True
        # The agent may take prefetched calls back at any time, and only a process can follow that.
        self.held.setdefault(run.slot, []).append(replace(run, prefetched=()))
        return False

    def retry(self) -> list[Run]:
        """Remove and return the batches that wait for other processes, so that the caller can retry them."""
        if self._agent.executor_lease.is_killing:
            return []
        runs = [run for runs in self.held.values() for run in runs]
        self.held.clear()
        return runs

    def give_back(self, slot: int) -> list[Action]:
        """Return the batches of a slot to the agent, which wants to stop them. None of their tasks has begun."""
        runs = self.held.pop(slot)
        if slot >= 0:
            return self._agent.batch_ended(slot, runs[0].number, now())
        calls = [call_id(run.number, index) for run in runs for index in range(run.start, run.stop)]
        return self._agent.calls_ended(slot, (), now(), refused=calls)

    def secure(self, fence: int) -> bool:
        """Return whether the members of a gang could start on this executor without further delay."""
        devices = self._agent.reservations.devices_of(fence)
        return devices is not None and self._evict_for(Share(devices, DEVICE), [])

    def activities(self) -> dict[int, str]:
        """Return a text for each job whose batch waits for a GPU, by job uid. `job get` shows these texts."""
        waiting = islice((runs for runs in self.held.values() if runs[0].devices), ACTIVITIES_MAX)
        return {runs[0].assignment.job_uid: "waits until an idle process has left its GPU" for runs in waiting}

    def _awaits_warming(self, run: Run) -> bool:
        """Claim a warming process for a batch to wait for instead of starting another. Return False if none is free,
        or the batch cannot use one."""
        if not isinstance(run.assignment.spec.work, Python) or run.assignment.worker:
            return False
        unclaimed = self._workers.warming_for(run.assignment) - self._claimed
        if unclaimed:
            self._claimed.add(unclaimed.pop())
            return True
        return False

    def _has_room(self, run: Run) -> bool:
        share, started = Share.of(run.assignment, run.devices), self._started()
        if run.slot in started or share in self._workers.warm_for(run.assignment).own:
            return True
        holders = self._agent.slots.holders()
        shares = [holder.share for slot, holder in holders.items() if slot in started or slot in self.held]
        return self._evict_for(share, shares)

    def _evict_for(self, share: Share, shares: list[Share]) -> bool:
        """End idle workers until the GPUs have room for a new task's `share`. Return whether the room is free yet.

        `shares` are the parts of GPUs that the other tasks hold."""

        def overfull(others: Iterable[Share]) -> set[str]:
            load = load_of([share, *shares, *others])
            return {device for device in share.devices if load[device] > DEVICE}

        while devices := overfull(self._workers.idle_shares()):
            if not self._workers.end_oldest_on(devices):
                break
        devices = overfull([*self._workers.idle_shares(), *self._workers.ending_shares()])
        self._workers.hurry_exits_on(devices)
        return not devices
