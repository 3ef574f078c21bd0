"""A leader with one holder, for tests of blobs without processes."""

import asyncio
import math
from hashlib import sha256
from pathlib import Path
from unittest.mock import Mock

from msgspec.structs import replace

from tests.support.replica import lone_replica
from tiflow.config.master import MasterConfig
from tiflow.errors import Unavailable
from tiflow.master.blobs.replicator import BlobReplicator
from tiflow.meta.archive_blobs import BlobChange, BlobFeed
from tiflow.rpc.api.blobs import ExpectBlobs, ReportBlobs, WriteBlobs
from tiflow.sched.machine import Machine
from tiflow.sched.state.cluster import History
from tiflow.sched.state.state import State
from tiflow.spec.data.blobs import BlobPart, Key, Orders, Use
from tiflow.spec.model import Blob
from tiflow.store.files import BlobFiles
from tiflow.store.holder import Holder
from tiflow.store.local import Store

NOW_MS, KEEP_MS = 1 << 40, MasterConfig().data.keep.ms


def key_of(data: bytes) -> Key:
    return Key("p", Blob(sha256(data).hexdigest(), len(data)))


def set_lineage(state: State, lineage: str) -> None:
    """Each letter is a history."""
    state.cluster[0] = replace(state.cluster_row, histories=tuple(map(History, lineage)))


class FakeArchive:
    """The blobs of an archive, for one leader."""

    has_jobs, has_lost_jobs, is_readable = True, False, True

    def __init__(self) -> None:
        self._changes: list[BlobChange] = []

    def add(self, key: Key, use: Use, ended_at_ms: int = NOW_MS) -> None:
        self._changes.append(BlobChange(key, use, ended_at_ms, 1))

    def remove(self, key: Key, use: Use) -> None:
        self._changes.append(BlobChange(key, use, 0, -1))

    async def read_blobs(self, feed: BlobFeed) -> bool:
        if not self.is_readable:
            raise Unavailable("not complete")
        feed.changes += self._changes
        self._changes, feed.is_complete = [], True
        return True


class World:
    """One master, which is its own holder. `on_reply` runs between the leader's decision and its arrival."""

    def __init__(self, directory: Path, lineage: str = "a") -> None:
        self.files = BlobFiles(str(directory / "blobs"), 0)
        self.holder = Holder("m:1", Store("master m", self.files), Mock(), self._report)
        self.holder.store.join(list(lineage))
        machine, config = Machine(), MasterConfig(advertise_addr="m:1")
        set_lineage(machine.state, lineage)
        self.replica = lone_replica(machine, proposer=Mock(wall_ms=lambda: NOW_MS), config=config)
        self.archive = FakeArchive()
        self.sessions: dict[str, Mock] = {}
        self.replicator = BlobReplicator(self.replica, self.sessions, self.archive)
        self.replicator._settled_s = 0
        self.on_reply = asyncio.Event()
        self.on_reply.set()
        self.has_ordered = asyncio.Event()
        self.loses_reply = False
        self.reports: list[ReportBlobs] = []

    async def _report(self, report: ReportBlobs) -> Orders:
        self.reports.append(report)
        orders = self.replicator.take_report(report)
        if orders.remove:
            self.has_ordered.set()
            await self.on_reply.wait()
            if self.loses_reply:
                raise Unavailable("lost")
        return orders

    async def put(self, data: bytes, project: str = "p") -> Key:
        key = Key(project, key_of(data).blob)
        await self.holder.expect_blobs(ExpectBlobs("m:1", project, (key.blob,)))
        await self.holder.write_blobs(WriteBlobs("m:1", project, (BlobPart(key.blob, 0, data),)))
        await self.holder._report()
        return key

    async def collect(self) -> None:
        """Let the leader remove all that it can."""
        await self.holder.open()
        for _ in range(3):
            await self.holder._report()
            await self.replicator.sweep()
        await self.holder._report()

    def discard(self, key: Key) -> None:
        self.replicator.catalog.discard(self.replicator.catalog.entries[key])

    def has(self, key: Key) -> tuple[bool, bool]:
        """Return whether the file exists, and whether the leader thinks so."""
        return Path(self.files.path(key)).exists(), bool(self.replicator.catalog.holders(*key))

    def stored(self) -> set[Key]:
        return set(self.files.scan())


def old_store(directory: Path, count: int) -> tuple[World, set[Key]]:
    """Return a new leader whose holder has just started with blobs of 10 bytes."""
    world, keys = World(directory), set()
    world.replicator._began_s = -math.inf
    world.files.open(["a"])
    world.files.make_directory("p")
    for data in (b"%10d" % number for number in range(count)):
        path_of(world, key_of(data)).write_bytes(data)
        keys.add(key_of(data))
    return world, keys


def path_of(world: World, key: Key) -> Path:
    return Path(world.files.path(key))


def report(world: World, holder: str, *added: Key, **fields: object) -> Orders:
    return world.replicator.take_report(ReportBlobs(holder, "a", "series", machine=holder, added=added, **fields))


def add_executor(world: World, uid: str) -> None:
    world.sessions[uid] = Mock(machine=uid, host=uid, draining=False)
    report(world, uid, is_first=True)
