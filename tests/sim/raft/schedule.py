"""Random schedules, each reproducible by its seed."""

import asyncio
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from random import Random
from typing import Any
from unittest import mock

import pysyncobj.syncobj
from msgspec import Struct

import tiflow.base.files
import tiflow.raft.consensus.election
import tiflow.raft.consensus.slowness
import tiflow.raft.storage.disk_space
import tiflow.raft.storage.snapshot
import tiflow.raft.storage.wal
from tests.sim.raft.disk import SECTOR_BYTES, SimOs, SimPath
from tests.sim.raft.loop import Clock
from tests.sim.raft.weather import draw
from tests.sim.raft.world import Trace, World
from tiflow.daemon.pacing import Starvation, starvation

STEPS = 1500
PREALLOCATE_BYTES = 4 * SECTOR_BYTES
RETURN_PROBABILITY = 0.2  # probability that a schedule ends with `check_returning_member`
FAILOVER_PROBABILITY = 0.1  # the same for `check_failover`, which is certain where old stalls can extend timeouts


class Outcome(Struct, frozen=True):
    """Counts of what happened in a schedule, to detect schedules without progress."""

    applied: int
    acknowledged: int
    reads: int
    renewals: int
    terms: int


@contextmanager
def simulation(*, long_timeouts: bool = True) -> Iterator[Clock]:
    """Replace the clock and the file system in the modules of tiflow.raft and pysyncobj."""
    clock, files = Clock(), SimOs()
    try:
        with (
            mock.patch.object(pysyncobj.syncobj, "monotonicTime", clock),
            mock.patch.object(tiflow.base.files, "os", files),
            mock.patch.object(tiflow.raft.storage.wal, "os", files),
            mock.patch.object(tiflow.raft.storage.snapshot, "os", files),
            mock.patch.object(tiflow.raft.storage.disk_space, "os", files),
            mock.patch.object(Starvation, "SHARE_MAX", 0),  # it reads the real clocks
            mock.patch.object(starvation, "_until_s", 0.0),
            ExitStack() as stack,
        ):
            if not long_timeouts:
                stack.enter_context(mock.patch.object(tiflow.raft.consensus.slowness, "DELAY_MAX_S", 0.0))
                stack.enter_context(mock.patch.object(tiflow.raft.consensus.election, "PEER_WAIT_S", 0.0))
            yield clock
    finally:
        asyncio._set_running_loop(None)
        SimOs.forget()
        SimPath.disks.clear()


def run(seed: int, *, changes: Mapping[str, Any] | None = None, steps: int = STEPS, trace: Trace = None) -> Outcome:
    """Run a schedule. `changes` modify the weather of the seed. Raises Violation and exceptions of nodes."""
    rng = Random(seed)
    ahead = {"preallocate_bytes": PREALLOCATE_BYTES} if seed % 2 else {}
    weather = draw(rng).replace(**(ahead | {"long_timeouts": seed % 3 == 0} | dict(changes or {})))
    with simulation(long_timeouts=weather.long_timeouts) as clock:
        world = World(weather, rng, clock, trace)
        for _ in range(steps):
            world.step()
        world.settle()
        if rng.random() < RETURN_PROBABILITY:
            world.check_returning_member()
        elif weather.long_timeouts or rng.random() < FAILOVER_PROBABILITY:
            world.check_failover()
    clients = world.clients
    return Outcome(
        len(world.oracle.applied), clients.acknowledged, clients.reads, clients.renewals, len(world.oracle.leaders)
    )
