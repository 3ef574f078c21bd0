"""Jobs that wait for their next attempt: how users see them, and how users run them now."""

import pytest
from msgspec import msgpack
from msgspec.structs import replace

from tests.unit.master.api.support import Master
from tests.unit.views.overviews import HEALTHY
from tiflow.client.display.progress import counts
from tiflow.errors import FailedPrecondition
from tiflow.master.api.job_list import list_jobs
from tiflow.master.api.retrying_jobs import RetryingJobs
from tiflow.master.views.jobs import listed_info
from tiflow.master.views.step_pages import StepPager, capture
from tiflow.rpc.api.jobs import ListJobs
from tiflow.sched.actions import cancel_and_pause
from tiflow.sched.actions.data import published
from tiflow.sched.actions.delays import run_now
from tiflow.sched.state.calls import Code, Phase
from tiflow.sched.state.parts import Published
from tiflow.security.principal import USER, Principal
from tiflow.spec.published import CHECKPOINTS, CONTINUED_AS
from tiflow.spec.steps import StepFilter
from tiflow.views.alerts import judge
from tiflow.views.job_filter import JobFilter
from tiflow.views.records import JobInfo
from tiflow.views.steps import job_steps

HOUR_MS = 3_600_000


@pytest.fixture
def master() -> Master:
    master = Master(slice_rows=2)
    master.function("mail", retries=3, backoff_ms=HOUR_MS)
    master.join(slots=5)
    return master


def fail_once(master: Master, id: str, message: str = "smtp is down") -> int:
    uid = master.start("mail", id=id)
    master.report(uid, Code.RAISED, message=message)
    return uid


def shown(master: Master, uid: int) -> JobInfo:
    return listed_info(master.state, master[uid], master.info(uid))


async def found(master: Master, **filters) -> list[str]:
    page = await list_jobs(master.context, ListJobs(filter=JobFilter(**filters)))
    return [job.id for job in page.jobs]


async def test_a_job_between_two_attempts_shows_its_error_and_is_found_by_it(master: Master):
    info = shown(master, fail_once(master, "a"))
    fail_once(master, "b", "KeyError")

    assert (info.state, info.retrying.error, info.retrying.attempts_left) == ("retrying", "smtp is down", 3)
    assert await found(master, error="SMTP", state=("retrying",)) == ["a"]
    master.advance(info.retrying.next_at_ms - master.clock.wall_ms - 1)
    assert master.info(info.uid).state == "retrying"
    master.advance(1)
    assert (master.info(info.uid).state, shown(master, info.uid).retrying) == ("running", None)


async def test_retrying_jobs_are_grouped_by_their_errors(master: Master):
    for id, message in (("a", "port 25"), ("b", "KeyError"), ("c", "port 587")):
        fail_once(master, id, message)
    retrying = RetryingJobs()

    ports, other = await retrying.problems(master.state, master.caller.principal)
    assert (ports.similar.count, other.reason) == (2, "KeyError")
    assert await found(master, signature=ports.similar.signature) == ["c", "a"]
    assert not await retrying.problems(master.state, Principal(USER, "bo", "viewer", projects=("other",)))
    master.run(cancel_and_pause.set_paused, "b", is_paused=True)
    assert await retrying.problems(master.state, master.caller.principal) == [ports]


@pytest.mark.parametrize(
    ("count", "attempts", "summary"),
    [(1, 1, "healthy"), (2, 2, "healthy"), (5, 1, "needs attention"), (1, 5, "needs attention")],
)
async def test_only_many_retries_need_attention(master: Master, count: int, attempts: int, summary: str):
    master.function("sync", retries=9, backoff_ms=HOUR_MS)
    for id in "abcde"[:count]:
        uid = master.start("sync", id=id)
        master.report(uid, Code.RAISED)
        for attempt in range(1, attempts):
            master.run(run_now, id, token=str(attempt))
            master.report(uid, Code.RAISED)

    problems = await RetryingJobs().problems(master.state, master.caller.principal)

    overview = judge(replace(HEALTHY, problems=tuple(problems)))
    assert (overview.health.summary, [alert.topic for alert in overview.alerts]) == (summary, ["retrying"])


@pytest.mark.parametrize("items", [{}, {"items": 1}])
async def test_a_task_that_retries_without_a_backoff_needs_attention_while_it_runs(master: Master, items: dict):
    async def problems(after_ms: int = 0) -> list:
        now_ms = master.clock.wall_ms + after_ms
        return await RetryingJobs().problems(master.state, master.caller.principal, now_ms=now_ms)

    master.start(master.function("sync", retries=9, backoff_ms=0), id="a", **items)
    for _ in range(5):
        assert not await problems()
        master.report(master.running()[0], Code.RAISED, message="refused")

    (problem,) = await problems()
    assert (problem.reason, problem.is_minor) == ("refused", False)
    assert await found(master, signature=problem.similar.signature) == ["a"]
    assert not await problems(after_ms=HOUR_MS)
    master.report(master.running()[0])
    assert not await problems()


def test_a_repeated_request_does_not_end_the_next_backoff(master: Master):
    uid = fail_once(master, "a")
    master.run(run_now, "a", token="first")
    with pytest.raises(FailedPrecondition, match="neither for a backoff"):
        master.run(run_now, "a", token="second")
    master.report(uid, Code.RAISED)

    master.run(run_now, "a", token="first")

    assert (master[uid].phase, master[uid].failures) == (Phase.BACKING_OFF, 2)


def test_the_deadline_of_a_delayed_job_counts_from_the_early_start(master: Master):
    uid = master.start(master.function("report", deadline_ms=500), id="a", delay_ms=HOUR_MS)

    master.run(run_now, "a", token="t")

    assert (master[uid].phase, master[uid].deadline_at_ms) == (Phase.RUNNING, master.now_ms + 500)
    assert master.info(uid).start_at_ms == master.clock.wall_ms


async def test_a_map_is_retrying_once_no_item_runs_and_all_its_items_run_now(master: Master):
    uid = master.start("mail", id="a", items=5)
    for item in master.running():
        assert await found(master, state=("running",)) == ["a"]
        master.report(item, Code.RAISED)
    assert (await found(master, state=("retrying",)), shown(master, uid).retrying.count) == (["a"], 5)

    master.run(run_now, "a", token="t")

    assert (master.info(uid).running, master.context.job_index.counts()) == (5, {"running": 1})


def test_a_workflow_counts_its_steps_and_shows_the_retrying_step(master: Master):
    uid = master.start(master.function("flow", is_workflow=True))
    for number in range(1, 9):
        master.begin_step(master[uid], number, "mail")
    master.report(master.running()[1])
    master.report(master.running()[1], Code.RAISED, message="smtp is down")

    info = shown(master, uid)
    (step,) = job_steps(StepPager().page(capture(master.state, master[uid]), StepFilter("retrying"), 1, 10)).steps

    assert counts(info) == "1 of 8 steps ended, 4 running, 1 retrying, 2 waiting"
    assert (info.state, info.retrying.step, info.retrying.task) == ("running", "mail", 2)
    assert (step.number, step.error, step.due_at_ms) == (2, "smtp is down", info.retrying.next_at_ms)


async def test_a_filter_ends_each_backoff_once_and_ends_delays_only_on_request(master: Master):
    uid = fail_once(master, "a")
    master.start(id="busy")
    master.start(id="later", delay_ms=HOUR_MS)
    request = await master.begin("run_now")

    assert await master.finish(request) == "a"
    master.report(uid, Code.RAISED)
    assert await master.finish(request) == ""
    assert await master.finish(await master.begin("run_now", JobFilter(state=("waiting",)))) == "later"


@pytest.mark.parametrize("state", ["running", "retrying"])
async def test_a_bulk_action_uses_the_state_at_its_cutoff(master: Master, state: str):
    fail_once(master, "retrying")
    running = master.start("mail", id="running")
    request = await master.begin("cancel", JobFilter(state=(state,)))
    master.run(run_now, "retrying", token="t")
    master.report(running, Code.RAISED)

    assert await master.finish(request) == state


async def test_many_functions_that_retry_once_need_no_attention(master: Master):
    for id in "abcdef":
        fail_once(master, id, f"error {id}")

    problems = await RetryingJobs().problems(master.state, master.caller.principal)

    assert judge(replace(HEALTHY, problems=tuple(problems[:5]), more=("retrying",))).health.summary == "healthy"


async def test_a_task_that_keeps_retrying_as_new_jobs_needs_attention_until_it_ends(master: Master):
    async def verdict() -> tuple[str, int]:
        continued = master.context.job_index.failed.retries(master.state)
        problems = await RetryingJobs().problems(master.state, master.caller.principal, continued)
        return judge(replace(HEALTHY, problems=tuple(problems))).health.summary, len(problems)

    verdicts, uid = [], master.start(master.function("celery", retries=0), id="try-0")
    for number in range(1, 6):
        successor = master.start("celery", id=f"try-{number}")
        checkpoint = msgpack.encode({CONTINUED_AS: f"try-{number}"})
        master.run(published.save, master[uid], Published(uid, CHECKPOINTS, 0, (checkpoint,), 0))
        master.report(uid, Code.RAISED, message=f"Retry in {number} s")
        verdicts.append(await verdict())
        uid = successor
    master.report(uid)

    assert verdicts == [("healthy", 1)] * 4 + [("needs attention", 1)]
    assert await verdict() == ("healthy", 0)
