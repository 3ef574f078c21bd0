"""What the leader counts, and what a scrape costs."""

from unittest.mock import Mock

import pytest
from prometheus_client import generate_latest
from starlette.applications import Starlette
from starlette.responses import Response
from starlette.routing import Route

from tests.support.metrics import samples
from tests.unit.master.monitoring.support import Counted, calls_in_master
from tests.unit.master.views.support import value
from tiflow.daemon.metrics import MetricsPage
from tiflow.master.events.event_log import EventLog
from tiflow.master.monitoring import gauges
from tiflow.master.monitoring.function_stats import call_stats, total
from tiflow.master.monitoring.projects import IDLE_MS, LABELS_MAX
from tiflow.master.views.apps.functions import queued_calls
from tiflow.master.views.apps.versions import running_calls
from tiflow.master.views.job_index import JobIndex
from tiflow.sched.actions import archive, cancel_and_pause, workflows
from tiflow.sched.actions.schedules.definitions import put_schedule
from tiflow.sched.state.calls import CallRequest, Code
from tiflow.sched.state.cluster import Project, Template
from tiflow.sched.state.schedules import Schedule
from tiflow.spec.deployed.apps import Timing
from tiflow.spec.limits import LimitSpec
from tiflow.spec.model import ExecutorGroup
from tiflow.web.monitoring import REQUEST_SERIES_MAX, HttpMetrics


def test_each_event_counts_once():
    cluster = Counted()
    uid = cluster.start(cluster.function(retries=1, backoff_ms=60_000), id="j", items=10)
    cluster.run(cancel_and_pause.set_paused, "j", is_paused=True)
    cluster.advance(50_000)
    cluster.run(cancel_and_pause.set_paused, "j", is_paused=False)
    cluster.advance(2_000)
    cluster.join(slots=10)
    cluster.advance(4_000)
    running = cluster.running()
    for call in running[:3] * 2:
        cluster.report(call, run_us=3_000_000, cpu_us=500_000)
    cluster.report(running[3], Code.RAISED, is_final=True, run_us=4_000_000)
    for call in running[4:8]:
        cluster.report(call, Code.RAISED, run_us=4_000_000)
    cluster.lose()
    cluster.advance(500)
    cluster.join(slots=10)
    cluster.advance(1)
    cluster.run(cancel_and_pause.cancel, "j")
    for call in cluster.running():
        cluster.report(call, Code.STOPPED)
    cluster.run(archive.delete_job, "j", uid)

    assert {name: value for name, value in cluster.scrape().items() if value and "_bucket" not in name} == {
        'jobs_ended_total{project="default",state="canceled"}': 1,
        'tasks_ended_total{function="other",outcome="succeeded",project="default"}': 3,
        'tasks_ended_total{function="other",outcome="failed",project="default"}': 1,
        'tasks_ended_total{function="other",outcome="canceled",project="default"}': 6,
        'task_retries_total{function="other",project="default"}': 6,
        "tasks_placed_total": 12,
        'task_attempts_total{outcome="succeeded"}': 3,
        'task_attempts_total{outcome="failed"}': 5,
        'task_attempts_total{outcome="canceled"}': 2,
        'task_attempts_total{outcome="lost"}': 2,
        'task_attempts_lost_total{reason="expired"}': 2,
        'task_wait_seconds_count{project="default"}': 12,
        'task_wait_seconds_sum{project="default"}': 10 * 2 + 2 * 0.5,
        "task_start_seconds_count": 8,
        "task_start_seconds_sum": 3 * 1,
        'task_run_seconds_count{function="other",project="default"}': 8,
        'task_run_seconds_sum{function="other",project="default"}': 3 * 3 + 5 * 4,
        "task_cpu_seconds_total": 1.5,
        "sessions_expired_total": 1,
    }


def test_a_follower_counts_only_the_throughput():
    cluster = Counted()
    cluster.role.is_leader = False
    cluster.join()
    cluster.report(cluster.start(cluster.function()))

    assert cluster.work.activity.throughput(cluster.clock.wall_ms).succeeded[-1] == 1
    assert not any(cluster.scrape().values())


@pytest.mark.parametrize("is_leader", [True, False])
def test_calls_and_steps_count_for_the_function_of_their_app(is_leader: bool):
    cluster = Counted()
    cluster.role.is_leader = is_leader
    cluster.join(slots=2)
    cluster.function()
    cluster.deploy("v1", Template("app/f"), Template("app/flow", is_workflow=True))
    cluster.report(cluster.start("app/f"), run_us=2_000)
    uid = cluster.start("app/flow")
    cluster.begin_step(cluster[uid], 1)
    cluster.run(workflows.suspend, workflows.LeaseHolder(uid, cluster[uid].lease.fence), 1)
    cluster.advance(8)
    cluster.report(cluster.running()[0], Code.RAISED, run_us=8_000)
    cluster.report(uid)

    now_ms, stats = cluster.clock.wall_ms, cluster.work.stats
    of_task, of_workflow = (
        call_stats(total(stats.periods(cluster.state, name, "hour", now_ms), 0), now_ms)
        for name in ("app/f", "app/flow")
    )
    assert (of_task.succeeded, of_task.failed, of_task.run_p50_ms, of_task.run_p95_ms) == (1, 1, 2, 8)
    assert (of_workflow.succeeded, of_workflow.run_p50_ms) == (1, 8)


def test_runs_of_schedules_count_by_result():
    cluster = Counted()
    cluster.run(put_schedule, Schedule("s", Timing("* * * * *"), CallRequest(cluster.function()), "token"))
    cluster.advance(120_000)

    for result in ("started", "skipped"):
        assert cluster.scrape()[f'schedule_runs_total{{result="{result}"}}'] == 1


def test_projects_have_few_series_whose_increase_is_exact():
    cluster = Counted()
    before, increase = cluster.scrape(), 0.0

    def check(tasks: int) -> None:
        nonlocal before, increase
        after = cluster.scrape()
        steps = [after[key] - before[key] for key in after.keys() & before if key.startswith("jobs_ended")]
        waiting = [value for key, value in after.items() if key.startswith("tasks_waiting")]
        assert (min(steps), len(waiting), sum(waiting)) == (0, LABELS_MAX + 1, tasks)
        assert f'tasks_waiting{{function="other",project="{names[-1]}"}}' in after
        before, increase = after, increase + sum(steps)

    for hour in range(2):
        cluster.now_ms += IDLE_MS + 1
        names = [f"p{hour}-{number}" for number in range(60)]
        for items, name in enumerate(names, 1):
            cluster.run(lambda state, name=name: state.projects.put(Project(name)))
            cluster.start(cluster.function(f"{name}:f", project=name), id=f"{name}:j", project=name, items=items)
        cluster.run(cancel_and_pause.cancel, f"{names[0]}:j")
        check(sum(range(2, 61)))
        for name in names:
            cluster.run(cancel_and_pause.cancel, f"{name}:j")
        check(0)

    assert increase == 120


def test_gauges_do_not_look_at_each_function():
    """Each distinct command is a function of its own."""
    cluster, page = Counted(), MetricsPage()
    index = JobIndex(cluster.machine)
    cluster.function()
    cluster.deploy("v1", Template("app/f"))
    cluster.join(slots=1)
    cluster.commit(cluster.starting("app/f"), cluster.starting("app/f"), cluster.starting())
    cluster.settle()
    state = cluster.state
    state.index.counts.items = Mock(side_effect=AssertionError)

    cluster.work.write_gauges(page, state, cluster.clock.wall_ms)
    gauges.write_jobs(page, state, index.counts(), cluster.clock.wall_ms)

    found = samples(generate_latest(page).decode())
    assert (found['tasks_running{project="default"}'], found["jobs_queued"]) == (1, 2)
    assert (queued_calls(state), running_calls(state)) == ({"app/f": 1}, {"app": 1})


def test_a_scrape_does_not_look_at_each_job():
    cluster, page = Counted(), MetricsPage()
    index = JobIndex(cluster.machine)
    cluster.function(limits=(LimitSpec("default:db", 1),))
    cluster.join(slots=2)
    cluster.commit(*(cluster.starting() for _ in range(2_000)), cluster.starting(items=500))
    cluster.settle()
    index.counts()
    state, groups = cluster.state, [ExecutorGroup("a", 1, {"group": "a"}, {})]
    with calls_in_master() as calls:
        cluster.work.write_gauges(page, state, cluster.clock.wall_ms)
        gauges.write_limits(page, state)
        gauges.write_jobs(page, state, index.counts(), cluster.clock.wall_ms)
        gauges.write_executors(page, state, {}, groups)
        gauges.write_executor_usage(page, state, {})
        gauges.write_executor_groups(page, state, None, groups, cluster.now_ms)
        cluster.work.projects.write_quotas(page, state, {})

    found = samples(generate_latest(page).decode())
    assert found['limit_waiting{limit="db",project="default"}'] == 2_499
    assert found['tasks_waiting{function="other",project="default"}'] == 2_499
    assert (found["jobs_queued"], found['slots{state="used"}']) == (2_000, 1)
    assert calls.total() < 150


def test_a_plain_call_costs_each_master_few_python_calls():
    cluster = Counted()
    JobIndex(cluster.machine)
    events = EventLog(cluster.machine, None)
    cluster.function()
    cluster.join()
    with calls_in_master() as calls:
        for _ in range(256):
            cluster.now_ms += 1
            cluster.report(cluster.start(), values=(value(1),))

    del calls["ReplicaMachine.apply"]
    assert calls.total() / 256 < 9, calls.most_common()
    assert [event.change for event in events._since(0)[-3:]] == ["submitted", "started", "succeeded"]


async def test_callers_cannot_choose_the_labels_of_requests():
    async def answer(request):
        return Response(status_code=int(request.path_params["code"]))

    async def ignore(*_): ...

    async def ask(method: str, path: str):
        await app({"type": "http", "method": method, "path": path, "headers": []}, ignore, ignore)

    metrics, page = HttpMetrics(), MetricsPage()
    app = metrics.middleware(Starlette(routes=[Route("/a/{code}", answer)]))
    await ask("BREW", "/coffee")
    with pytest.raises(ValueError, match="bug"):
        await ask("GET", "/a/bug")
    for code in range(200, 600):
        await ask("GET", f"/a/{code}")
    metrics.write(page)

    found = {key: value for key, value in samples(generate_latest(page).decode()).items() if "_total" in key}
    assert found['http_requests_total{code="404",method="other",route="other"}'] == 1
    assert found['http_requests_total{code="500",method="GET",route="/a/{code}"}'] == 2
    assert (len(found), sum(found.values())) == (REQUEST_SERIES_MAX + 2, 402)
