"""What the leader knows about blobs: where they are, and who needs them. No I/O; times are arguments.

A sweep sets the `Use` of the *dirty* blobs from the pins, the state and the archive. A blob is *needed* while a pin,
a schedule or an unfinished job refers to it, or while it is a recent result of a job. Needed blobs count for the
quota of their project. The other blobs of ended jobs are evicted to make room for needed blobs of the same project.
Spare blobs are also evicted when a disk is full.

There may be a million blobs, but only a few combinations of projects, holders and uses. The blobs with one
combination form a `BlobGroup`, so questions about copies are answered once for each group.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Container, Iterable, Iterator, Sequence
from sys import intern
from typing import NamedTuple, TypeAlias

from msgspec import Struct, field

from tiflow.base.terminal import size
from tiflow.errors import ResourceExhausted
from tiflow.master.blobs.uses import UseCounts
from tiflow.sched.actions.quotas import QuotaExceeded, data_quota
from tiflow.sched.state.sorted_set import SortedSet
from tiflow.sched.state.state import State
from tiflow.spec.data.blobs import BLOBS_PER_REQUEST, Key, Use
from tiflow.spec.model import Blob, Millis

PINNED_MAX = 200_000  #: blobs in all pins of a project, which need memory here
#: The leader stops waiting for a listing that has both lasted this long and begun again this often.
LISTING_S_MAX, RESTARTS_MAX = 600.0, 10

#: Equals a `Key`, but consists of plain tuples. The garbage collector stops visiting such tuples, whereas a million
#: named tuples would make each full collection block the event loop for a second.
BlobId: TypeAlias = tuple[str, tuple[str, int]]


def key_of(id: BlobId) -> Key:
    project, blob = id
    return Key(project, Blob(*blob))


class Inventory(Struct, eq=False):
    """What the leader knows about an executor or a master that stores blobs, from one series of its reports."""

    holder: str
    series: str
    machine: str
    began_s: float  #: time of the first report
    seen_s: float
    #: Since when the holder has been listing its blobs, including earlier series that it has not finished; None once
    #: the leader knows all its blobs.
    listing_since_s: float | None
    restarts: int = 0  #: how many of those earlier series there were
    blobs: int = 0
    size_bytes: int = 0
    is_leaving: bool = False
    is_forgotten: bool = False
    binding: tuple[str, ...] = ()  #: the projects of a bound executor
    projects: set[str] = field(default_factory=set)  #: includes all projects that have blobs there
    to_remove: set[BlobId] = field(default_factory=set)
    wanted: set[Key] = field(default_factory=set)  #: see `Orders.wanted`
    absent: set[Key] = field(default_factory=set)  #: the blobs that the holder has denied having during its listing

    def is_listing(self, now_s: float) -> bool:
        """Whether the holder may still list more blobs. A listing that is only slow or paused has no time limit."""
        if self.listing_since_s is None:
            return False
        return self.restarts < RESTARTS_MAX or now_s < self.listing_since_s + LISTING_S_MAX

    def sees(self, project: str) -> bool:
        """Whether the holder may be asked about the blobs of a project, and is believed if it claims to have one."""
        return not self.binding or project in self.binding

    def end_listing(self) -> None:
        self.listing_since_s = None
        self.wanted.clear()
        self.absent.clear()


class _Traits(NamedTuple):
    project: str
    inventories: frozenset[Inventory] = frozenset()
    use: Use = Use.NONE
    is_scheduled: bool = False
    was_evicted: bool = False

    def at(self, inventories: frozenset[Inventory]) -> "_Traits":
        return _Traits(self.project, inventories, self.use, self.is_scheduled, self.was_evicted)


class BlobGroup:
    """The blobs of a project that have the same holders and the same use. `keys` is in the order of joining."""

    def __init__(self, traits: _Traits) -> None:
        self.traits, self.project = traits, traits.project
        self.keys: dict[BlobId, None] = {}
        self.holders = {inventory.holder for inventory in traits.inventories if not inventory.is_forgotten}
        #: A blob that no sweep has seen yet has at least `Use.RETRY`, so it is not removed.
        self.use = traits.use
        self.is_scheduled = traits.is_scheduled  #: whether a schedule needs the blobs
        self.is_needed = self.use >= Use.RESULT
        #: a spare blob that was evicted from a full disk must not be copied again
        self.wants_copies = self.use > Use.SPARE or (self.use == Use.SPARE and not traits.was_evicted)


class CatalogEntry(Struct, gc=False):
    id: BlobId  #: all indexes share this object, which saves memory
    group: BlobGroup
    touched_s: float = 0.0  #: when it was last pinned, released or used, or when its first copy was reported
    pins: int = 0
    was_stored: bool = False  #: whether a holder has ever reported it
    archived: UseCounts = ()  #: its uses by archived jobs
    rank: tuple[int, Millis, BlobId] | None = None  #: its value in `Catalog.evictable`, if it is there

    @property
    def key(self) -> Key:
        return key_of(self.id)

    @property
    def project(self) -> str:
        return self.id[0]

    @property
    def size_bytes(self) -> int:
        return self.id[1][1]

    @property
    def holders(self) -> set[str]:
        return self.group.holders

    @property
    def use(self) -> Use:
        return self.group.use

    @property
    def is_needed(self) -> bool:
        return self.group.is_needed


class BlobPin(Struct):
    project: str
    keys: Sequence[Key]
    until_s: float
    fence: int = 0  #: if not 0, the pin protects the result of the attempt with this token, and ends with it

    def has_ended(self, now_s: float, fences: Container[int]) -> bool:
        if self.fence:
            return self.fence not in fences
        return self.until_s < now_s


class Catalog:
    def __init__(self) -> None:
        self.entries: dict[BlobId, CatalogEntry] = {}
        self.groups: dict[_Traits, BlobGroup] = {}  #: no group is empty
        self.new_groups: set[BlobGroup] = set()  #: the groups that were added or lost a holder since the last sweep
        self.dirty: set[BlobId] = set()  #: the blobs whose use the next sweep must find out
        #: Like `dirty`, but for changes that may concern very many blobs at once, and that can wait for some sweeps.
        self.backlog: set[BlobId] = set()
        self.inventories: dict[str, Inventory] = {}  #: by holder
        self.pins: dict[str, BlobPin] = {}
        self.needed_bytes: Counter[str] = Counter()  #: by project
        #: by project, the blobs that are kept but not needed, in the order in which its quota evicts them
        self.evictable: defaultdict[str, SortedSet[tuple[int, Millis, BlobId]]] = defaultdict(SortedSet)
        self.evictable_bytes: Counter[str] = Counter()  #: by project
        self._pinned: Counter[str] = Counter()  #: by project
        self._outdated: set[BlobGroup] = set()  #: the groups with forgotten inventories

    def entry(self, key: BlobId) -> CatalogEntry:
        """Return the entry of a blob, which is added if necessary."""
        entry = self.entries.get(key)
        if entry is None:
            project, (sha256, size_bytes) = key
            key = intern(project), (sha256, size_bytes)
            entry = self.entries[key] = CatalogEntry(key, self._group(_Traits(key[0])))
            entry.group.keys[key] = None
        return entry

    def _group(self, traits: _Traits) -> BlobGroup:
        group = self.groups.get(traits)
        if group is None:
            group = self.groups[traits] = BlobGroup(traits)
            self.new_groups.add(group)
        return group

    def _move(self, entry: CatalogEntry, traits: _Traits) -> None:
        old = entry.group
        if len(old.holders) < len(old.traits.inventories):
            traits = traits.at(frozenset(inventory for inventory in traits.inventories if not inventory.is_forgotten))
        new = self._group(traits)
        if new is not old:
            self._leave_group(entry)
            entry.group = new
            new.keys[entry.id] = None
            if new.is_needed != old.is_needed:
                self.needed_bytes[entry.project] += (new.is_needed - old.is_needed) * entry.size_bytes

    def _leave_group(self, entry: CatalogEntry) -> None:
        group = entry.group
        del group.keys[entry.id]
        if not group.keys:
            del self.groups[group.traits]
            self.new_groups.discard(group)

    # ---- pins

    def pin(self, id: str, project: str, keys: Sequence[Key], until_s: float, now_s: float) -> None:
        """Begin or renew a pin. Raises ResourceExhausted."""
        if id in self.pins:
            self.pins[id].until_s = until_s
            return
        if self._pinned[project] + max(1, len(keys)) > PINNED_MAX:
            raise ResourceExhausted(
                f"the clients of project {project} may keep at most {PINNED_MAX} values in the cluster; store fewer, "
                "larger values"
            )
        self.pins[id] = BlobPin(project, keys, until_s)
        self._pinned[project] += max(1, len(keys))
        for key in keys:
            entry = self.entry(key)
            entry.pins += 1
            self.keep(entry, Use.ACTIVE, now_s)

    def end_pin(self, id: str, now_s: float) -> None:
        pin = self.pins.pop(id, None)
        if pin is not None:
            self._pinned[pin.project] -= max(1, len(pin.keys))
            for key in pin.keys:
                entry = self.entries[key]
                entry.pins, entry.touched_s = entry.pins - 1, now_s
                self.dirty.add(entry.id)
                # otherwise a client could fill the leader's memory with blobs that it never sends
                if not (entry.pins or entry.was_stored):
                    self.discard(entry)

    def check_quota(self, state: State, project: str, keys: Iterable[Key]) -> None:
        """Raise QuotaExceeded if these blobs would exceed the project's quota. A blob that is pinned but not yet
        stored is checked again, because a pin that is resumed after a change of leader skips the check."""
        new_bytes, used_bytes = 0, self.needed_bytes[project]
        for key in set(keys):
            entry = self.entries.get(key)
            if entry is None or not entry.is_needed:
                new_bytes += key.blob.size_bytes
            elif not entry.was_stored:
                new_bytes += key.blob.size_bytes
                used_bytes -= key.blob.size_bytes
        quota_bytes = data_quota(state, project)
        if not new_bytes or used_bytes + new_bytes <= quota_bytes:
            return
        remedy = "delete handles or ended jobs, wait for jobs to end, or raise the quota"
        if new_bytes > quota_bytes:
            remedy = "it can never fit, so raise the quota"
        raise QuotaExceeded(
            f"project {project} may keep {size(quota_bytes)} of data in the cluster; it has {size(used_bytes)}, and "
            f"this needs {size(new_bytes)} more; {remedy} with `tiflow project set {project} --data-max SIZE`"
        )

    # ---- what is needed

    def keep(self, entry: CatalogEntry, use: Use, now_s: float) -> None:
        """Keep a blob for at least the reason `use`, until a sweep that begins later has examined it."""
        entry.touched_s = now_s
        self.set_use(entry, max(use, entry.use), is_scheduled=entry.group.is_scheduled)
        self.dirty.add(entry.id)

    def set_use(
        self, entry: CatalogEntry, use: Use, ended_at_ms: Millis | None = None, *, is_scheduled: bool = False
    ) -> None:
        """Record why a blob is kept, and when its last job ended. Without that time, the quota cannot evict it."""
        traits = entry.group.traits
        was_evicted = traits.was_evicted and Use.NONE < use < Use.ACTIVE
        self._move(entry, _Traits(traits.project, traits.inventories, use, is_scheduled, was_evicted))
        self._count_evictable(entry, -1)
        entry.rank = None
        if Use.NONE < use < Use.RESULT and ended_at_ms is not None:
            entry.rank = int(use), ended_at_ms, entry.id
        self._count_evictable(entry, 1)

    def _count_evictable(self, entry: CatalogEntry, sign: int) -> None:
        if entry.rank is not None:
            project = entry.project
            self.evictable[project].update(entry.rank, sign)
            self.evictable_bytes[project] += sign * entry.size_bytes
            if not self.evictable[project].size:
                del self.evictable[project], self.evictable_bytes[project]

    def note_eviction(self, entry: CatalogEntry) -> None:
        """Mark a blob as evicted, because a holder with a full disk is deleting its copy."""
        self._move(entry, entry.group.traits._replace(was_evicted=True))

    def discard(self, entry: CatalogEntry) -> None:
        """Let all holders remove a blob."""
        self.set_use(entry, Use.NONE)
        for holder in entry.holders:
            self.inventories[holder].to_remove.add(entry.id)
        if not (entry.holders or entry.archived):
            self._leave_group(entry)
            del self.entries[entry.id]

    # ---- holders

    def holders(self, project: str, blob: Blob) -> Collection[str]:
        entry = self.entries.get(Key(project, blob))
        return entry.holders if entry else ()

    def unanswered(self, key: Key, listings: Iterable[Inventory]) -> Iterator[Inventory]:
        """Yield the holders among `listings` that have not said yet whether they have a blob."""
        holders = self.holders(*key)
        asked = (one for one in listings if one.sees(key.project))
        return (one for one in asked if one.holder not in holders and key not in one.absent)

    def ask(self, key: Key, listings: Iterable[Inventory]) -> bool:
        """Ask the holders in `listings` whether they have a blob. Return whether all of them have answered."""
        unanswered = list(self.unanswered(key, listings))
        for inventory in unanswered:
            if len(inventory.wanted) < BLOBS_PER_REQUEST:
                inventory.wanted.add(key)
        return not unanswered

    def groups_of(self, holder: str) -> list[BlobGroup]:
        return [group for group in self.groups.values() if holder in group.holders]

    def begin_inventory(self, holder: str, series: str, machine: str, now_s: float) -> Inventory:
        old, inventory = self.inventories.get(holder), Inventory(holder, series, machine, now_s, now_s, now_s)
        if old is not None and old.listing_since_s is not None:
            inventory.listing_since_s, inventory.restarts = old.listing_since_s, old.restarts + 1
        self.forget_inventory(holder)
        self.inventories[holder] = inventory
        return inventory

    def forget_inventory(self, holder: str) -> None:
        """Stop counting the copies of a holder. This does not visit its blobs; `tidy` does that later."""
        inventory = self.inventories.pop(holder, None)
        if inventory is None:
            return
        inventory.is_forgotten = True
        for group in self.groups_of(holder):
            group.holders.remove(holder)
            self._outdated.add(group)
            self.new_groups.add(group)

    def tidy(self) -> Iterator[None]:
        """Move the blobs of forgotten inventories to other groups, one in each step."""
        for group in list(self._outdated):
            for key in list(group.keys):
                if key in group.keys:
                    self._set_inventories(self.entries[key], group.traits.inventories)
                yield
            self._outdated.remove(group)

    def add_copy(self, holder: str, key: Key, now_s: float) -> None:
        entry, inventory = self.entry(key), self.inventories[holder]
        if holder in entry.holders:
            return
        traits = entry.group.traits.at(entry.group.traits.inventories | {inventory})
        if not entry.holders or entry.use is Use.NONE:  # it stays until a later sweep has seen it
            traits = _Traits(traits.project, traits.inventories, max(traits.use, Use.RETRY), traits.is_scheduled)
            entry.touched_s = now_s
            self.backlog.add(entry.id)
        entry.was_stored = True
        self._move(entry, traits)
        inventory.projects.add(entry.project)
        inventory.blobs += 1
        inventory.size_bytes += key.blob.size_bytes

    def remove_copy(self, holder: str, key: BlobId) -> None:
        entry, inventory = self.entries.get(key), self.inventories[holder]
        if entry is not None and holder in entry.holders:
            self._set_inventories(entry, entry.group.traits.inventories - {inventory})
            inventory.blobs -= 1
            inventory.size_bytes -= entry.size_bytes

    def _set_inventories(self, entry: CatalogEntry, inventories: frozenset[Inventory]) -> None:
        self._move(entry, entry.group.traits.at(inventories))
        if not entry.holders:
            self.backlog.add(entry.id)
