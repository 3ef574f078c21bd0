"""Accepted work ends, however full its project is."""

from contextlib import suppress
from functools import partial

import pytest
from msgspec.structs import replace

from tests.unit.sched.runs import Run, cluster_with_workflow
from tests.unit.sched.support import own
from tiflow.master.views.problems import full_projects
from tiflow.master.views.why_waiting import explain_job
from tiflow.sched.actions import quotas, templates, workflows
from tiflow.sched.actions.admin import projects
from tiflow.sched.actions.busy import held_workflows
from tiflow.sched.actions.duplicates.repeated_starts import Token
from tiflow.sched.actions.inputs import InputSource
from tiflow.sched.actions.quotas import Level, QuotaExceeded
from tiflow.sched.actions.schedules import definitions, due_runs
from tiflow.sched.state.calls import CallRequest, Code, Kind, Outcome, Phase
from tiflow.sched.state.cluster import Project, Template
from tiflow.sched.state.options import FollowUp
from tiflow.sched.state.schedules import Schedule
from tiflow.spec.deployed.apps import Timing
from tiflow.spec.steps import CALL, CONTINUE, JOB, SIGNAL, START, StepSpec

QUOTA = 400_000


def set_quotas(cluster, memory_bytes_max=QUOTA, **others):
    cluster.run(projects.set_project, Project("default", memory_bytes_max=memory_bytes_max, **others))


def fetch(run, size_bytes, number=1):
    run.ask(workflows.record_step, StepSpec(number, CALL, "fetch"), Outcome(values=(bytes(size_bytes),)))


def submit_or_back_off(run, number):
    try:
        run.call(number)
    except QuotaExceeded:
        run.suspend(0, retry_after_ms=1_000)
    else:
        run.suspend(number)


def start_reserved(cluster, function="w", *sources, **fields):
    return Run(cluster, cluster.run(partial(cluster.starting(function, *sources, **fields), level=Level.RESERVE)).uid)


def short_of_memory(**options):
    """Return a cluster in which one running workflow leaves no room for new runs, and that workflow."""
    cluster = cluster_with_workflow(**options)
    set_quotas(cluster)
    run = Run.start(cluster)
    fetch(run, QUOTA * 13 // 16)
    return cluster, run


@pytest.mark.parametrize("argument_bytes", [0, 20_000], ids=["small backlog", "backlog beyond the quota"])
def test_a_backlog_of_growing_workflows_drains(argument_bytes):
    cluster = cluster_with_workflow(slots=2, checks=False)
    for _ in range(40):
        cluster.start("w", arguments=bytes(argument_bytes))
    set_quotas(cluster)

    for _ in range(50):
        while running := cluster.running():
            run = Run(cluster, running[0].uid)
            if run.job.kind is Kind.CALL or 3 in run.steps:
                cluster.report(run.uid)
            elif not run.steps:
                fetch(run, 12_000)
                run.sleep(2, 2_000)
                run.suspend(2)
            else:
                submit_or_back_off(run, 3)
        cluster.advance(2_000)

    assert cluster.state.index.usage["default"].jobs == 0


def test_only_new_top_level_runs_are_held_back():
    cluster, run = short_of_memory()
    with pytest.raises(QuotaExceeded):
        cluster.start()

    held = start_reserved(cluster)
    others = [run.child(2).uid, run.call(3), start_reserved(cluster, "f").uid]
    cluster.elect()

    assert [call.uid for call in cluster.running()] == [run.uid, *others]
    (why,) = explain_job(cluster.state, cluster.conditions, held.job, cluster.clock)
    assert "new workflows wait until begun ones end" in why.summary
    assert "tiflow project set default --memory-max" in why.summary


def test_a_run_without_steps_is_not_held_back_once_it_shows_another_sign_of_having_begun():
    cluster, _ = short_of_memory()
    new = start_reserved(cluster).job
    assert held_workflows.must_wait(cluster.state, new)

    for begun in (replace(new, failures=1), replace(new, cleanup_from=1), replace(new, holds=(("api", ""),))):
        assert not held_workflows.must_wait(cluster.state, begun)


def test_a_plain_job_is_never_held_back():
    cluster, _ = short_of_memory()

    assert not held_workflows.must_wait(cluster.state, start_reserved(cluster, "f").job)


@pytest.mark.parametrize(("wait_ms", "phase"), [(None, Phase.RUNNING), (100_000, Phase.QUEUED)])
def test_an_extra_run_lets_the_next_one_begin_only_if_its_wait_may_never_end(wait_ms, phase):
    cluster, run = short_of_memory()
    extra, following = start_reserved(cluster), start_reserved(cluster)
    run.sleep(2, 100_000)
    run.suspend(2)

    extra.ask(workflows.begin_wait, StepSpec(1, SIGNAL, "go", wait_ms=wait_ms))
    extra.suspend(1)

    assert following.job.phase is phase


def test_the_run_of_a_schedule_is_not_held_back():
    cluster = cluster_with_workflow(slots=1)
    set_quotas(cluster)
    run = Run.start(cluster)
    schedule = Schedule("s", Timing("0 0 1 1 *", "UTC", "skip", "skip"), request=CallRequest("w"), token="put")
    cluster.run(definitions.put_schedule, schedule, replaces=True)
    scheduled = cluster.run(due_runs.trigger, "s", Token("user", 1, cluster.now_ms)).uid
    fetch(run, QUOTA * 13 // 16)

    cluster.join("e2")

    assert cluster[scheduled].phase is Phase.RUNNING


def test_a_follow_up_runs_although_plain_jobs_have_to_wait():
    cluster, run = short_of_memory()
    cluster.run(templates.put_template, Template("alert"), Level.RUNNING)
    failing = start_reserved(cluster, "f", overrides=own(on_failure=FollowUp("alert")))
    fetch(run, QUOTA * 4 // 16, number=2)
    start_reserved(cluster, "f")

    cluster.report(failing.uid, Code.RAISED)

    assert [call.request.function for call in cluster.running()] == ["w", "alert"]


def test_a_run_that_was_given_back_is_held_and_gets_no_spare_process():
    cluster = cluster_with_workflow()
    set_quotas(cluster)
    run, returned = Run.start(cluster), Run.start(cluster)
    fetch(run, QUOTA * 13 // 16)

    cluster.report(returned.uid, Code.GIVEN_BACK)
    cluster.advance(2_000)

    assert returned.job.phase is Phase.QUEUED


def test_the_next_round_of_a_run_is_not_held_back():
    cluster, run = short_of_memory()
    set_quotas(cluster, 2 * QUOTA)
    looping = Run.start(cluster)
    set_quotas(cluster)

    looping.ask(workflows.continue_as_new, StepSpec(1, CONTINUE), Outcome())

    assert looping.job.phase is run.job.phase is Phase.RUNNING


def test_runs_that_begun_work_waits_for_are_released_through_inputs_and_lines():
    cluster, run = short_of_memory()
    unrelated = start_reserved(cluster)
    line = []
    for name in "abc":
        cluster.run(templates.put_template, Template(name, is_workflow=True), Level.RUNNING)
        line.append(start_reserved(cluster, name, unique="key", overrides=own(if_exists="queue")))
    awaited = start_reserved(cluster, "f", InputSource(line[-1].uid))
    assert line[0].job.phase is Phase.QUEUED

    run.ask(workflows.await_job, StepSpec(2, JOB), InputSource(awaited.uid))

    for one in (*line, awaited):
        assert one.job.phase is Phase.RUNNING
        cluster.report(one.uid)
    assert unrelated.job.phase is Phase.QUEUED


def test_runs_begin_one_by_one_while_all_begun_runs_wait_for_signals():
    cluster, run = short_of_memory()
    held = [start_reserved(cluster) for _ in range(3)]

    for following in held:
        run.listen(2)
        run.suspend(2)
        run = following
        assert cluster.running() == [run.job]


def test_one_extra_run_at_a_time_begins_beside_sleeping_runs():
    cluster, run = short_of_memory()
    first, second = start_reserved(cluster), start_reserved(cluster)
    for one in (run, first):
        one.sleep(2, 100_000)
        one.suspend(2)
    assert cluster.running() == []

    first.cancel(force=True)
    cluster.advance(1_000)

    assert cluster.running() == [second.job]


def test_runs_that_wait_for_signals_begin_beside_a_sleeping_run_until_the_project_is_reported():
    cluster, run = short_of_memory()
    held = [start_reserved(cluster) for _ in range(4)]
    run.sleep(2, 100_000)
    run.suspend(2)

    for one, size_bytes in zip(held, (0, 0, QUOTA // 16), strict=False):
        assert cluster.running() == [one.job]
        fetch(one, size_bytes)
        one.listen(2)
        one.suspend(2)

    assert cluster.running() == []
    assert list(full_projects(cluster.state))


def test_a_project_that_begun_runs_outgrow_is_reported_and_still_runs_plain_jobs():
    cluster, run = short_of_memory()
    assert list(full_projects(cluster.state)) == []
    fetch(run, QUOTA * 3 // 16, number=2)
    run.suspend(0)

    plain = start_reserved(cluster, "f")

    assert cluster.running() == [plain.job]
    (problem,) = full_projects(cluster.state)
    assert "tiflow project set default --memory-max" in problem.reason


@pytest.mark.parametrize(
    ("settings", "bounds", "accepted"),
    [
        ({"jobs_max": 3}, {}, 6),
        ({"tasks_max": 3}, {}, 7),
        ({}, {}, 12),
        ({}, {"memory_bytes_max": QUOTA}, 10),
    ],
)
def test_the_reserve_is_bounded(monkeypatch, settings, bounds, accepted):
    monkeypatch.setattr(quotas, "RESERVE_MIN", 0)
    cluster = cluster_with_workflow(slots=1, **bounds)
    set_quotas(cluster, **settings)

    with suppress(QuotaExceeded):
        for _ in range(20):
            start_reserved(cluster, "f", arguments=bytes(QUOTA // 10))

    assert cluster.state.index.usage["default"].jobs == accepted


def test_every_workflow_can_have_one_child_and_children_leave_the_reserve_to_starts(monkeypatch):
    monkeypatch.setattr(quotas, "RESERVE_MIN", 0)
    cluster = cluster_with_workflow()
    set_quotas(cluster, jobs_max=1)
    run = Run.start(cluster)

    run.child(1).child(1).child(1)

    with pytest.raises(QuotaExceeded):
        run.child(2)
    run.ask(workflows.start_job, StepSpec(2, START), CallRequest("f", id="started"))
