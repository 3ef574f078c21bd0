"""Fixtures: clusters of real nodes in one process, on free ports of the loopback interface."""

import asyncio
import json
import logging
import random
import time

import grpc
import pytest

from tests.unit.raft.groups import OurGroup, PlainGroup, patch_clock
from tiflow.master.server.grpc_server import SERVER_OPTIONS
from tiflow.raft.api import Member
from tiflow.raft.node import RaftConfig, RaftNode

#: long timeouts, because the nodes of a test share one event loop: while it or the machine is busy, they receive no
#: messages, and would depose a healthy leader
HEARTBEAT_MS, ELECTION_MS, FALLBACK_MS = 50, (5000, 6000), 6000
#: for tests that wait for a new leader and do not keep the event loop busy
SHORT_TIMEOUTS = {"election_timeout_ms": (1500, 2000), "leader_fallback_ms": 2000}
#: for tests that keep the event loop busy and need no election after the first
NO_TIMEOUTS = {"election_timeout_ms": (600_000, 700_000), "leader_fallback_ms": 700_000}


class History:
    """The state machine: a list of all applied entries."""

    def __init__(self):
        self.entries = []
        self.restored = 0

    def apply(self, entry):
        if entry == b"poison":
            raise ValueError("cannot apply this entry")
        self.entries.append(entry.decode())
        return len(self.entries)

    def snapshot(self):
        text = json.dumps(self.entries).encode()
        for start in range(0, len(text), 1000):
            yield text[start : start + 1000]

    def load(self, data):
        return lambda: self._restore(data)

    def _restore(self, data):
        self.entries = json.loads(data)
        self.restored += 1


async def until(condition, what, timeout_s=30.0):
    """Check a condition each millisecond until it is true. `what` describes it in the error message."""
    deadline = time.monotonic() + timeout_s
    while not condition():
        assert time.monotonic() < deadline, f"condition not met within {timeout_s} s: {what}"
        await asyncio.sleep(0.001)


class Cluster:
    """A cluster whose members can stop and restart on the same port."""

    def __init__(self, directory, names, **settings):
        self.directory = directory
        self.settings = settings
        self.names = list(names)
        self.ports = {}
        self.nodes = {}
        self.servers = {}
        self.machines = {}
        self.roles = {name: [] for name in names}

    @property
    def members(self):
        return tuple(Member(name, f"127.0.0.1:{self.ports[name]}") for name in self.names)

    def bind(self, name):
        server = self.servers[name] = grpc.aio.server(options=SERVER_OPTIONS)
        self.ports[name] = server.add_insecure_port(f"127.0.0.1:{self.ports.get(name, 0)}")

    def make(self, name, **settings):
        options = {
            "direct_address": "127.0.0.1:0",
            "heartbeat_ms": HEARTBEAT_MS,
            "election_timeout_ms": ELECTION_MS,
            "leader_fallback_ms": FALLBACK_MS,
            "members": self.members,
            "data_dir": str(self.directory / name),
            "fsync": False,
        }
        config = RaftConfig(name=name, **(options | self.settings | settings))
        self.machines[name] = History()
        node = RaftNode(config, self.machines[name])
        node.on_role(lambda role, term: self.roles[name].append((role, term)))
        return node

    async def start(self, *names, **settings):
        for name in names or self.names:
            if name not in self.servers:
                self.bind(name)
        for name in names or self.names:
            node = self.make(name, **settings)
            node.add_to_server(self.servers[name])
            await self.servers[name].start()
            await node.start()
            self.nodes[name] = node
        if set(self.nodes) == set(self.names):
            self.nodes[self.names[0]]._core._deadline = 0.0  # start the first election immediately

    async def stop(self, *names):
        for name in names or list(self.servers):
            if name in self.nodes:
                await self.nodes.pop(name).stop()
            await self.servers.pop(name).stop(0)

    @property
    def leaders(self):
        return [node for node in self.nodes.values() if node.is_leader]

    async def leader(self):
        """Wait until all running members know the same leader, and return it."""

        def agreed():
            names = {node.leader.name if node.leader else None for node in self.nodes.values()}
            return len(self.leaders) == 1 and names == {self.leaders[0].status().name}

        await until(agreed, "all members know the same leader")
        return self.leaders[0]

    def name_of(self, node):
        return node.status().name

    async def followers(self):
        leader = await self.leader()
        return [name for name, node in self.nodes.items() if node is not leader]

    async def agree(self, count):
        """Wait until every running member has applied `count` entries, and check that these are the same."""
        await until(
            lambda: all(len(self.machines[name].entries) == count for name in self.nodes),
            f"{count} entries applied by all, not { {n: len(m.entries) for n, m in self.machines.items()} }",
        )
        first, *others = (self.machines[name].entries for name in self.nodes)
        assert all(other == first for other in others)


@pytest.fixture
async def make_cluster(tmp_path):
    clusters = []

    def make(names=("m1", "m2", "m3"), **settings):
        clusters.append(Cluster(tmp_path, names, **settings))
        return clusters[-1]

    yield make
    for cluster in clusters:
        await cluster.stop()


@pytest.fixture(autouse=True)
def library_level():
    """Restore the log level of the library after each test."""
    logger = logging.getLogger("pysyncobj")
    level = logger.level
    yield
    logger.setLevel(level)


@pytest.fixture
async def cluster(make_cluster):
    cluster = make_cluster()
    await cluster.start()
    return cluster


@pytest.fixture(params=[pytest.param(PlainGroup, marks=pytest.mark.tier(3)), OurGroup], ids=["plain", "ours"])
def make_group(request, tmp_path, monkeypatch):
    """Create groups of the plain library in the first run of a test, and of our subclass in the second."""
    logging.getLogger("pysyncobj").setLevel(logging.CRITICAL + 1)
    clock = patch_clock(monkeypatch)
    random.seed(1)  # used by the library
    groups = []

    def make(names="ABC", machine=None, **options):
        kind = request.param
        if machine is not None:
            kind = type(kind.__name__, (kind,), {"machine": machine[kind.plain]})
        groups.append(kind(tmp_path, clock, names, **options))
        return groups[-1]

    yield make
    for group in groups:
        group.close()


@pytest.fixture
def group(make_group):
    return make_group()
