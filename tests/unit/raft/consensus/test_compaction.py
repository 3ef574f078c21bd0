"""The size limit of the log on disk (docs/contributing/architecture.md)."""

import asyncio

import pytest

from tests.unit.raft import conftest
from tests.unit.raft.conftest import until
from tiflow.raft.consensus.library import RaftLimits

TRIGGER_BYTES, ENTRY_BYTES, ENTRIES = 2 << 20, 8 << 10, 6_000
RECORD_BYTES = 64  #: upper limit of the overhead per record

#: while a snapshot is written, there are two segments, each with the kept and the new entries
LIMIT_BYTES = 2 * (TRIGGER_BYTES + RaftLimits().kept_bytes + 2 * 64 * ENTRY_BYTES) + ENTRIES * RECORD_BYTES


class Counter:
    """A state machine with a small state."""

    def __init__(self):
        self.entries = []

    def apply(self, entry):
        self.count = getattr(self, "count", 0) + 1
        return self.count

    def snapshot(self):
        yield b"%d" % self.count

    def load(self, data):
        return lambda: self._restore(data)

    def _restore(self, data):
        self.count = int(data)


def wal_bytes(directory):
    total = 0
    for path in directory.glob("journal-*"):
        try:
            total += path.stat().st_size
        except FileNotFoundError:  # removed in the meantime
            continue
    return total


@pytest.mark.tier(2)
@pytest.mark.parametrize("limit", [{"snapshot_bytes": TRIGGER_BYTES}, {"snapshot_entries": 256}])
async def test_the_size_of_the_wal_is_limited_even_while_a_follower_is_down(make_cluster, monkeypatch, limit):
    monkeypatch.setattr(conftest, "History", Counter)
    cluster = make_cluster(**limit)
    await cluster.start()
    leader = await cluster.leader()
    down, _ = await cluster.followers()
    await leader.propose(b"x" * ENTRY_BYTES)
    await until(
        lambda: cluster.nodes[down].status().applied_index == leader.status().applied_index, "all have applied it"
    )
    await cluster.stop(down)
    worst = dict.fromkeys(cluster.nodes, 0)

    def is_idle(node) -> bool:
        return node.status().applied_index == leader.status().applied_index and not node._snapshots.saving

    for _ in range(ENTRIES // 64):
        await asyncio.gather(*(leader.propose(b"x" * ENTRY_BYTES) for _ in range(64)))
        for name in worst:
            worst[name] = max(worst[name], wal_bytes(cluster.directory / name))
        # otherwise the size would depend on how many batches arrive while a thread writes a snapshot
        await until(lambda: all(map(is_idle, cluster.nodes.values())), "no snapshot is being written")

    assert ENTRIES * ENTRY_BYTES > 2 * LIMIT_BYTES, "otherwise no entry would have to be dropped"
    assert {name: size for name, size in worst.items() if size > LIMIT_BYTES} == {}
    assert leader.status().first_index > ENTRIES // 2
    await cluster.start(down)
    await until(lambda: cluster.machines[down].__dict__.get("count") == ENTRIES // 64 * 64 + 1, "it has caught up")
    assert wal_bytes(cluster.directory / down) <= LIMIT_BYTES
