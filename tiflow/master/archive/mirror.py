"""Access to the metadata database. Every master can read it, and the leader also writes to it."""

from collections.abc import Callable
from typing import Any, TypeVar

import sqlalchemy as sa

from tiflow.daemon.threads import Threads
from tiflow.errors import Unavailable
from tiflow.master.archive.mirror_source import MirrorSource
from tiflow.meta.projector import Projector
from tiflow.meta.queries import History
from tiflow.meta.tables import shown
from tiflow.sched.state.model import ArchivedJob

READ_THREADS_MAX = 2  #: a database that hangs can block only these threads

T = TypeVar("T")


class Mirror:
    """The metadata database during one term. A follower only uses `read`."""

    def __init__(self, engine: sa.Engine, cluster_id: str, term: int, source: MirrorSource) -> None:
        self.projector = Projector(engine, cluster_id, term, source)
        self._url = shown(engine.url)
        self._source = source
        self._history = History(engine, cluster_id)
        self._reading = Threads(READ_THREADS_MAX)

    async def run(self) -> None:
        """Write to the database until canceled."""
        await self.projector.run()

    async def read(self, work: Callable[[History], T]) -> T:
        """Run a query in a thread. Raises Unavailable."""
        if self.projector.error:
            raise Unavailable(f"the metadata database is not responding: {self.projector.error}")
        return await self._reading.run(lambda: work(self._history))

    async def confirm(self, jobs: dict[ArchivedJob, int]) -> dict[ArchivedJob, int]:
        """Return the archived jobs that the database stores at the given `mod_revision`, and queue the other jobs for
        writing. The projector's position is no proof, because the database may just have been reverted to a backup.
        Raises Unavailable."""
        if not self.projector.contacted:  # the database may belong to another history, with the same uids
            return {}
        stored = await self.read(lambda history: history.archived_revisions([job.uid for job in jobs]))
        confirmed = {job: revision for job, revision in jobs.items() if stored.get(job.uid) == revision}
        self._source.write_again([job.uid for job in jobs if job not in confirmed])
        self.projector.wake()
        return confirmed

    def status(self) -> dict[str, Any]:
        """Return the fields of `MetadataInfo` that describe the database."""
        projector, masters = self.projector, self._source.position()
        behind = max(0, masters.revision - projector.position.revision)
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
