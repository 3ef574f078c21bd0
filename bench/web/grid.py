"""The size of the grid of a large job, which the dashboard reads again and again."""

import asyncio
from random import Random

from tests.unit.sched.support import Cluster
from tiflow.base import bitsets
from tiflow.master.views.tasks import get_grid
from tiflow.sched.state.parts import CHUNK_ITEMS, Chunk

Rows = list[tuple[str, float, float]]


def measure() -> Rows:
    cluster, random = Cluster(), Random(1)
    uid = cluster.start(cluster.function(), items=1_000_000)
    for number in range(1_000_000 // CHUNK_ITEMS):
        failed = sum(1 << index for index in random.sample(range(CHUNK_ITEMS), CHUNK_ITEMS // 100))
        succeeded = bitsets.full(CHUNK_ITEMS) - failed
        cluster.state.chunks[uid, number] = Chunk(uid, number, bitsets.to_bytes(succeeded), bitsets.to_bytes(failed))
    _, packed = asyncio.run(get_grid(cluster.state, cluster[uid]))
    return [("grid of 1,000,000 tasks, a random 1 % failed: KB sent", len(packed) / 1_000, 50)]
