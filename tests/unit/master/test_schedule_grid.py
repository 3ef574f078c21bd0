"""The columns of the grid of a schedule. tests/system/dashboard has workflows and archived runs."""

from tests.unit.sched.test_backfills import Scheduled
from tests.unit.sched.test_schedules import MINUTE_MS, finish
from tiflow.master.api import schedule_grid
from tiflow.master.api.schedule_grid import Grids
from tiflow.sched.state.commands import CancelJob, DeleteJob, PauseSchedule


async def states(grids: Grids, cluster: Scheduled, count: int = 30) -> list[str]:
    return [one.state for one in (await grids.page(cluster.own, None, 0, count)).columns]


async def test_times_without_a_job_keep_their_outcome_and_long_gaps_share_a_column():
    cluster = Scheduled()
    grids = Grids(cluster.machine)
    deleted = cluster.tick()
    finish(cluster, deleted)
    cluster.apply(DeleteJob(deleted.id))
    slow = cluster.tick()
    cluster.tick()
    assert await states(grids, cluster) == ["succeeded", "waiting", "missing"]

    cluster.apply(CancelJob(slow.id))
    cluster.apply(PauseSchedule("s", True, 0))
    cluster.now_ms += 100_000 * MINUTE_MS
    cluster.apply(PauseSchedule("s", False, cluster.own.last_at_ms + 100_001 * MINUTE_MS))
    cluster.tick()

    grid = await grids.page(cluster.own, None, 0, 30)
    assert [one.state for one in grid.columns] == ["succeeded", "canceled", "missing", "waiting"]
    assert grid.columns[2].until_ms - grid.columns[2].at_ms == 100_000 * MINUTE_MS


async def test_a_request_reads_no_more_runs_when_its_time_is_over(monkeypatch):
    cluster = Scheduled(overlap="allow")
    grids = Grids(cluster.machine)
    cluster.tick(), cluster.tick()
    assert await states(grids, cluster, 1) == ["waiting"]

    monkeypatch.setattr(schedule_grid, "READ_S_MAX", -1)

    assert await states(grids, cluster) == ["loading", "waiting"]
