"""The indexes of the holders and waiters of each limit. `State.commit` keeps them up to date.

Nothing here is stored in snapshots. The holders are derived from the placements and from the groups of workflows, so
a task releases its share of a limit exactly when its placement ends.
"""

from collections import deque
from typing import NamedTuple, TypeAlias

from msgspec import Struct

from tiflow.sched.state.model import Bucket, Group, Job, Limit, Placement, Starts
from tiflow.spec.limits import JOB_PREFIX, LimitUse, limit_id
from tiflow.spec.model import GroupSpec
from tiflow.spec.names import bare

CHANGES_MAX = 20_000

_GroupKey: TypeAlias = tuple[int, str]


def id_of(job_id: str, project: str, group: str, use: LimitUse) -> str:
    """Return the id of a limit that a group of a job uses."""
    return limit_id(project, use.limit.name or f"{JOB_PREFIX}{bare(job_id)}/{group}")


def ids_of(job: Job, spec: GroupSpec) -> tuple[str, ...]:
    """Return the ids of the limits of a group, in the order of `spec.limits`."""
    return tuple([id_of(job.id, job.spec.project, spec.name, use) for use in spec.limits])


def buckets_of(ids: tuple[str, ...], spec: GroupSpec, index: int) -> tuple[Bucket, ...]:
    """Return the buckets that a task of a group needs. `ids` is the result of `ids_of`."""
    return tuple([(id, use.key_of(index)) for id, use in zip(ids, spec.limits, strict=True)])


class LimitUsage(Struct):
    """The use of one limit. The dicts are by key, and have no zeros."""

    groups: int = 0  #: groups with this limit that have not ended
    waiting: int = 0  #: their waiting tasks
    held: dict[str, int] = {}  #: placed attempts, and workflows that have begun and not ended
    unstarted: dict[str, int] = {}  #: placed attempts whose start the executor has not reported yet
    recent: dict[str, None] = {}  #: the keys that have a row of `Starts`, by the time of their last start

    @property
    def is_used(self) -> bool:
        return bool(self.groups or self.held or self.unstarted)


class LimitedGroup(Struct, gc=False):
    """A group with limits that has not ended."""

    spec: GroupSpec
    ids: tuple[str, ...]
    waiting: int


class Queued(NamedTuple):
    """A change: tasks [start, stop) of a group may have begun to wait."""

    group: _GroupKey
    ticket: int  #: see `LimitIndex.queued`
    start: int
    stop: int


class Freed(NamedTuple):
    """A change: a bucket may have more room, or the time at which it gets room may have changed."""

    limit: str
    key: str | None  #: None: all keys


class LimitIndex:
    """The indexes of all limits."""

    def __init__(self) -> None:
        self.usage: dict[str, LimitUsage] = {}  #: by id of the limit; none is empty
        self.per_project: dict[str, int] = {}  #: number of limits
        self.groups: dict[_GroupKey, LimitedGroup] = {}
        #: The groups with tasks that could be placed if their limits had room. They are here instead of in
        #: `State.queues`. A group gets a new ticket whenever it enters or its spec changes; tickets differ between
        #: masters.
        self.queued: dict[_GroupKey, int] = {}
        self.holders: dict[int, tuple[Bucket, ...]] = {}  #: `Group.holds` of the workflows, by job uid
        #: the most recent changes, for `plan.limit_queues`, and their total number; both differ between masters
        self.changes: deque[Queued | Freed] = deque(maxlen=CHANGES_MAX)
        self.changes_total = 0

    def usage_of(self, id: str) -> LimitUsage:
        """Return the usage of a limit, which the caller must not change."""
        return self.usage.get(id) or _UNUSED

    def write_limit(self, old: Limit | None, new: Limit | None) -> None:
        limit = new or old
        if limit is None:
            return
        _add(self.per_project, limit.project, (new is not None) - (old is not None))
        if old is None or new is None or _caps(old) != _caps(new):
            self._note(Freed(limit.id, None))

    def write_starts(self, old: Starts | None, new: Starts | None) -> None:
        row = new or old
        if row is None:
            return
        id, key = row.bucket
        usage = self._account(id)
        usage.recent.pop(key, None)
        if new is not None:
            usage.recent[key] = None
        self._drop_if_empty(id)

    def write_placement(self, old: Placement | None, new: Placement | None, *, is_workflow: bool) -> None:
        """Count the change of a placement with buckets. For a workflow, the group holds the buckets instead."""
        row = new or old
        assert row is not None
        held = unstarted = 0
        for placement, sign in ((old, -1), (new, 1)):
            if placement is not None:
                held += sign * placement.left.bit_count()
                unstarted += sign * (placement.left & ~placement.started).bit_count()
        self._count(row.buckets, 0 if is_workflow else held, unstarted)

    def write_group(self, job: Job, spec: GroupSpec, group: Group, *, waits: bool) -> None:
        """Index the new version of a group. `waits` says whether it has tasks that only limits keep from being
        placed."""
        key = (group.uid, group.name)
        old = self.groups.pop(key, None)
        is_same = old is not None and old.spec is spec
        if spec.limits and not group.ended:
            ids = old.ids if old is not None and is_same else ids_of(job, spec)
            self.groups[key] = LimitedGroup(spec, ids, 0 if group.holds else group.waiting)
            self._count_group(self.groups[key], 1)
        if old is not None:
            self._count_group(old, -1)
        if not waits:
            self.queued.pop(key, None)
        elif key not in self.queued or not is_same:
            self.queued[key] = self.changes_total
            self.note_waiting(key, 0, group.count)

    def count_deferred(self, ids: tuple[str, ...], tasks: int, sign: int) -> None:
        """Count a deferred job as a user of its limits, so that they are not forgotten before it runs."""
        for id in ids:
            usage = self._account(id)
            usage.groups += sign
            usage.waiting += sign * tasks
            self._drop_if_empty(id)

    def write_holder(self, uid: int, buckets: tuple[Bucket, ...]) -> None:
        """Set what a workflow holds."""
        self._count(self.holders.pop(uid, ()), -1, 0)
        if buckets:
            self.holders[uid] = buckets
            self._count(buckets, 1, 0)

    def drop_group(self, key: _GroupKey) -> None:
        self.queued.pop(key, None)
        if key in self.groups:
            self._count_group(self.groups.pop(key), -1)

    def note_waiting(self, key: _GroupKey, start: int, stop: int) -> None:
        """Note that tasks have begun to wait. If their group is not queued yet, it is noted as a whole later."""
        if key in self.queued:
            self._note(Queued(key, self.queued[key], start, stop))

    def _count(self, buckets: tuple[Bucket, ...], held: int, unstarted: int) -> None:
        for id, key in buckets:
            usage = self._account(id)
            _add(usage.held, key, held)
            _add(usage.unstarted, key, unstarted)
            self._drop_if_empty(id)
            if held < 0 or unstarted < 0:
                self._note(Freed(id, key))

    def _count_group(self, group: LimitedGroup, sign: int) -> None:
        for id in group.ids:
            usage = self._account(id)
            usage.groups += sign
            usage.waiting += sign * group.waiting
            self._drop_if_empty(id)

    def _account(self, id: str) -> LimitUsage:
        return self.usage.get(id) or self.usage.setdefault(id, LimitUsage())

    def _drop_if_empty(self, id: str) -> None:
        usage = self.usage[id]
        if not (usage.is_used or usage.recent):
            del self.usage[id]

    def _note(self, change: Queued | Freed) -> None:
        self.changes.append(change)
        self.changes_total += 1


_UNUSED = LimitUsage()


def _caps(limit: Limit) -> tuple[object, ...]:
    return limit.paused, limit.concurrency, limit.rate


def _add(counts: dict[str, int], key: str, change: int) -> None:
    count = counts.get(key, 0) + change
    if count:
        counts[key] = count
    else:
        counts.pop(key, None)
