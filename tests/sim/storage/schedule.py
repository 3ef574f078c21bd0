"""Random schedules of the archive and the metadata database, each reproducible by its seed."""

import math
from random import Random
from unittest import mock

from tests.sim.raft.schedule import STEPS, simulation
from tests.sim.raft.weather import draw
from tests.sim.storage.world import FAULTS, StorageWorld
from tiflow.daemon import pacing
from tiflow.master.archive import copy as archive_copy
from tiflow.master.replica import proposer
from tiflow.meta import archive_file, projector, schema
from tiflow.raft.consensus.library import RaftLimits
from tiflow.sched import leader
from tiflow.sched.actions.recovery import unarchiving

#: a schedule lasts only seconds
PROJECTOR_INTERVALS = {
    "PAUSE_S": 0.05,
    "CHECK_INTERVAL_S": 0.5,
    "BACKOFF_S_MIN": 0.05,
    "BACKOFF_S_MAX": 0.2,
    "REFUSED_RETRY_S": 0.3,
}


def run(seed, *, changes=None, steps=STEPS, trace=None):
    """Run a schedule, and return counts of what has happened. Raises Violation and exceptions of masters."""
    rng = Random(seed)
    weather = draw(rng).replace(
        limits=RaftLimits(snapshot_entries=rng.choice((4, 10, 30)), kept_entries=rng.choice((0, 3))),
        chunk_bytes=rng.choice((1 << 10, 1 << 18)),
        clients=rng.choice((0.15, 0.3)),
        pace_s=rng.choice((0.02, 0.1)),
        flip=0.0,  # it ends like a wipe
    )
    changes = dict(changes or {})
    rates = {name: changes.pop(name, rng.choice((0.0, 0.002, 0.006))) for name in FAULTS}
    has_database = changes.pop("database", rng.random() < 0.5)
    horizon_step = changes.pop("horizon_step", None)
    weather, page_jobs = weather.replace(**changes), rng.choice((1, 3, 200))
    horizon_step = horizon_step or rng.choice((3, archive_file.HORIZON_STEP))
    with (
        simulation(long_timeouts=False) as clock,
        mock.patch.object(archive_file, "PAGE_JOBS", page_jobs),
        mock.patch.object(archive_copy, "PAGE_JOBS", page_jobs),
        mock.patch.object(archive_file, "HORIZON_STEP", horizon_step),
        mock.patch.multiple(leader, ARCHIVE_EVERY_MS=50, ARCHIVE_PAUSE_MS=50),
        mock.patch.object(unarchiving, "KEPT_MS_MIN", 30),
        mock.patch.object(pacing, "SLICE_S", math.inf),  # this and the next one read the real clock
        mock.patch.object(proposer, "ENTRY_S_MAX", math.inf),
        mock.patch.object(schema, "ensure"),
        mock.patch.multiple(projector, **PROJECTOR_INTERVALS),
    ):
        world = StorageWorld(weather, rng, clock, trace, rates, has_database=has_database)
        try:
            world.on_leader(world.clients.write_once, "start")
            for _ in range(steps):
                world.step()
            world.settle()
        finally:
            for master in world.members.values():
                master.loop.close()
                master.archive.close()
    world.counts.update({"archive changes": world.model.archive_changes, "terms": len(world.oracle.leaders)})
    world.counts["unarchived"] = sum(job.has_returned for job in world.model.jobs.values())
    world.counts["expired with a database" if has_database else "expired"] = (
        world.model.state.cluster_row.expired_total
    )
    return world.counts
