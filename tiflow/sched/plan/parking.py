"""Remembers why jobs can get no slot, so that later plans need not look at them.

A job that can get no slot is *parked*. Each of its waiting groups waits for one of these:

- Room on the executors that suit it. Jobs with the same `SlotNeed` share one list, regardless of their selectors.
  A plan tests this need once, and reads the list only while there is such room.
- An executor that suits it, or a secret. All jobs are unparked when an executor registers or the secret is stored.
- The time of its next retry, at which the job is unparked.

A job is also unparked when one of its groups changes. All of this is a cache on the leader, and is not replicated.
"""

from bisect import bisect_left, insort
from collections.abc import Container, Iterator
from functools import cached_property
from heapq import heappop, heappush, merge
from itertools import chain, groupby, islice, takewhile
from typing import TypeAlias

from msgspec import Struct

from tiflow.sched.apply.access import awaited_secret, is_usable
from tiflow.sched.plan.candidates import Candidates
from tiflow.sched.state.commit import State
from tiflow.sched.state.model import group_spec
from tiflow.sched.state.room import Needs, Room
from tiflow.sched.state.tables import QueueKey
from tiflow.spec.model import GroupSpec, Millis, Selector

#: Executor tests per plan for all slot needs: about 10 ms. Jobs whose needs would exceed this are not parked.
TESTS_MAX = 30_000
TESTS_PER_SLOT_NEED = 20  #: what a slot need costs apart from its executors
#: Needs are rounded down, so that jobs with slightly different needs share one `SlotNeed`. The rounding uses the
#: smallest of these numbers of significant bits at which the needs still do not fit.
NEED_BITS = (1, 4, 7, 64)
STALE_RETRIES_MAX = 1_000


class SlotNeed(Struct, frozen=True):
    """The need for a free slot with at least these resources, on one of these executors."""

    executors: frozenset[str]  #: uids
    needs: Needs


#: sorted job uids by the slot that they need; None: the jobs that are not parked
Lists: TypeAlias = dict[SlotNeed | None, list[int]]


class Reason(Struct, frozen=True):
    """What a parked job waits for. If there are no slot needs, its tasks do not fit in any backlog either."""

    slot_needs: frozenset[SlotNeed]
    secrets: frozenset[str]
    retry_at_ms: Millis | None


class Parking:
    """The parked jobs. It is kept between plans."""

    def __init__(self) -> None:
        self.reasons: dict[int, Reason] = {}  #: by job uid
        self.lists: dict[QueueKey, Lists] = {}  #: only for queues in which jobs were parked
        self.tests = 0  #: see TESTS_MAX
        self._retries: list[tuple[Millis, int, QueueKey]] = []  #: heap of (time, job uid, queue); some are stale
        self._changes = 0  #: `State.queue_changes_total` at the last update
        self._log: object = None  #: `State.queue_changes` itself
        self._revision = 0  #: revision of the state at the last update
        self._secrets: set[str] = set()  #: the secrets that parked jobs wait for

    def update(self, state: State, now_ms: Millis, keys: Container[str] | None) -> bool:
        """Unpark the jobs that may no longer need to wait. Return whether every job was unparked. See `plan` for
        `keys`."""
        changes, self._changes = state.queue_changes_total - self._changes, state.queue_changes_total
        revision, self._revision = self._revision, state.revision
        log, self._log = self._log, state.queue_changes
        if not self.lists:
            return False
        if (
            log is not state.queue_changes  # the state was replaced
            or any(executor.alive and executor.mod_revision > revision for executor in state.executors.values())
            or any(is_usable(state, name, keys) for name in self._secrets)
            or changes > len(state.queue_changes)
            or len(self._retries) > 2 * len(state.waiting) + STALE_RETRIES_MAX
        ):
            self.reasons, self.lists, self.tests, self._retries, self._secrets = {}, {}, 0, [], set()
            return True
        for key, uid in islice(reversed(state.queue_changes), changes):
            self._unpark(state, key, uid)
        while self._retries and self._retries[0][0] <= now_ms:
            _, uid, key = heappop(self._retries)
            self._unpark(state, key, uid)
        return False

    def park(self, state: State, key: QueueKey, uid: int, reason: Reason) -> None:
        """Park a job, or replace its reason."""
        if key not in self.lists:
            self.lists[key] = {None: state.queues[key[0]][key[1]].copy()}
        lists = self.lists[key]
        self._remove(lists, uid)
        self.reasons[uid] = reason
        for slot_need in reason.slot_needs:
            if slot_need not in lists:
                lists[slot_need] = []
                self.tests += TESTS_PER_SLOT_NEED + len(slot_need.executors)
            insort(lists[slot_need], uid)
        self._secrets |= reason.secrets
        if reason.retry_at_ms is not None:
            heappush(self._retries, (reason.retry_at_ms, uid, key))

    def fits_nowhere(self, uid: int) -> bool:
        """Whether it is certain that no task of the job can be placed, not even in a backlog."""
        reason = self.reasons.get(uid)
        return reason is not None and not reason.slot_needs

    def _unpark(self, state: State, key: QueueKey, uid: int) -> None:
        lists = self.lists.get(key)
        if lists is None:
            self.reasons.pop(uid, None)
            return
        self._remove(lists, uid)
        if uid in state.waiting:
            insort(lists[None], uid)
        elif len(lists) == 1 and key[1] not in state.queues.get(key[0], ()):
            del self.lists[key]

    def _remove(self, lists: Lists, uid: int) -> None:
        reason = self.reasons.pop(uid, None)
        slot_needs = (None,) if reason is None else reason.slot_needs
        for slot_need in slot_needs:
            uids = lists[slot_need]
            at = bisect_left(uids, uid)
            if uids[at : at + 1] == [uid]:
                del uids[at]
            if slot_need is not None and not uids:
                del lists[slot_need]
                self.tests -= TESTS_PER_SLOT_NEED + len(slot_need.executors)


class PlanParking:
    """The parked jobs as one plan reads and updates them. `rooms` are the plan's rooms, which shrink while the plan
    is made. See `Candidates` for `steps`."""

    def __init__(
        self,
        parking: Parking,
        state: State,
        now_ms: Millis,
        keys: Container[str] | None,
        rooms: list[Room],
        steps: int,
    ) -> None:
        self.tested = 0  #: see `Candidates`
        self._parking = parking
        self._state = state
        self._now_ms = now_ms
        self._keys = keys
        self._rooms = rooms
        self._steps = steps
        self._suitable: dict[tuple[tuple[Selector, ...], Needs], frozenset[str]] = {}
        self._missing: set[SlotNeed] = set()  #: known to be unmet; rooms only become smaller
        self._parked: list[tuple[QueueKey, int, Reason]] = []

    def open_lists(self, key: QueueKey, queue: list[int]) -> Lists:
        """Return the jobs of a queue that may get a slot."""
        lists = self._parking.lists.get(key) or {None: queue}
        return {slot_need: uids for slot_need, uids in lists.items() if self._is_met(slot_need)}

    def in_order(self, lists: Lists, first: int) -> Iterator[int]:
        """Yield job uids from `first` on, and then wrap around. A list is abandoned once no slot meets its need."""
        if len(lists) == 1:
            return rotated(lists[None], first)
        parts = (self._while_it_is_met(slot_need, uids, first) for slot_need, uids in lists.items())
        return (uid for uid, _ in groupby(merge(*parts, key=lambda uid: (uid < first, uid))))

    def park(self, key: QueueKey, uid: int) -> bool:
        """If a job certainly cannot get a slot now, mark it to be parked at the end of the plan. Return whether it
        was marked."""
        reason = self._reason(uid)
        if reason is None:
            return False
        known = self._parking.lists.get(key, ())
        if self._parking.tests > TESTS_MAX and any(slot_need not in known for slot_need in reason.slot_needs):
            return False
        self._parked.append((key, uid, reason))
        return True

    def end(self) -> None:
        """Park the jobs. This is not done earlier, because the plan reads the lists."""
        for key, uid, reason in self._parked:
            self._parking.park(self._state, key, uid, reason)

    def _reason(self, uid: int) -> Reason | None:
        state, job = self._state, self._state.jobs[self._state.job_ids[uid]]
        slot_needs, secrets, times_ms = [], [], []
        for name in state.waiting[uid]:
            group = state.groups[uid, name]
            if secret := awaited_secret(state, job, group, self._keys):
                secrets.append(secret)
            elif not group.fresh and (due := state.due.get((uid, name))) and due[0][0] > self._now_ms:
                times_ms.append(due[0][0])
            elif (slot_need := self._unmet_need(group_spec(job, group))) is None:
                return None
            elif slot_need.executors:
                slot_needs.append(slot_need)
        return Reason(frozenset(slot_needs), frozenset(secrets), min(times_ms, default=None))

    def _unmet_need(self, spec: GroupSpec) -> SlotNeed | None:
        """Return a need of the tasks that no free slot meets; None: they may get a slot."""
        needs = tuple(spec.resources.items())
        executors = self._suitable.get((spec.selectors, needs))
        if executors is None:
            if not self._all.finished:
                return None
            executors = self._all.suitable(spec.selectors, needs)
            self.tested = self._all.tested
            if not self._all.finished:  # some labels were not matched
                return None
            self._suitable[spec.selectors, needs] = executors
        for bits in NEED_BITS:
            slot_need = SlotNeed(executors, tuple((name, _rounded_down(need, bits)) for name, need in needs))
            if not self._is_met(slot_need):
                return slot_need
        return None

    def _is_met(self, slot_need: SlotNeed | None) -> bool:
        if slot_need is None:
            return True
        if slot_need not in self._missing:
            rooms = filter(None, map(self._with_slots.get, slot_need.executors))
            if any(room.slots and room.takes(slot_need.needs) for room in rooms):
                return True
            self._missing.add(slot_need)
        return False

    def _while_it_is_met(self, slot_need: SlotNeed | None, uids: list[int], first: int) -> Iterator[int]:
        return takewhile(lambda _: self._is_met(slot_need), rotated(uids, first))

    @cached_property
    def _with_slots(self) -> dict[str, Room]:
        return {room.executor.uid: room for room in self._rooms if room.slots}

    @cached_property
    def _all(self) -> Candidates:
        """All alive executors: those that are full, drained or disconnected can have a free slot later."""
        state = self._state
        return Candidates([Room.of(state, one, 0) for one in state.executors.values() if one.alive], self._steps)


def rotated(uids: list[int], first: int) -> Iterator[int]:
    """Yield the sorted uids from `first` on, and then those before it, without copying the list."""
    start = bisect_left(uids, first)
    return map(uids.__getitem__, chain(range(start, len(uids)), range(start)))


def _rounded_down(need: int, bits: int) -> int:
    dropped = max(0, need.bit_length() - bits)
    return need >> dropped << dropped
