"""What clients see of schedules. tests/unit/sched/actions/test_schedules.py tests when their runs start."""

from tests.unit.master.scheduled import MINUTE_MS, Scheduled
from tiflow.master.views.schedules import problem_of, schedule_info
from tiflow.sched.actions.admin.projects import set_project
from tiflow.sched.actions.duplicates import repeated_starts
from tiflow.sched.actions.schedules import backfills, definitions, due_runs
from tiflow.sched.state.calls import Code
from tiflow.sched.state.cluster import Project
from tiflow.views.records import ScheduleInfo


def info_of(cluster: Scheduled) -> ScheduleInfo:
    return schedule_info(cluster.state, cluster.schedule)


def problem(cluster: Scheduled) -> str:
    return problem_of(cluster.state, cluster.schedule, cluster.clock.wall_ms)


def start_backfill(cluster: Scheduled) -> None:
    selection = backfills.select(cluster.schedule, "2025-01-01T00:00", "2025-01-01T00:01", (), cluster.clock.wall_ms)
    cluster.run(backfills.start, "s", "token", selection)


def test_runs_are_listed_after_they_have_moved_to_the_archive():
    cluster = Scheduled(ended_kept_ms=0)
    failed = cluster.tick()
    cluster.report(cluster.running()[0], Code.RAISED)
    running = cluster.tick()

    info = info_of(cluster)

    assert failed not in cluster.state.index.jobs
    assert [(run.id, run.state) for run in info.runs] == [(running, "running"), (failed, "failed")]
    assert [period.state for period in info.history] == ["failed"]
    assert (info.outcome, info.note) == ("started", f"started {running}")


def test_a_skipped_run_is_a_problem_only_if_the_earlier_run_seems_stuck():
    cluster = Scheduled()
    slow = cluster.tick()
    cluster.tick()
    assert (info_of(cluster).note, problem(cluster)) == (f"skipped: {slow} has not ended", "")

    cluster.advance(9 * MINUTE_MS)
    assert problem(cluster) == f"skipped: {slow} has not ended and seems stuck; blocked runs: 10"

    cluster.drain_work()
    assert problem(cluster) == ""


def test_a_regular_run_waits_for_a_triggered_run():
    cluster = Scheduled()
    triggered = cluster.run(due_runs.trigger, "s", repeated_starts.Token("user", 1, cluster.now_ms)).job_id

    regular = cluster.tick()

    assert info_of(cluster).note == f"postponed: {regular} had to wait for {triggered}"


def test_a_backfill_shows_its_progress_and_why_it_cannot_continue():
    cluster = Scheduled()
    cluster.run(definitions.set_paused, "s", is_paused=True)
    start_backfill(cluster)
    backfill = info_of(cluster).backfill
    assert (backfill.state, backfill.started, backfill.running, backfill.total) == ("running", 1, 1, 2)

    cluster.advance(60 * MINUTE_MS)
    assert problem(cluster) == "backfill: s-20250101T000000Z has not ended and seems stuck"

    cluster.run(set_project, Project("default", memory_bytes_max=1))
    cluster.drain_work()
    assert problem(cluster).startswith("backfill: project default has reached a quota")

    cluster.run(set_project, Project("default"))
    cluster.advance(backfills.RETRY_MS)
    cluster.drain_work()
    assert (info_of(cluster).backfill.state, problem(cluster)) == ("ended", "")
