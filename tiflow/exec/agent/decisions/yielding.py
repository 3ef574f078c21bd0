"""A workflow *yields* its slot while the leader records its step, so that another task can use the slot meanwhile.

For example, if a step takes 1 ms and its commit takes 5 ms, the slot would otherwise be idle most of the time. The
workflow receives the leader's reply only when it has a slot again.
"""

from tiflow.exec.agent.actions import Action, Resume
from tiflow.exec.agent.batches import SlotBatch
from tiflow.exec.agent.slots import Slots

#: No task starts while more workflows than this have yielded, for each slot and in all, because each has a process.
YIELDED_PER_SLOT, YIELDED_MAX = 4, 16
RESUME_S_MAX = 1.0  #: a workflow that has waited this long to get a slot back is released between its two steps


class Yielding:
    def __init__(self, slots: Slots) -> None:
        self._slots = slots
        #: By slot, when the reply for its workflow has arrived; oldest first. All these slots are in `Slots.yielded`,
        #: and they get free slots before any waiting task does.
        self.answered: dict[int, float] = {}

    def begin(self, batch: SlotBatch, now: float) -> bool:
        """Offer a workflow's slot to other tasks while it waits for the leader. Return whether that is possible.

        A workflow keeps its slot if it holds resources. So does a workflow that has run for a while, because it would
        have to replay much if it did not get a slot back."""
        assignment = batch.lease.assignment
        if batch.reason or batch.is_slow or assignment.allocation or assignment.spec.resources or assignment.is_spare:
            return False
        self._slots.yielded[batch.slot] = now
        return True

    def note_answer(self, slot: int, now: float) -> bool:
        """Record the leader's reply to a workflow. Return False if the workflow must wait for a slot first."""
        if slot not in self._slots.yielded:
            return True
        if self.answered or self._slots.free() <= 0:
            self.answered[slot] = now
            return False
        self._end(slot, now)
        return True

    def resume(self, now: float) -> list[Action]:
        """Give free slots to the workflows that gave up their slot to wait for the leader, and now have their reply.

        A workflow that has waited too long for a slot is told to exit."""
        actions: list[Action] = []
        free = self._slots.free()
        for slot, answered_at in list(self.answered.items()):
            if free <= 0 and now < answered_at + RESUME_S_MAX:
                break
            del self.answered[slot]
            self._end(slot, now)
            actions.append(Resume(slot, must_exit=free <= 0))
            free -= 1
        return actions

    @property
    def resume_at(self) -> float:
        """The earliest time at which a workflow with a reply will have waited too long for a slot."""
        return min(self.answered.values()) + RESUME_S_MAX

    @property
    def excess(self) -> int:
        """Return how many free slots must stay unused, to limit the number of processes.

        A workflow that waits for the leader gives up its slot but keeps its process, so processes could pile up."""
        most = min(YIELDED_PER_SLOT * self._slots.count, YIELDED_MAX)
        return max(0, len(self._slots.yielded) - most)

    def forget(self, slot: int) -> None:
        self._slots.yielded.pop(slot, None)
        self.answered.pop(slot, None)

    def clear(self) -> None:
        self._slots.yielded.clear()
        self.answered.clear()

    def _end(self, slot: int, now: float) -> None:
        batch = self._slots.batches[slot]
        assert batch is not None
        batch.yielded_s += now - self._slots.yielded.pop(slot)
