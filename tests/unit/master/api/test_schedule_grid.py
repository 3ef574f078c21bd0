"""The columns of the grid of a schedule. tests/system/dashboard has workflows and archived runs."""

from tests.unit.master.scheduled import MINUTE_MS, Scheduled
from tiflow.master.api import schedule_grid
from tiflow.master.api.schedule_grid import Grids
from tiflow.sched.actions import archive, cancel_and_pause
from tiflow.sched.actions.schedules import definitions


async def states(grids: Grids, cluster: Scheduled, count: int = 30) -> list[str]:
    return [one.state for one in (await grids.page(cluster.schedule, None, 0, count)).columns]


async def test_times_without_a_job_keep_their_outcome_and_long_gaps_share_a_column():
    cluster = Scheduled(ended_kept_ms=1 << 40)
    grids = Grids(cluster.machine)
    deleted = cluster.tick()
    cluster.drain_work()
    cluster.run(archive.delete_job, deleted)
    slow = cluster.tick()
    cluster.tick()
    assert await states(grids, cluster) == ["succeeded", "running", "missing"]

    cluster.run(cancel_and_pause.cancel, slow)
    cluster.lose()
    cluster.run(definitions.set_paused, "s", is_paused=True)
    cluster.now_ms += 100_000 * MINUTE_MS
    cluster.run(definitions.set_paused, "s", is_paused=False)
    cluster.tick()

    grid = await grids.page(cluster.schedule, None, 0, 30)
    assert [one.state for one in grid.columns] == ["succeeded", "canceled", "missing", "waiting"]
    assert grid.columns[2].until_ms - grid.columns[2].at_ms == 100_000 * MINUTE_MS


async def test_a_request_reads_no_more_runs_when_its_time_is_over(monkeypatch):
    cluster = Scheduled(overlap="allow")
    grids = Grids(cluster.machine)
    cluster.tick(), cluster.tick()
    assert await states(grids, cluster, 1) == ["waiting"]

    monkeypatch.setattr(schedule_grid, "READ_S_MAX", -1)

    assert await states(grids, cluster) == ["loading", "waiting"]
