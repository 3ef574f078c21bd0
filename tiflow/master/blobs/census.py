"""Statistics about blobs: how much data each project has, and which needed blobs lack copies. No I/O."""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping

from msgspec import Struct

from tiflow.daemon.pacing import in_slices
from tiflow.master.blobs.catalog import Catalog, CatalogEntry
from tiflow.sched.state.state import State
from tiflow.spec.data.blobs import Key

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
    """The result of the last sweep. A new leader knows nothing until holders and clients have reported to it."""

    def __init__(self, catalog: Catalog) -> None:
        self._catalog = catalog
        self.knows_copies = False
        self.knows_projects = False
        self.counts: Mapping[str, int] = dict.fromkeys(RISKS, 0)  #: blobs, by risk
        self.overdue: list[Risk] = []
        self._spare = 0  #: blobs of ended jobs
        self._found: dict[tuple[str, str], Risk] = {}  #: the next `overdue`, by project and state
        self._since_s: dict[Key, float] = {}  #: since when each blob has lacked copies

    def note_reports(self, *, are_pins_known: bool) -> None:
        """Note that the holders have had the time to report. A blob without a known use may still have a pin."""
        self.knows_copies = True
        if not self.knows_projects:
            unneeded = sum(not entry.is_needed for entry in self._catalog.entries.values())
            self.knows_projects = are_pins_known or unneeded <= self._spare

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
        unsafe: Iterable[Key],
        used: set[Key],
        live: Collection[str],
        spare: int,
        now_s: float,
    ) -> None:
        """`unsafe`: needed blobs of the catalog that lack copies. `used`: the blobs of jobs and schedules, which may
        not be in the catalog. `spare`: the number of blobs of ended jobs. Call `name_jobs` next."""
        entries, absent = self._catalog.entries, CatalogEntry(now_s)
        since_s: dict[Key, float] = {}
        counts, overdue = Counter(dict.fromkeys(RISKS, 0)), dict[tuple[str, str], set[Key]]()
        async for key in in_slices({*unsafe, *used.difference(entries)}):
            entry = entries.get(key, absent)
            if entry.was_stored or key in used:  # otherwise a client is still sending it
                state = "lost" if entry.holders.isdisjoint(live) else "degraded"
                counts[state] += 1
                since_s[key] = self._since_s.get(key, now_s)
                if now_s - since_s[key] > OVERDUE_S:
                    overdue.setdefault((key.project, state), set()).add(key)
        self._found = {which: Risk(*which, keys, []) for which, keys in sorted(overdue.items())}
        self._spare = spare
        self._since_s, self.counts = since_s, counts

    async def name_jobs(self, state: State, jobs: Mapping[int, Collection[Key]]) -> None:
        """Publish the overdue blobs. `jobs`: the blobs of jobs, by uid."""
        if not self._found:
            self.overdue = []
            return
        async for uid, keys in in_slices(list(jobs.items())):
            job = state.calls.get(uid)
            if job is not None and job.outcome is None:
                for risk in filter(None, (self._found.get((job.request.project, name)) for name in RISKS)):
                    if len(risk.jobs) < JOBS_MAX and not risk.keys.isdisjoint(keys):
                        risk.jobs.append(job.request.id)
        self.overdue = list(self._found.values())
