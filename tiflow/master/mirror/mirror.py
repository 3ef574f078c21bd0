"""Access to the metadata database. Every master can read it, and the leader also writes to it."""

from collections.abc import Callable, Container
from typing import Any, TypeVar

import sqlalchemy as sa

from tiflow.daemon.threads import BoundedThreads
from tiflow.errors import Unavailable
from tiflow.master.archive.copy import ArchiveCopy
from tiflow.master.mirror.mirror_source import MirrorSource
from tiflow.master.replica.machine import ReplicaMachine
from tiflow.meta.connection import reader_of
from tiflow.meta.projector import Projector
from tiflow.meta.queries import MirrorReader
from tiflow.meta.records import ArchivedJob
from tiflow.meta.tables import shown
from tiflow.sched.machine import Applied
from tiflow.spec.model import Millis

READ_THREADS_MAX = 2  #: a database that hangs can block only these threads
HIDDEN_MAX = 10_000  #: deletions that reads take into account before the database has them

T = TypeVar("T")


class Mirror:
    """The metadata database during one term. On a follower, `term` is 0, and only `read` is used."""

    def __init__(
        self,
        engine: sa.Engine,
        cluster_id: str,
        term: int,
        machine: ReplicaMachine,
        copy: ArchiveCopy,
        kept_from_ms: Callable[[], Millis],
    ) -> None:
        self._source = MirrorSource(machine, copy)
        self.projector = Projector(engine, cluster_id, term, self._source, kept_from_ms)
        self._engine = engine
        self._cluster_id = cluster_id
        self._term = term
        self._machine = machine
        self._copy = copy
        self._url = shown(engine.url)
        self._reading = BoundedThreads(READ_THREADS_MAX)

    @property
    def refused(self) -> Container[int]:
        """The uids of the jobs that the database rejects."""
        return self.projector.refused

    async def run(self) -> None:
        """Write to the database until canceled."""
        self._machine.listeners.append(self._follow)
        try:
            await self.projector.run()
        finally:
            self._machine.listeners.remove(self._follow)

    def _follow(self, applied: Applied) -> None:
        self._source.follow(applied)
        self.projector.wake()

    async def read(self, work: Callable[[MirrorReader], T]) -> T:
        """Run a query in a thread. Raises Unavailable."""
        if self.projector.error:
            raise Unavailable(f"the metadata database is not responding: {self.projector.error}")
        written, hidden = self.projector.position.archived, []
        if self._term and written < self._source.position().archived:  # the database learns of deletions later
            hidden = await self._copy.read(lambda file: file.deletions(written, HIDDEN_MAX))
        reader = reader_of(self._engine, self._cluster_id, hidden, is_indexed=self.projector.is_indexed)
        return await self._reading.run(lambda: work(reader))

    async def confirm(self, jobs: list[ArchivedJob]) -> list[ArchivedJob]:
        """Return the archived jobs of which the database has this version, and queue the other jobs for writing.

        The projector's position is no proof, because the database may just have been reverted to a backup.

        Raises:
            Unavailable: The database does not answer.
        """
        if not self.projector.contacted:  # the database may belong to another history, with the same changes
            return []
        stored = await self.read(lambda history: history.changes([job.uid for job in jobs]))
        self._source.write_again(job.uid for job in jobs if stored.get(job.uid) != job.change)
        self.projector.wake()
        return [job for job in jobs if stored.get(job.uid) == job.change]

    def status(self) -> dict[str, Any]:
        """Describe the availability and the lag of the metadata database, as fields of `MetadataInfo`."""
        projector, masters = self.projector, self._source.position()
        behind = self._source.unwritten + projector.uncompared
        behind += max(0, masters.archived - projector.position.archived)
        state = "unavailable" if projector.error else "available"
        notes = [projector.revert_note]
        if projector.refused:
            uid, reason = next(iter(projector.refused.items()))
            notes.append(f"the database rejects the job with uid {uid} ({reason}); check its max_allowed_packet")
        return {
            "state": state if projector.contacted else "starting",
            "url": self._url,
            "revision": projector.position.revision,
            "behind": behind,
            "lag_s": round(projector.lag_s) if behind else 0,
            "refused": len(projector.refused),
            "error": projector.error,
            "note": "; ".join(filter(None, notes)),
        }
