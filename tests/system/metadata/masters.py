"""A master with its real state machine, archive and mirror, but without Raft: an action is applied at once."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from msgspec.structs import replace

from tests.system.metadata.conftest import CLUSTER
from tests.system.metadata.projectors import until
from tests.unit.sched.support import Cluster
from tiflow.daemon.tasks import Scope
from tiflow.master.admission import admission, starting
from tiflow.master.archive.archive import Archive, Retention
from tiflow.master.archive.copy import ArchiveCopy
from tiflow.master.mirror.mirror import Mirror
from tiflow.master.replica.machine import ReplicaMachine
from tiflow.meta.archive_expiry import Keep
from tiflow.meta.archive_file import ArchiveFile
from tiflow.meta.tables import open_engine
from tiflow.sched.actions import cancel_and_pause
from tiflow.sched.actions.duplicates import repeated_starts
from tiflow.sched.leader import ARCHIVE_EVERY_MS, Action, SchedulerLeader
from tiflow.sched.state.calls import Call
from tiflow.sched.state.cluster import Bounds
from tiflow.spec.model import Command, JobSpec, TaskSpec

#: Each archived job is due at once, but the test decides when the leader looks for due jobs.
AT_ONCE = Retention(Keep(0, 0), 1 << 30, lambda: True)
TASK = TaskSpec(Command(("true",)))


class Master:
    """It is also its own proposer."""

    def __init__(self, directory: Path, cluster_id: str = CLUSTER) -> None:
        directory.mkdir(exist_ok=True)
        self.cluster = cluster = Cluster(checks=False)
        cluster.machine = self.machine = ReplicaMachine(Bounds(ended_kept_ms=0))
        self.state = self.machine.state
        self._may_archive = False
        cluster.leader = SchedulerLeader(self.state, cluster.conditions, may_archive=lambda: self._may_archive)
        self._cluster_id = cluster_id
        self._term = 0
        self._copy = ArchiveCopy(ArchiveFile(directory), self.machine, SimpleNamespace(addresses=[]))

    async def propose(self, action: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        await asyncio.sleep(0)
        return self.cluster.run(action, *args, **kwargs)

    propose_internal = propose

    def enqueue(self, action: Action) -> None:
        self.cluster.run(action)

    def wall_ms(self) -> int:
        return self.cluster.clock.wall_ms + 1

    def start(self, id: str, project: str = "default", arguments: str = "", **fields: Any) -> Call:
        """Start a command. `fields` are those of its task spec."""
        admitted = admission.admit(JobSpec(id, replace(TASK, **fields), project=project, arguments=arguments), "")
        token = repeated_starts.Token(f"client-{self.state.revision}", 1, self.cluster.now_ms)
        return self.cluster[self.cluster.run(starting.start, admitted, token).uid]

    def ended(self, id: str, project: str = "default", **fields: Any) -> Call:
        """Start a command, and cancel it."""
        job = self.start(id, project, **fields)
        self.cluster.run(cancel_and_pause.cancel, job.request.id)
        self.cluster.now_ms += 1
        return self.cluster[job.uid]

    def archive_ended(self) -> None:
        self._may_archive = True
        self.cluster.advance(3 * ARCHIVE_EVERY_MS)
        self._may_archive = False

    @asynccontextmanager
    async def leading(
        self, url: str = "", *, writes: bool = True, kept_from_ms: int = 0, **retention: object
    ) -> AsyncIterator[Archive]:
        """Run a term, in which the projector runs unless `writes` is false."""
        self._term += 1
        machine, copy = self.machine, self._copy
        engine = open_engine(url) if url else None
        mirror = engine and Mirror(engine, self._cluster_id, self._term, machine, copy, lambda: kept_from_ms)
        async with Scope("term") as scope:
            scope.spawn(copy.run())
            if mirror and writes:
                scope.spawn(mirror.run())
            yield Archive(machine, self, copy, mirror, replace(AT_ONCE, **retention))
            await until(lambda: copy.require(self.state.cluster_row.archive_changes))
        if engine:
            engine.dispose()


async def mirrored(archive: Archive) -> None:
    """Wait until the database has everything."""
    archive.mirror.projector.wake()
    await until(lambda: archive.mirror.status()["state"] == "available" and not archive.mirror.status()["behind"])
