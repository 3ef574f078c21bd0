"""The list of jobs, the overview and the tasks of a job, as a master without a leader answers them."""

from typing import Any
from unittest.mock import AsyncMock, Mock, patch

import pytest

from tests.support.replica import context_of, lone_replica
from tests.unit.master.api.overviews import CALLER, explaining_service
from tests.unit.master.views.support import Viewed
from tiflow.master.api.attempts import AttemptService
from tiflow.master.api.job_list import list_jobs
from tiflow.master.api.overview import OverviewService
from tiflow.master.context import Context, reads_stale
from tiflow.master.monitoring.activity import Activity
from tiflow.master.views.item_pages import Pages
from tiflow.master.views.problems import ALL_PROJECTS, subject_of
from tiflow.rpc.api.attempts import GetAttempts, GetErrors, GetTimeline, ListExecutorTasks, ListTasks
from tiflow.rpc.api.jobs import ListJobs
from tiflow.rpc.api.overview import GetOverview
from tiflow.sched.actions import archive
from tiflow.sched.actions.admin.cluster import acknowledge
from tiflow.sched.actions.repairs import manual_retries
from tiflow.sched.state.calls import Code
from tiflow.sched.state.options import CallOptions, Overrides
from tiflow.views.job_filter import JobFilter
from tiflow.views.overview import Problem


@pytest.fixture
def cluster() -> Viewed:
    return Viewed()


@pytest.fixture
def context(cluster: Viewed) -> Context:
    context = context_of(lone_replica(cluster.machine))
    context.clocks.own.now_ms = lambda: cluster.clock.wall_ms
    cluster.function()
    return context


async def test_pages_of_jobs_are_filtered_and_counted(cluster: Viewed, context: Context):
    cluster.join()
    cluster.report(cluster.start(id="failed"), Code.RAISED)
    for name in ("running", "a", "b", "c"):
        cluster.start(id=name)

    first = await list_jobs(context, ListJobs(limit=3))
    second = await list_jobs(context, ListJobs(limit=3, before_uid=first.next))
    assert [job.id for job in first.jobs + second.jobs] == ["c", "b", "a", "running", "failed"]
    assert (second.next, first.counts) == (0, {"failed": 1, "running": 1, "waiting": 3})
    wanted = JobFilter(state=("failed", "running"), function="f", q="ail")
    assert [job.id for job in (await list_jobs(context, ListJobs(filter=wanted))).jobs] == ["failed"]
    assert not (await list_jobs(context, ListJobs(), projects=("other",))).jobs


async def test_one_request_finds_rare_jobs_behind_a_long_queue(cluster: Viewed, context: Context, monkeypatch):
    monkeypatch.setattr("tiflow.master.api.job_list.WALKED_MAX", 4)
    cluster.start(cluster.function("rare"), id="function")
    cluster.start(cluster.function("flow", is_workflow=True), id="type")
    cluster.start(id="label", overrides=Overrides(("labels",), CallOptions(labels=(("order", "7"),))))
    cluster.start(id="nightly-20260101T000000Z")
    for _ in range(5):
        cluster.start(delay_ms=60_000)

    for job_id, wanted in {
        "function": JobFilter(function="module.rare"),
        "type": JobFilter(type=("workflow",)),
        "label": JobFilter(function="f", label=("order=7",)),
        "nightly-20260101T000000Z": JobFilter(schedule="nightly"),
    }.items():
        page = await list_jobs(context, ListJobs(filter=wanted))
        assert ([job.id for job in page.jobs], page.next) == ([job_id], 0)


async def test_the_failures_from_before_a_restart_are_listed_once(cluster: Viewed, context: Context):
    service = explaining_service(cluster, context)
    cluster.join()
    for job_id in ("retried", "deleted", "kept"):
        cluster.report(cluster.start(id=job_id), Code.RAISED, message="KeyError")
    context.job_index.failed.reset(cluster.state)

    async def failures() -> list[int]:
        problems = (await service.get_overview(GetOverview(), CALLER)).problems
        return [one.similar.count for one in problems if one.state == "failed"]

    with patch("tiflow.master.api.overview.list_jobs", side_effect=list_jobs) as listing:
        assert await failures() == [3]
        cluster.run(manual_retries.retry, "retried", 0, "token")
        cluster.run(archive.delete_job, "deleted")
        assert await failures() == [1]
    assert listing.call_count == 1


async def test_a_job_in_its_backoff_is_listed_once(cluster: Viewed, context: Context):
    service = explaining_service(cluster, context)
    cluster.join()
    cluster.report(cluster.start(cluster.function("flaky", retries=1), id="flaky"), Code.RAISED)

    overview = await service.get_overview(GetOverview(), CALLER)

    assert [(one.name, one.state) for one in overview.problems] == [("flaky", "retrying")]


async def test_a_job_that_fails_while_it_is_examined_is_not_listed_without_its_error(
    cluster: Viewed, context: Context, monkeypatch: pytest.MonkeyPatch
):
    service = explaining_service(cluster, context)
    cluster.join()
    uid = cluster.start(id="late")

    async def fail_before_slice(items: list):
        for item in items:
            if item == uid:
                cluster.report(uid, Code.RAISED, message="KeyError")
            yield item

    monkeypatch.setattr("tiflow.master.api.overview.in_slices", fail_before_slice)

    assert not (await service.get_overview(GetOverview(), CALLER)).problems
    assert [one.reason for one in (await service.get_overview(GetOverview(), CALLER)).problems] == ["KeyError"]


async def test_the_overview_shows_failures_until_they_are_acknowledged(cluster: Viewed, context: Context):
    service = explaining_service(cluster, context)
    cluster.join()
    cluster.report(cluster.start(id="failed"), Code.RAISED, message="KeyError")
    cluster.start(id="failing", items=3)
    cluster.report(cluster.running()[0], Code.RAISED)
    cluster.start(cluster.function("large", resources=(("gpu", 1_000),)), id="large")
    cluster.join("e1", slots=0)
    cluster.lose("e1")

    overview = await service.get_overview(GetOverview(), CALLER)
    assert [(one.name, one.state, one.reason) for one in overview.problems] == [
        ("e1", "gone", "its lease expired"),
        ("failed", "failed", "KeyError"),
        ("failing", "failing", "1 of 3 tasks failed"),
        ("large", "waiting", "1 of 1 tasks wait: needs gpu=1: 0 of 1 executors have it"),
    ]
    assert (overview.tasks_waiting, overview.slots["used"], overview.executors["gone"]) == (2, 1, 1)
    for problem in overview.problems[:3]:
        cluster.run(acknowledge, subject_of(problem), problem.revision)
    assert [one.name for one in (await service.get_overview(GetOverview(), CALLER)).problems] == ["large"]


async def test_failures_are_counted_by_function_and_error(
    cluster: Viewed, context: Context, monkeypatch: pytest.MonkeyPatch
):
    reads_stale.set(True)
    monkeypatch.setattr("tiflow.master.views.failed_jobs.KEPT_MAX", 5)
    monkeypatch.setattr("tiflow.master.api.overview.LIST_MAX", 2)
    monkeypatch.setattr(Context, "reading_leader", None)
    jobs = Mock(wait_reasons=AsyncMock(return_value={}))
    service = OverviewService(context, jobs, Activity(), Mock(status=dict), Mock())
    cluster.join()
    other = cluster.function("other")

    def fail(id: str, error: str, *function: Any) -> None:
        cluster.report(cluster.start(*function, id=id), Code.RAISED, message=error)

    async def problems() -> list[Problem]:
        found = (await service.get_overview(GetOverview(), CALLER)).problems
        return [one for one in found if one.state == "failed"]

    async def counts() -> list[tuple[str, int, bool]]:
        return [(one.name, one.similar.count, one.similar.is_lower_bound) for one in await problems()]

    fail("payroll", "KeyError: 'name'")
    for number in range(3):
        fail(f"a{number}", f"OSError: no space for /tmp/{number}")
    fail("b", "OSError: no space for /tmp/1", other)
    assert await counts() == [("a2", 3, False), ("b", 1, False), ("payroll", 1, False)]
    worst, *_ = await problems()
    assert worst.similar.error == "OSError: no space for"

    fail("a3", "OSError: no space for /tmp/3")
    cluster.run(acknowledge, subject_of(worst), worst.revision)
    assert await counts() == [("a3", 1, False), ("b", 1, False), ("payroll", 1, False)]

    # A flood hides no other failure, and no count claims to be exact.
    for number in range(4):
        fail(f"flood{number}", "TimeoutError")
    assert {name for name, _, is_lower_bound in await counts() if is_lower_bound} == {"flood3", "a3", "b", "payroll"}
    cluster.run(acknowledge, ALL_PROJECTS, cluster.state.revision)
    fail("late", "TimeoutError")
    assert await counts() == [("late", 1, False)]


async def test_attempts_are_known_although_their_executor_is_gone(cluster: Viewed, context: Context):
    reads_stale.set(True)
    service = AttemptService(context, Pages(Mock()))
    cluster.join()
    cluster.start(id="j", items=3)
    cluster.report(cluster.running()[0], Code.RAISED, exit_code=3)
    (placed,) = await service.list_executor_tasks(ListExecutorTasks("e0", limit=9), CALLER)
    assert (placed.job_id, placed.index, placed.state) == ("j", 1, "placed")
    cluster.lose()

    found = await service.get_attempts(GetAttempts("j", 0), CALLER)
    assert [(one.executor, one.reason) for one in found.attempts] == [("e0", "exit code 3")]
    assert found.task.missing == "executor e0 is gone"
    tasks = await service.list_tasks(ListTasks("j"), CALLER)
    assert [(task.state, task.attempt) for task in tasks] == [("failed", 1), ("waiting", 2), ("waiting", 1)]
    assert [bar.outcome for bar in (await service.get_timeline(GetTimeline("j"), CALLER)).bars] == [
        "failed",
        "lost",
    ]
    assert [one.count for one in (await service.get_errors(GetErrors("j"), CALLER)).errors] == [1]
