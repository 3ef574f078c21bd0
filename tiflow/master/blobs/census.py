"""Statistics about blobs: how much data each project has, and which needed blobs lack copies. No I/O."""

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping
from heapq import nsmallest
from itertools import islice

from msgspec import Struct

from tiflow.daemon.pacing import in_slices
from tiflow.master.blobs.catalog import BlobGroup, Catalog
from tiflow.sched.state.state import State
from tiflow.spec.data.blobs import Key, Use

#: a blob is `degraded` if it has too few copies, and `lost` if no running holder has one
RISKS = ("lost", "degraded")
OVERDUE_S = 60.0  #: a repair, or the restart of a holder, normally ends sooner
JOBS_MAX = 3


class Risk(Struct):
    """The blobs of a project that lack copies for more than OVERDUE_S."""

    project: str
    state: str  #: one of RISKS
    keys: set[Key]
    jobs: list[str]  #: ids of some unfinished jobs that need them


class Census:
    """Statistics about blobs, as of the last sweep. A new leader has none until holders and clients report."""

    def __init__(self, catalog: Catalog) -> None:
        self._catalog = catalog
        self.knows_copies = False
        self.knows_projects = False
        self.counts: Mapping[str, int] = dict.fromkeys(RISKS, 0)  #: blobs, by risk
        self.overdue: list[Risk] = []
        self._since_s: dict[Key, float] = {}  #: since when each blob has lacked copies

    def note_reports(self, *, are_uses_known: bool) -> None:
        """Mark the statistics as known, because the holders have had the time to report their blobs."""
        self.knows_copies = True
        self.knows_projects |= are_uses_known

    def clear(self) -> None:
        """Note that there are no blobs."""
        self._since_s, self.counts, self.overdue = {}, dict.fromkeys(RISKS, 0), []

    def project_bytes(self, project: str) -> int | None:
        """Return the size of the needed blobs of a project, without copies; None if unknown."""
        return self._catalog.needed_bytes[project] if self.knows_projects else None

    def holder_bytes(self, holder: str) -> int | None:
        """Return the size of the blobs of a holder that is connected; None if unknown."""
        inventory = self._catalog.inventories.get(holder)  # an empty store sends no reports
        if inventory:
            return inventory.size_bytes
        return 0 if self.knows_copies else None

    async def count(
        self,
        unsafe: Iterable[BlobGroup],
        is_used: Callable[[Key], bool],
        is_located: Callable[[Key], bool],
        live: Collection[str],
        now_s: float,
    ) -> list[Risk]:
        """Count the blobs of unfinished work that are lost or have too few copies. Return the blobs that have been in
        this condition for more than OVERDUE_S, grouped for `name_jobs`.

        `is_used` says whether a job or a schedule needs a blob, and `is_located` whether all its copies are known. To
        a new leader, all blobs seem lost at first, so it counts a blob only after locating it."""
        since_s: dict[Key, float] = {}
        counts, overdue = Counter(dict.fromkeys(RISKS, 0)), dict[tuple[str, str], set[Key]]()
        keys = [key for group in unsafe if group.use is Use.ACTIVE for key in group.keys]
        async for entry in in_slices(filter(None, map(self._catalog.entries.get, keys))):
            key = entry.key
            if not (self.knows_copies or key in self._since_s or is_located(key)):
                continue
            if entry.was_stored or is_used(key):  # otherwise a client is still sending it
                state = "lost" if entry.holders.isdisjoint(live) else "degraded"
                counts[state] += 1
                since_s[key] = self._since_s.get(key, now_s)
                if now_s - since_s[key] > OVERDUE_S:
                    overdue.setdefault((key.project, state), set()).add(key)
        self._since_s, self.counts = since_s, counts
        return [Risk(*which, keys, []) for which, keys in sorted(overdue.items())]

    async def name_jobs(self, risks: list[Risk], state: State, jobs: Mapping[Key, Iterable[int]]) -> None:
        """Store `risks` as `overdue`, with the ids of affected jobs. `jobs` has the uids that need each blob."""
        for risk in risks:
            uids: set[int] = set()
            async for key in in_slices(risk.keys):
                uids.update(islice(jobs.get(key, ()), JOBS_MAX))
            found = filter(None, map(state.calls.get, nsmallest(JOBS_MAX, uids)))
            risk.jobs = [job.request.id for job in found if job.outcome is None]
        self.overdue = risks
