"""A master with its real state machine, archive and mirror, but without Raft: a command is applied at once."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace

from msgspec.structs import replace

from tests.system.metadata.conftest import CLUSTER
from tests.system.metadata.test_projector import until
from tests.unit.sched.support import Cluster
from tiflow.daemon.tasks import Scope
from tiflow.master.archive.archive import Archive, Retention
from tiflow.master.archive.copy import ArchiveCopy
from tiflow.master.archive.mirror import Mirror
from tiflow.master.archive.mirror_source import MirrorSource
from tiflow.meta.archive_file import ArchiveFile, Keep
from tiflow.meta.tables import open_engine
from tiflow.sched.state.commands import AnyCommand

#: Each ended job is due at once, but the test decides when the leader looks for due jobs.
AT_ONCE = Retention(0, Keep(0, 0), 1 << 30, lambda: True)


class Master:
    def __init__(self, directory: Path, cluster_id: str = CLUSTER) -> None:
        directory.mkdir(exist_ok=True)
        self.cluster = Cluster()
        self.state = self.cluster.state
        self._cluster_id = cluster_id
        self._term = 0
        peers = SimpleNamespace(addresses=[])
        self._copy = ArchiveCopy(ArchiveFile(directory), self.cluster.machine, peers)

    async def propose(self, command: AnyCommand, term: int | None = None) -> object:
        await asyncio.sleep(0)
        return self.cluster.apply(command)

    def wall_ms(self) -> int:
        return self.cluster.now_ms + 1

    @asynccontextmanager
    async def leading(self, url: str = "", *, writes: bool = True, **retention: object) -> AsyncIterator[Archive]:
        """Run a term, in which the projector runs unless `writes` is false."""
        self._term += 1
        machine, copy = self.cluster.machine, self._copy
        engine = open_engine(url) if url else None
        mirror = engine and Mirror(engine, self._cluster_id, self._term, MirrorSource(machine, copy))
        async with Scope("term") as scope:
            scope.spawn(copy.run())
            if mirror and writes:
                scope.spawn(mirror.run())
            yield Archive(machine, self, copy, mirror, replace(AT_ONCE, **retention), self._term)
            await until(lambda: copy.require(self.state.archived))
        if engine:
            engine.dispose()


async def mirrored(archive: Archive) -> None:
    """Wait until the database has everything."""
    archive.mirror.projector.wake()
    await until(lambda: archive.mirror.status()["state"] == "available" and not archive.mirror.status()["behind"])
