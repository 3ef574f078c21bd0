"""A simulated master: a member of tests.sim.raft with the real state machine, proposer and storage."""

import asyncio

from tests.sim.raft.member import Member
from tests.sim.raft.oracle import Violation
from tests.sim.storage.environment import MemoryArchive, SimPeers, ThreadedLoop
from tiflow.master.archive.archive import Archive, Retention
from tiflow.master.archive.copy import ArchiveCopy
from tiflow.master.mirror.mirror import Mirror
from tiflow.master.replica.machine import ReplicaMachine
from tiflow.master.replica.proposer import Proposer
from tiflow.meta.archive_expiry import Keep
from tiflow.raft.node import RaftNode
from tiflow.raft.storage.snapshot import HEAD, MAGIC
from tiflow.sched.entries import cluster_of


class WatchedMachine(ReplicaMachine):
    def __init__(self, name, world):
        super().__init__(world.bounds)
        self._name, self._model = name, world.model

    def apply(self, entry):
        applied = super().apply(entry)
        if applied is not None:
            self._model.applied(self._name, entry, self.state.revision)
        return applied


class Master(Member):
    def __init__(self, name, world, rng):
        super().__init__(name, world.names, world.oracle, world.network, rng)
        self.archive = MemoryArchive(name, self.disk)
        self.threads_slow_until = 0.0
        #: whether it has lost its archive, and not fetched all of it again. The archive is then behind its snapshot
        self.lost_archive = False
        self.lost_data = False  #: the same, or it has lost its whole disk
        self._world = world
        self._checked_snapshot = None

    def _new_node(self, config, clock):
        self.loop = ThreadedLoop(clock, self._thread_delay_s)
        self.loop.enter()
        self.machine = WatchedMachine(self.name, self._world)
        peers = SimPeers(self, self._world)
        self.copy = ArchiveCopy(self.archive, self.machine, peers)
        node = RaftNode(config, self.machine, rng=self.rng, external=self.copy)
        self.proposer = Proposer(node, self.machine, self)
        self.proposer.may_archive = self.copy.has_room
        node.on_role(self._on_role)
        self.jobs = self.mirror = self._leading = None
        self._one_term = asyncio.Lock()
        return node

    def start(self, *arguments):
        super().start(*arguments)
        self.loop.create_task(self.copy.run())

    def die(self, *, power):
        super().die(power=power)
        self.loop.close()
        self.check_storage()

    def _on_role(self, role, term):
        self.jobs = None
        if self._leading is not None:
            self._leading.cancel()
        if role == "leader":
            self._leading = self.loop.create_task(self._lead(term))

    async def _lead(self, term):
        async with self._one_term, self.proposer.leading():
            machine, copy, world = self.machine, self.copy, self._world
            age_ms, size_bytes = world.archive_limits
            retention = Retention(Keep(age_ms, age_ms), size_bytes, self.is_trusted)
            if world.database is None:
                self.jobs = Archive(machine, self.proposer, copy, None, retention)
                await asyncio.Event().wait()
            self.mirror = Mirror(world.database, "cluster", term, machine, copy, lambda: 0)
            self.jobs = Archive(machine, self.proposer, copy, self.mirror, retention)
            await self.mirror.run()

    def is_trusted(self):
        return True

    def now_ms(self):
        return int(self._world.clock.now * 1000)

    def _thread_delay_s(self):
        slow_s = max(0.0, self.threads_slow_until - self._world.clock.now)
        return self.rng.random() * (slow_s + self.rng.choice((0.0, 0.0, 0.0, 0.0, 0.0, 0.0, 0.001, 0.02)))

    def check_storage(self):
        if self.copy.note:
            raise Violation(f"{self.name}: {self.copy.note}")
        snapshot = self.disk.names.get("snapshot")
        if snapshot not in (None, self._checked_snapshot) and not self.lost_archive:
            self._checked_snapshot = snapshot
            needed = cluster_of(bytes(snapshot.data[len(MAGIC) + HEAD.size :])).archive_changes
            # A master that is behind the horizon of its peers starts again, even if a snapshot is just being saved.
            if needed > max(self.archive.written, self.archive.written_before):
                raise Violation(f"the snapshot of {self.name} needs change {needed}; it has {self.archive.written}")
