"""Sends short calls of one function to a worker process together, even if they belong to different jobs.

For example, the process receives calls A, B and C at once, and begins B as soon as A has ended. Each call is a batch
of its own. The agent learns only later that the process has moved on, so a signal that is meant for A could hit B.
Before any signal, `settle` therefore fixes the last call that may begin.
"""

from msgspec.structs import replace

from tiflow.exec.agent.actions import Assignment, Run
from tiflow.exec.agent.batches import SlotBatch
from tiflow.exec.agent.decisions.requeue import Requeue
from tiflow.exec.agent.leases import Lease, Leases
from tiflow.exec.agent.probes import Probes
from tiflow.exec.agent.slots import Slots
from tiflow.spec.model import Python

PREFETCHED_MAX = 64
CANDIDATES_PER_CALL = 16  #: the waiting calls to examine for each call that may be prefetched


class Prefetch:
    """Decides which calls wait in a worker behind its batch. They are one-task batches with consecutive numbers."""

    def __init__(self, leases: Leases, slots: Slots, requeue: Requeue, probes: Probes) -> None:
        self._leases = leases
        self._slots = slots
        self._requeue = requeue
        self.probes = probes

    def extend(self, run: Run, now: float) -> Run:
        """Return `run` with waiting calls added as prefetched calls, which its worker runs next without a pause.

        Calls that can use any slot are divided among the slots."""
        leases = self._leases.by_fence
        first, template = run.assignment, run.assignment.template
        if len(leases) <= 1 or template is None or not _may_lead(run):
            return run
        batch = self._slots.batches[run.slot]
        assert batch is not None
        most = template.prefetch_max
        if not first.allocation:
            most = min(most, (len(leases) - 1) // self._slots.count)
        runs: list[Run] = []
        for lease in self._leases.lanes.items(batch.lease.lane, CANDIDATES_PER_CALL * most):
            if len(runs) == most:
                break
            call = lease.assignment
            if call.expires_in_s and self._leases.expiries.is_near(lease.fence, now):
                continue
            if call.template is template and _may_follow(call, first):
                start, stop = self._leases.take_waiting(lease, 1)
                runs.append(self._slots.new_run(run.slot, call, start, stop, ()))
                batch.prefetched.append(SlotBatch.begin(run.slot, runs[-1].number, lease, start, stop, (), now))
                lease.batches[runs[-1].number] = run.slot
        if len(runs) == template.prefetch_max:
            template.prefetch_max = min(2 * len(runs), PREFETCHED_MAX)
        return replace(run, prefetched=tuple(runs))

    def move_on(self, batch: SlotBatch) -> None:
        """Give the slot of a completed batch to its first prefetched call."""
        successor = batch.prefetched.pop(0)
        successor.prefetched = batch.prefetched
        self._slots.put(successor)
        self._requeue.close(batch)

    def settle(self, batch: SlotBatch) -> SlotBatch:
        """Take back the prefetched calls that have not begun. Return the last batch that the process runs.

        All earlier batches have ended, even if their outcomes were not read yet. So a signal can hit no other."""
        if batch.prefetched:
            self.take_back(batch, after=self.probes.hold_prefetched(batch.slot))
        return batch.prefetched[-1] if batch.prefetched else batch

    def isolate(self, lease: Lease) -> list[SlotBatch]:
        """Return the batches of a lease that may still run, and take back the prefetched calls behind them, so that
        stopping these batches hits no other call."""
        found = []
        for slot in sorted(set(lease.batches.values())):
            first = self._slots.batches[slot]
            assert first is not None
            last = self.settle(first)
            if last.lease is lease:
                found.append(last)
        return found

    def take_back(self, batch: SlotBatch, after: int) -> None:
        """Let the prefetched calls with a number greater than `after` wait again, or release them."""
        self._slots.changed.add(batch.slot)
        while batch.prefetched and batch.prefetched[-1].number > after:
            self._requeue.close(batch.prefetched.pop())
            template = batch.lease.assignment.template
            assert template is not None
            template.prefetch_max = 1


def _may_lead(run: Run) -> bool:
    """Whether calls may be prefetched behind a batch. They may not if the agent must act between two calls."""
    call = run.assignment
    spec, work = call.spec, call.spec.work
    if call.stop - call.start > 1 or run.devices:
        return False
    return type(work) is Python and work.runs_as == "task" and not (spec.recycle_after == 1 or spec.outputs)


def _may_follow(call: Assignment, first: Assignment) -> bool:
    """Whether `call` may be prefetched behind `first`. It must be short, and have the same code and options."""
    if call.allocation != first.allocation or not (call.tentative and call.is_ready and call.stop - call.start == 1):
        return False
    if call.priority != first.priority:
        return False
    if call.losses or call.worker:  # after a crash without a known culprit, a call chooses its process
        return False
    work = call.spec.work
    assert type(work) is Python
    return bool(work.program.id or call.job_uid == first.job_uid) and call.runs_like(first)
