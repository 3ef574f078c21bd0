"""What the leader knows about blobs: where they are, and who needs them. No I/O; times are arguments.

Each sweep sets the `Use` of every blob from the pins, the state and the archive. A blob is *needed* while a pin,
a schedule or an unfinished job refers to it, or while it is a recent result of a job. Needed blobs count for the
quota of their project. The other blobs of ended jobs are evicted to make room for needed blobs of the same project.
Spare blobs are also evicted when a disk is full.
"""

from collections import Counter
from collections.abc import Collection, Container, Iterable, Sequence

from msgspec import Struct, field

from tiflow.base.terminal import size
from tiflow.errors import ResourceExhausted
from tiflow.sched.actions.quotas import QuotaExceeded, data_quota
from tiflow.sched.state.state import State
from tiflow.spec.data.blobs import Key, Use
from tiflow.spec.model import Blob

PINNED_MAX = 200_000  #: blobs in all pins of a project, which need memory here


class CatalogEntry(Struct, gc=False):
    touched_s: float  #: when it was last pinned, released or used
    holders: set[str] = field(default_factory=set)
    pins: int = 0
    #: This may overestimate the use, but never underestimates it. A blob that no sweep has seen yet is not removed.
    use: Use = Use.RETRY
    is_scheduled: bool = False  #: whether a schedule needs it
    was_stored: bool = False  #: whether a holder has ever reported it
    was_evicted: bool = False  #: whether a spare copy was evicted from a full disk; it must not be copied again

    @property
    def is_needed(self) -> bool:
        return self.use >= Use.RESULT

    @property
    def wants_copies(self) -> bool:
        return self.use > Use.SPARE or (self.use == Use.SPARE and not self.was_evicted)


class Inventory(Struct):
    """A holder, according to its reports."""

    series: str
    machine: str
    began_s: float  #: time of the first report
    seen_s: float
    keys: set[Key] = field(default_factory=set)
    size_bytes: int = 0
    is_leaving: bool = False
    to_remove: set[Key] = field(default_factory=set)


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
        self.entries: dict[Key, CatalogEntry] = {}
        self.inventories: dict[str, Inventory] = {}  #: by holder
        self.pins: dict[str, BlobPin] = {}
        self.needed_bytes: Counter[str] = Counter()  #: by project
        self._pinned: Counter[str] = Counter()  #: by project

    def entry(self, key: Key, now_s: float) -> CatalogEntry:
        return self.entries.get(key) or self.entries.setdefault(key, CatalogEntry(now_s))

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
            entry = self.entry(key, now_s)
            entry.pins += 1
            entry.touched_s = now_s
            self.set_use(key, entry, Use.ACTIVE)

    def end_pin(self, id: str, now_s: float) -> None:
        pin = self.pins.pop(id, None)
        if pin is not None:
            self._pinned[pin.project] -= max(1, len(pin.keys))
            for key in pin.keys:
                entry = self.entries[key]
                entry.pins, entry.touched_s = entry.pins - 1, now_s
                # otherwise a client could fill the leader's memory with blobs that it never sends
                if not (entry.pins or entry.was_stored):
                    self.set_use(key, entry, Use.NONE)
                    del self.entries[key]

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

    def set_use(self, key: Key, entry: CatalogEntry, use: Use) -> None:
        if entry.is_needed:
            self.needed_bytes[key.project] -= key.blob.size_bytes
        entry.use = use
        if entry.is_needed:
            self.needed_bytes[key.project] += key.blob.size_bytes

    def discard(self, key: Key, entry: CatalogEntry) -> None:
        """Let all holders remove a blob."""
        self.set_use(key, entry, Use.NONE)
        for holder in entry.holders:
            self.inventories[holder].to_remove.add(key)
        if not entry.holders:
            del self.entries[key]

    # ---- holders

    def holders(self, project: str, blob: Blob) -> Collection[str]:
        entry = self.entries.get(Key(project, blob))
        return entry.holders if entry else ()

    def begin_inventory(self, holder: str, series: str, machine: str, now_s: float) -> Inventory:
        self.forget_inventory(holder)
        inventory = self.inventories[holder] = Inventory(series, machine, now_s, now_s)
        return inventory

    def forget_inventory(self, holder: str) -> None:
        inventory = self.inventories.pop(holder, None)
        if inventory is not None:
            for key in inventory.keys:
                self.entries[key].holders.discard(holder)

    def add_copy(self, holder: str, key: Key, now_s: float) -> None:
        entry, inventory = self.entry(key, now_s), self.inventories[holder]
        if holder not in entry.holders:
            entry.holders.add(holder)
            entry.was_stored = True
            inventory.keys.add(key)
            inventory.size_bytes += key.blob.size_bytes

    def remove_copy(self, holder: str, key: Key) -> None:
        inventory = self.inventories[holder]
        if key in inventory.keys:
            inventory.keys.remove(key)
            inventory.size_bytes -= key.blob.size_bytes
            self.entries[key].holders.remove(holder)
