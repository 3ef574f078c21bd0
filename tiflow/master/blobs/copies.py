"""Decides which holders get the copies of a blob. No I/O."""

from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

from tiflow.master.blobs.catalog import CatalogEntry

COPIES = 2


class CopyTarget(NamedTuple):
    """A holder that can keep copies: it is neither gone nor about to leave."""

    holder: str
    machine: str
    is_master: bool
    size_bytes: int


class Places:
    """All places at one moment, by holder. `live`: the holders whose reports are recent."""

    def __init__(self, places: Mapping[str, CopyTarget], live: Collection[str]) -> None:
        self.all, self.live = places, live
        self._copies = min(COPIES, len(places))
        self._machines = min(COPIES, len({place.machine for place in places.values()}))

    def of(self, holders: Iterable[str]) -> list[CopyTarget]:
        return [self.all[holder] for holder in holders if holder in self.all and holder in self.live]

    def is_safe(self, entry: CatalogEntry, without: str = "") -> bool:
        """Whether a blob would survive the loss of any one machine, provided that the cluster has several. A
        schedule's blob must also survive the loss of all executors."""
        copies = self.of(entry.holders - {without})
        if entry.is_scheduled and not any(place.is_master for place in copies):
            return False
        return len(copies) >= self._copies and len({place.machine for place in copies}) >= self._machines

    def candidates(self, entry: CatalogEntry) -> list[CopyTarget]:
        """Return the places where a copy would make a blob safer. Executors and emptier places come first."""
        copies = self.of(entry.holders)
        used = {place.machine for place in copies} if self._machines > 1 else set()
        found = [place for place in self.all.values() if place not in copies]
        if entry.is_scheduled and not any(place.is_master for place in copies):
            return sorted(
                (one for one in found if one.is_master), key=lambda one: (one.machine in used, one.size_bytes)
            )
        return sorted(
            (one for one in found if one.machine not in used), key=lambda one: (one.is_master, one.size_bytes)
        )
