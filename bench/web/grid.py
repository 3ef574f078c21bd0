"""The size of the grid of a large job, which the dashboard reads again and again."""

import asyncio
from random import Random

from msgspec.structs import replace

from tests.unit.sched import support
from tiflow.master.views.tasks import get_grid
from tiflow.sched.state.model import CHUNK_TASKS, Ended

Rows = list[tuple[str, float, float]]


def measure() -> Rows:
    cluster, random = support.Cluster(), Random(1)
    job, state = cluster.submit(count=1_000_000), cluster.state
    state.groups[job.uid, "g"] = replace(state.groups[job.uid, "g"], cursor=1_000_000)
    for chunk in range(1_000_000 // CHUNK_TASKS):
        failed = sum(1 << index for index in random.sample(range(CHUNK_TASKS), CHUNK_TASKS // 100))
        state.ended[job.uid, "g", chunk] = Ended((1 << CHUNK_TASKS) - 1 - failed, failed)
    _, packed = asyncio.run(get_grid(state, job, "g"))
    return [("grid of 1,000,000 tasks, a random 1 % failed: KB sent", len(packed) / 1_000, 50)]
