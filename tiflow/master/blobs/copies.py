"""Decides which holders get the copies of a blob. No I/O."""

from collections.abc import Callable, Collection, Mapping
from operator import attrgetter
from typing import NamedTuple

from tiflow.daemon.pacing import in_slices
from tiflow.master.blobs.catalog import BlobGroup, Catalog

COPIES = 2
_MACHINE, _HOST = attrgetter("machine"), attrgetter("host")


class CopyTarget(NamedTuple):
    """A holder that can keep copies: it is neither gone nor about to leave."""

    holder: str
    machine: str
    is_master: bool
    size_bytes: int
    projects: tuple[str, ...] = ()  #: see `Dedication.projects`
    host: str = ""  #: of its address. Clones of a running machine have the same `machine`, and differ only in this

    def takes(self, project: str) -> bool:
        return not self.projects or project in self.projects


def _spread(places: Collection[CopyTarget]) -> tuple[int, int, int]:
    """Count the holders, their machines and their hosts, each up to COPIES."""
    machines, hosts = set(map(_MACHINE, places)), set(map(_HOST, places))
    return min(COPIES, len(places)), min(COPIES, len(machines)), min(COPIES, len(hosts))


class Places:
    """The executors and masters that can store copies of blobs now. `live` names those with recent reports.

    An executor that is dedicated to other projects is no place for a blob. Neither its copy nor its machine counts.
    """

    def __init__(self, places: Mapping[str, CopyTarget], live: Collection[str]) -> None:
        self.all, self.live = places, live
        self._goals: dict[str, tuple[int, int, int]] = {}

    def _goal(self, project: str) -> tuple[int, int, int]:
        """Return how many copies the blobs of a project need, on how many machines, and at how many hosts."""
        if project not in self._goals:
            self._goals[project] = _spread([place for place in self.all.values() if place.takes(project)])
        return self._goals[project]

    def layout(self) -> object:
        """Return a summary of the holders and their machines. When it changes, cached answers of `is_safe` are
        stale."""
        projects = {""}.union(*(place.projects for place in self.all.values()))  # "": all other projects
        live = {
            (one.holder, one.machine, one.host, one.projects) for one in self.all.values() if one.holder in self.live
        }
        return {project: self._goal(project) for project in projects}, live

    def of(self, group: BlobGroup, without: str = "") -> list[CopyTarget]:
        """Return the places that have a copy that counts."""
        places = (self.all[holder] for holder in group.holders if holder in self.all and holder in self.live)
        return [place for place in places if place.holder != without and place.takes(group.project)]

    def is_safe(self, group: BlobGroup, without: str = "") -> bool:
        """Whether the blobs would survive the loss of any one machine, provided that the cluster has several. A
        schedule's blobs must also survive the loss of all executors."""
        copies = self.of(group, without)
        if group.is_scheduled and not any(place.is_master for place in copies):
            return False
        return _spread(copies) == self._goal(group.project)

    def _overlap(self, project: str, place: CopyTarget, copies: Collection[CopyTarget]) -> tuple[bool, bool]:
        """Whether a place shares its machine, and whether it shares its host, with copies that need another one."""
        goal, reached = self._goal(project), _spread([place, *copies])
        return bool(copies) and reached[1] < goal[1], bool(copies) and reached[2] < goal[2]

    def candidates(self, group: BlobGroup) -> list[CopyTarget]:
        """Return the places where a copy would make the blobs safer. Executors and emptier places come first."""
        copies = self.of(group)
        found = [place for place in self.all.values() if place not in copies and place.takes(group.project)]
        overlaps = {place: self._overlap(group.project, place, copies) for place in found}
        if group.is_scheduled and not any(place.is_master for place in copies):
            return sorted((one for one in found if one.is_master), key=lambda one: (overlaps[one], one.size_bytes))
        least = min(overlaps.values(), default=None)
        return sorted(
            (one for one in found if overlaps[one] == least), key=lambda one: (one.is_master, one.size_bytes)
        )

    def first_holders(self, project: str, accepts: Callable[[str], bool], preferred: str = "") -> list[str]:
        """Choose where to store a new blob: on `preferred` first, then on executors, the emptiest first."""
        chosen: list[CopyTarget] = []
        count = self._goal(project)[0]
        for place in sorted(
            self.all.values(), key=lambda one: (one.holder != preferred, one.is_master, one.size_bytes)
        ):
            is_apart = len(chosen) < count and not any(self._overlap(project, place, chosen))
            if is_apart and place.takes(project) and accepts(place.holder):
                chosen.append(place)
        return [place.holder for place in chosen]


class UnsafeGroups:
    """Finds the groups of blobs that lack copies. It checks new groups, and all groups when the holders change."""

    def __init__(self, catalog: Catalog) -> None:
        self._catalog = catalog
        self._groups: set[BlobGroup] = set()
        self._layout: object = None

    async def find(self, places: Places) -> list[BlobGroup]:
        """Return the groups of blobs that lack copies, the most important first."""
        new_groups, layout = self._catalog.new_groups, places.layout()
        if layout != self._layout:
            new_groups.update(self._catalog.groups.values())
            self._layout = layout
        async for group in in_slices(list(new_groups)):
            new_groups.discard(group)
            if group.wants_copies and not places.is_safe(group):
                self._groups.add(group)
            else:
                self._groups.discard(group)
        self._groups = {group for group in self._groups if group.keys}
        return sorted(self._groups, key=lambda group: -group.use)
