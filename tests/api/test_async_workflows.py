"""`async def` workflows. Most tests use eager mode, which runs the real replay code and replays at many waits. The
simulator and tests/system/faults/test_async_workflows.py inject faults."""

import asyncio
import concurrent.futures
import gc
import os
import threading
import warnings
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

import tiflow
from tests.support.calls import steps_of
from tests.support.cluster import SLOWDOWN, eventually
from tests.support.work.durable import fail_unless, note, same, wait_for
from tiflow.errors import FailedPrecondition, InvalidArgument
from tiflow.replay.futures import Waiter
from tiflow.spec.steps import PARKED_STEPS_MIN
from tiflow.testing import EagerClient, eager, replay

LONG_S = 60 * SLOWDOWN


@tiflow.task
async def add_one(number):
    await asyncio.to_thread(int)  # a step has a real event loop
    return number + 1


async def branch(number):
    return await same(await add_one.submit(await add_one(number)))


@tiflow.workflow
async def branches(*numbers):
    return await asyncio.gather(*map(branch, numbers))


@tiflow.workflow
def plain():
    return same("plain")


@pytest.fixture
def log(tmp_path: Path) -> Path:
    (tmp_path / "log").touch()
    return tmp_path / "log"


def names(log: Path) -> list[str]:
    return log.read_text().split()[::2]


def start(function, *args) -> tiflow.Job[Any]:
    return tiflow.workflow(function).start(*args)


def wait_until_suspended(job: tiflow.Job[Any], reason: str = "signal") -> None:
    eventually(lambda: reason in "".join((info := job.info()).waiting) and not info.tasks.running, within_s=30)


def kinds(job: tiflow.Job[Any]) -> list[str]:
    return [f"{step.kind} {step.name}".strip() for step in steps_of(job).steps]


async def test_calls_children_jobs_and_inlined_workflows_can_be_awaited(tiflow_eager: EagerClient):
    async def everything():
        inlined = await branches(2, 20)
        others = await asyncio.gather(branches.submit(0), plain.submit(), await add_one.astart(5))
        future = same.submit(tiflow.uuid().version)
        await tiflow.timer("1d")
        return inlined, others, await future, future.result(), await add_one(0)

    assert await start(everything) == ([4, 22], [[2], "plain", 6], 4, 4, 1)


async def test_a_direct_call_runs_in_the_loop_of_its_caller():
    @tiflow.workflow
    async def inner(items):
        return await same(items), await tiflow.task(lambda: same(threading.get_ident()))()

    @tiflow.workflow
    async def outer(items):
        return await asyncio.gather(inner(items), add_one(1))

    items = [1]
    (copy, thread), two = await outer(items)

    assert (copy, two) == (items, 2)
    assert copy is not items
    assert thread != threading.get_ident()
    assert same(1) == 1


def test_sleeps_locks_and_queues_keep_their_order_in_each_replay(tiflow_eager: EagerClient):
    async def flow():
        queue, lock, loop = asyncio.Queue(), asyncio.Lock(), asyncio.get_running_loop()

        async def produce(seconds):
            await asyncio.sleep(seconds)
            async with lock:
                await queue.put(await same(seconds))

        async with asyncio.TaskGroup() as group:
            for seconds in (300, 100, 200):
                group.create_task(produce(seconds))
            received = [await queue.get() for _ in range(3)]
        return received, loop.time() // 100

    assert start(flow).result() == ([100, 200, 300], 3)


@pytest.mark.tier(2)
def test_sets_of_coroutines_and_tasks_have_the_same_order_in_each_replay(client: tiflow.Client):
    async def flow():
        values = [await one for one in asyncio.as_completed([branch(number) for number in range(8)])]
        done, _ = await asyncio.wait([asyncio.create_task(same(value)) for value in values])
        return [await same(task.result()) for task in done], values

    job = start(flow)

    assert sorted(job.result(timeout=LONG_S)[1]) == list(range(2, 10))
    replay(tiflow.workflow(flow), job)


def test_a_signal_is_not_consumed_by_a_wait_that_has_ended_without_it(tiflow_eager: EagerClient):
    async def flow():
        with suppress(TimeoutError):
            await asyncio.wait_for(tiflow.signal("a"), 60)
        lost, won = tiflow.signal("a"), tiflow.signal("b")
        done, pending = await asyncio.wait([lost, won], return_when=asyncio.FIRST_COMPLETED)
        assert (done, pending) == ({won}, {lost})
        async with asyncio.timeout(3_600):
            return won.result(), await tiflow.signal("a")

    job = start(flow)
    tiflow_eager.skip_time(61)
    job.signal("b", 1)
    job.signal("a", 2)

    assert job.result() == (1, 2)


def test_canceling_a_wait_cancels_its_step_unless_it_is_shielded(tiflow_eager: EagerClient):
    @tiflow.workflow
    async def child():
        await asyncio.sleep(100)
        return "late"

    async def flow():
        stopped, shielded = child.submit(), child.submit()
        with suppress(TimeoutError):
            async with asyncio.timeout(10):
                await asyncio.gather(stopped, asyncio.shield(shielded))
        return await shielded, stopped.cancelled()

    assert start(flow).result() == ("late", True)


@pytest.mark.tier(2)
@pytest.mark.parametrize("first_step", ["wait", "submit"])
def test_canceling_the_job_lets_each_branch_finish_its_cleanup(client: tiflow.Client, log: Path, first_step: str):
    async def book(name, steps):
        try:
            await tiflow.signal(name)
            await note.submit(log, "too-late")
        except asyncio.CancelledError:
            for number in range(steps):
                await note(log, f"undo-{name}-{number}")
            raise

    async def trip():
        try:
            await asyncio.gather(book("hotel", 1), book("car", 3))
        finally:
            await note(log, "finally")

    job = start(trip)
    wait_until_suspended(job)
    if first_step == "submit":
        job.pause()
        job.signal("car")
    job.cancel()

    with pytest.raises(tiflow.Canceled):
        job.result(timeout=LONG_S)
    assert sorted(names(log)) == ["finally", "undo-car-0", "undo-car-1", "undo-car-2", "undo-hotel-0"]


@pytest.mark.tier(2)
def test_a_canceled_job_first_learns_what_has_happened(client: tiflow.Client, log: Path):
    async def book(name):
        state = "waiting"
        try:
            await tiflow.signal(name)
            state = "booked"
            tiflow.publish("booked", name)
            await note(log, "too-late")
        except asyncio.CancelledError:
            await asyncio.gather(note(log, f"undo-{name}-{state}"))
            raise

    async def nested():
        async with asyncio.TaskGroup() as group:
            group.create_task(asyncio.wait_for(book("car"), 3_600))

    async def trip():
        async with asyncio.TaskGroup() as group:
            group.create_task(book("hotel"))
            group.create_task(nested())

    job = start(trip)
    wait_until_suspended(job)
    job.pause()
    job.signal("car")
    job.signal("hotel")
    job.cancel()

    with pytest.raises(tiflow.Canceled):
        job.result(timeout=LONG_S)
    assert sorted(names(log)) == ["undo-car-booked", "undo-hotel-booked"]


def test_the_end_of_a_canceled_job_does_not_interrupt_cleanups_in_a_nested_gather(tiflow_eager: EagerClient, log):
    async def book(name):
        try:
            await tiflow.signal(name)
        except asyncio.CancelledError:
            try:
                raise ValueError
            except ValueError:
                await note(log, f"release-{name}")
            await note(log, f"refund-{name}")
            raise

    async def bookings():
        await asyncio.gather(book("hotel"), book("car"))

    async def trip():
        await asyncio.gather(tiflow.signal("approve"), bookings())

    job = start(trip)
    job.cancel()

    assert job.wait().state == "canceled"
    assert sorted(names(log)) == ["refund-car", "refund-hotel", "release-car", "release-hotel"]


@pytest.mark.parametrize("shape", ["after the handler", "generator"])
def test_a_canceled_branch_may_clean_up_outside_of_its_own_handler(tiflow_eager: EagerClient, log: Path, shape: str):
    async def undo():
        await asyncio.gather(note(log, "release"))
        await note(log, "refund")

    async def stream():
        try:
            yield await tiflow.signal("never")
        finally:
            await undo()

    async def branch():
        if shape == "generator":
            return [value async for value in stream()]
        with suppress(asyncio.CancelledError):
            await tiflow.signal("never")
        return await undo()

    async def flow():
        await asyncio.gather(tiflow.signal("approve"), branch())

    job = start(flow)
    job.cancel()

    assert (job.wait().state, names(log)) == ("canceled", ["release", "refund"])


def test_a_task_that_was_spared_at_the_end_is_canceled_after_its_cleanup(tiflow_eager: EagerClient, log: Path):
    async def poll():
        for _ in range(3):
            with suppress(TimeoutError):
                async with asyncio.timeout(10):
                    try:
                        await tiflow.signal("never")
                    finally:
                        await asyncio.sleep(10)
            await asyncio.sleep(10)
            await note(log, "poll")

    async def supervise():
        await asyncio.gather(poll())

    async def flow():
        task = asyncio.create_task(supervise())
        await asyncio.sleep(15)
        return task.done()

    assert (start(flow).result(), names(log)) == (False, [])


@pytest.mark.parametrize("recovers_from", ["group", "cancel"])
def test_a_task_that_has_recovered_makes_no_calls_after_the_end(tiflow_eager: EagerClient, log: Path, recovers_from):
    async def fail():
        raise ValueError

    async def work(has_recovered):
        with suppress(ExceptionGroup, asyncio.CancelledError):
            async with asyncio.TaskGroup() as group:
                group.create_task(fail() if recovers_from == "group" else asyncio.sleep(100))
        has_recovered.set()
        for _ in range(3):
            await note(log, "call")

    async def flow():
        has_recovered = asyncio.Event()
        task = asyncio.create_task(work(has_recovered))
        if recovers_from == "cancel":
            await asyncio.sleep(1)
            task.cancel()
        await has_recovered.wait()

    start(flow).result()

    assert names(log) == []


def test_the_end_spares_the_cleanup_of_a_generator_in_a_canceled_task(tiflow_eager: EagerClient, log: Path):
    async def stream():
        try:
            yield await tiflow.signal("never")
        finally:
            await asyncio.sleep(5)
            await note(log, "release")

    async def consume():
        return [value async for value in stream()]

    async def flow():
        task = asyncio.create_task(consume())
        await asyncio.sleep(1)
        task.cancel()

    start(flow).result()

    assert names(log) == ["release"]


def test_a_task_that_only_holds_a_cancellation_is_canceled_at_the_end(tiflow_eager: EagerClient):
    async def supervise():
        task = asyncio.create_task(asyncio.sleep(100))
        task.cancel()
        (error,) = await asyncio.gather(task, return_exceptions=True)
        await tiflow.signal("never")
        return error

    async def flow():
        task = asyncio.create_task(supervise())
        await asyncio.sleep(1)
        return task.done()

    assert start(flow).result() is False


def test_a_signal_that_was_in_time_wins_although_other_signals_arrived_before_it(
    client: tiflow.Client, tmp_path: Path
):
    async def order():
        comments = []

        async def collect():
            while True:
                comments.append(await tiflow.signal("comment"))

        task = asyncio.create_task(collect())
        approval, deadline = tiflow.signal("approve"), wait_for.submit(tmp_path / "late")
        done, _ = await asyncio.wait([approval, deadline], return_when=asyncio.FIRST_COMPLETED)
        task.cancel()
        return done == {approval}, comments

    job = start(order)
    eventually(lambda: [step.state for step in steps_of(job).steps] == ["running", "waiting", "waiting"])
    job.pause()
    for name, value in (("comment", 1), ("comment", 2), ("approve", "yes")):
        job.signal(name, value)
    (tmp_path / "late").touch()
    eventually(lambda: job.info().state == "paused" and steps_of(job).steps[0].state == "succeeded")
    job.resume()

    assert job.result(timeout=LONG_S) == (True, [1, 2])


def test_suspending_a_workflow_with_several_timers_runs_no_handler(tiflow_eager: EagerClient, log: Path):
    async def flow():
        try:
            async with asyncio.timeout(600):
                await asyncio.sleep(60)
        except Exception as error:
            log.write_text(repr(error))  # noqa: ASYNC240  a step would not be taken
            raise

    start(flow).result()

    assert log.read_text() == ""


def test_a_call_inside_the_arguments_of_a_canceled_task_need_not_be_awaited(tiflow_eager: EagerClient):
    async def flow():
        semaphore = asyncio.Semaphore()

        async def limited(coroutine):
            async with semaphore:
                return await coroutine

        calls = (asyncio.wait_for(same(number), 60) for number in range(3))
        tasks = [asyncio.create_task(limited(call)) for call in calls]
        await tasks[0]
        for task in tasks:
            task.cancel()
        return "done"

    with warnings.catch_warnings(action="ignore", category=RuntimeWarning):  # Python's own, about `wait_for`
        assert start(flow).result() == "done"
        gc.collect()


@pytest.mark.parametrize("main_waits_for", ["nothing", "call", "worker"])
def test_a_background_task_of_a_canceled_job_is_canceled_once(tiflow_eager: EagerClient, log: Path, main_waits_for):
    async def work():
        try:
            await same(tiflow.signal("never"))
        except asyncio.CancelledError:
            for number in range(3):
                await note(log, f"undo-{number}")
            raise

    async def flow():
        worker = asyncio.create_task(work())
        try:
            await tiflow.signal("stop")
        finally:
            if main_waits_for == "call":
                await same(1)
            if main_waits_for != "nothing":
                worker.cancel()
                await worker

    job = start(flow)
    job.cancel()

    with pytest.raises(tiflow.Canceled):
        job.result()
    assert names(log) == ["undo-0", "undo-1", "undo-2"]


@pytest.mark.tier(2)
@pytest.mark.parametrize("shape", ["gather", "background", "lock", "cancel task", "cancel future"])
def test_a_retry_repeats_a_failure_that_other_branches_have_not_noticed(client: tiflow.Client, log: Path, shape):
    async def flow():
        lock, failing = asyncio.Lock(), fail_unless.submit(log, "gated", log.with_name("gate"))

        async def fail():
            if shape != "lock":
                return await failing
            async with lock:
                return await failing

        async def pay():
            await asyncio.sleep(0.5 * SLOWDOWN)
            async with lock:
                await note(log, "pay")

        task = asyncio.create_task(fail())
        if shape == "gather":
            await asyncio.gather(task, pay(), return_exceptions=True)
        elif shape.startswith("cancel"):
            await tiflow.signal("failed")
            (task if shape == "cancel task" else failing).cancel()  # too late, but a repeated call would be canceled
            await pay()
        else:
            await pay()
        return await task

    job = start(flow)
    if shape.startswith("cancel"):
        eventually(lambda: "failed" in [step.state for step in steps_of(job).steps], within_s=LONG_S)
        job.signal("failed")
    with pytest.raises(LookupError):
        job.result(timeout=LONG_S)
    log.with_name("gate").touch()

    if shape not in ("gather", "background"):
        with pytest.raises(
            FailedPrecondition, match="a wait for an earlier step" if shape == "lock" else "would run no step"
        ):
            job.retry()
    else:
        job.retry()
        assert job.result(timeout=LONG_S) == "gated"
        assert sorted(names(log)) == ["gated", "gated", "pay"]


def test_a_timer_keeps_its_step_if_the_code_changes_another_duration(tiflow_eager: EagerClient):
    durations = {"remind": 5, "expire": 3_600}

    async def flow():
        sleeps = [asyncio.sleep(seconds, name) for name, seconds in durations.items()]
        return await next(iter(asyncio.as_completed(sleeps)))

    job = start(flow)
    durations["remind"] = 7_200

    assert job.result() == "remind"


def test_timers_expire_in_order_however_long_it_takes_to_begin_them(tiflow_eager: EagerClient, monkeypatch):
    def begin_slowly(waiter, kind, name, duration_ms, begin=Waiter.begin):
        number = begin(waiter, kind, name, duration_ms)
        tiflow_eager.services.masters.scheduler.now_ms += 10
        return number

    async def flow():
        return [await one for one in asyncio.as_completed([asyncio.sleep(1 + ms / 1_000, ms) for ms in (3, 2, 1)])]

    monkeypatch.setattr(Waiter, "begin", begin_slowly)

    assert start(flow).result() == [1, 2, 3]


def test_a_timeout_of_zero_drains_an_inbox(tiflow_eager: EagerClient):
    async def flow():
        await asyncio.sleep(1)
        received = []
        with suppress(TimeoutError):
            while True:
                async with asyncio.timeout(0):
                    received.append(await tiflow.signal("message"))
        return received

    job = start(flow)
    for number in range(3):
        job.signal("message", number)

    assert job.result() == [0, 1, 2]


def test_gathering_signals_takes_linear_time(tiflow_eager: EagerClient, monkeypatch):
    offered = []

    def offer(waiter, futures, offer=Waiter.offer):
        offered.extend(futures)
        return offer(waiter, futures)

    async def flow():
        offered.clear()
        return await asyncio.gather(*(tiflow.signal(f"vote{number % 25}") for number in range(50)))

    monkeypatch.setattr(Waiter, "offer", offer)
    job = start(flow)
    for number in range(50):
        job.signal(f"vote{number % 25}", number)

    assert job.result() == list(range(50))
    assert len(offered) <= 50 * 3


def test_a_task_that_has_recovered_from_a_cancellation_is_canceled_at_the_end(tiflow_eager: EagerClient):
    async def poll():
        with suppress(ExceptionGroup):
            async with asyncio.TaskGroup() as group:
                group.create_task(tiflow.task(lambda: int("x"))())
        await tiflow.signal("never")

    async def ignore_once():
        with suppress(asyncio.CancelledError):
            await tiflow.signal("never")
        await tiflow.signal("never")

    async def flow():
        tasks = [asyncio.create_task(poll()), asyncio.create_task(ignore_once())]
        await asyncio.sleep(1)
        tasks[1].cancel()
        return await same("done")

    assert start(flow).result() == "done"


def test_a_background_task_can_continue_as_new(tiflow_eager: EagerClient, log: Path):
    async def roll_over(rounds):
        await asyncio.sleep(1)
        tiflow.continue_as_new(rounds - 1)

    async def flow(rounds):
        if rounds:
            task = asyncio.create_task(roll_over(rounds))
            try:
                await tiflow.signal("stop")
            finally:
                await note(log, f"ended-{task.done()}")

    start(flow, 2).result()

    assert names(log) == ["ended-True"] * 2


def test_a_call_need_not_be_awaited_if_it_was_closed_or_its_task_was_canceled(tiflow_eager: EagerClient):
    async def later(*calls):
        own = same(3)
        await asyncio.sleep(100)
        return await asyncio.gather(own, *calls)

    async def flow():
        same(0).close()
        asyncio.create_task(asyncio.wait_for(same(1), 5)).cancel()
        kept, task = same(2), asyncio.create_task(later())
        await asyncio.sleep(1)
        task.cancel()
        return await kept

    assert start(flow).result() == 2


@pytest.mark.parametrize("is_canceled", [False, True])
def test_a_cleanup_that_was_not_awaited_is_reported(is_canceled: bool):
    async def flow():
        try:
            await asyncio.wait_for(tiflow.signal("never"), 1)
        finally:
            same("release")

    def run():
        with eager():
            job = start(flow)
            if is_canceled:
                job.cancel()
            with suppress(tiflow.Canceled):
                job.result()

    with pytest.raises((FailedPrecondition, TimeoutError), match=r"same at \S+ was never awaited"):
        run()


@pytest.mark.tier(2)
def test_a_retry_repeats_the_failure_that_has_canceled_a_task_group(client: tiflow.Client, log: Path):
    async def flow():
        await note(log, "first")
        async with asyncio.TaskGroup() as group:
            group.create_task(fail_unless(log, "gated", log.with_name("gate")))
            group.create_task(asyncio.wait_for(same(tiflow.signal("go")), 1_000))
        return "done"

    job = start(flow)
    with pytest.raises(ExceptionGroup):
        job.result(timeout=LONG_S)
    log.with_name("gate").touch()
    job.retry()
    job.signal("go")

    assert job.result(timeout=LONG_S) == "done"
    assert names(log) == ["first", "gated", "gated"]


def test_the_end_of_a_round_cancels_its_tasks_and_closes_its_generators(tiflow_eager: EagerClient, log: Path):
    async def numbers():
        try:
            yield await same(1)
        finally:
            await note(log, "closed")

    async def flow(rounds):
        async with asyncio.TaskGroup() as group:
            listener = group.create_task(asyncio.wait_for(tiflow.signal("never"), None))
            await anext(numbers())
            await asyncio.sleep(1)
            gc.collect()
            await note(log, "round")
            if rounds:
                tiflow.continue_as_new(rounds - 1)
            listener.cancel()

    start(flow, 1).result()

    assert names(log) == ["round", "closed"] * 2


def test_an_async_workflow_publishes_and_answers_requests(tiflow_eager: EagerClient):
    async def checkout():
        tiflow.publish("link", await same("pay here"))
        request = await tiflow.request("coupon")
        request.reply(await add_one(request.value))

    job = start(checkout)

    assert (job.get("link"), job.ask("coupon", 1)) == ("pay here", 2)


def test_an_async_workflow_can_follow_a_failure(tiflow_eager: EagerClient, log: Path):
    @tiflow.workflow
    async def report(event):
        await asyncio.sleep(0)
        await note(log, event["state"])

    with pytest.raises(LookupError):
        fail_unless.options(on_failure=report).start(log, "task", log.with_name("gate")).result()

    assert names(log) == ["task", "failed"]


async def forgets_to_await():
    same(1)
    await same(2)


async def gives_a_future_to_a_group():
    async with asyncio.TaskGroup() as group:
        group.create_task(same.submit(1))


async def keeps_a_call():
    kept = same(1)
    await same(f"{type(kept)}")


SHARED = asyncio.Semaphore(2)


async def shares_a_semaphore():
    async with SHARED:
        await same(1)


async def leaves_a_generator():
    async def pages(lock):
        async with lock:
            yield

    lock = asyncio.Lock()
    await anext(pages(lock))
    await anext(pages(lock))


async def is_refused_in_a_group():
    async with asyncio.TaskGroup() as group:
        group.create_task(asyncio.to_thread(int))


async def ignores_an_exception():
    task = asyncio.create_task(tiflow.task(lambda: int("x"))())
    await asyncio.wait([task])


async def expects_canceled():
    with suppress(tiflow.Canceled):
        await same(1)


async def awaits_a_canceled_task():
    task = asyncio.create_task(asyncio.sleep(1))
    task.cancel()
    await task


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
@pytest.mark.parametrize(
    ("function", "error", "message"),
    [
        (forgets_to_await, FailedPrecondition, r"same at test_async_workflows.py:\d+ was never awaited"),
        (keeps_a_call, FailedPrecondition, "same at .* was never awaited"),
        (shares_a_semaphore, FailedPrecondition, "global Semaphore SHARED.*create it in the workflow"),
        (leaves_a_generator, FailedPrecondition, "aclosing"),
        (lambda: branches.submit(tiflow.signal("never")), FailedPrecondition, "pass `await future`"),
        (lambda: tiflow.publish("name", 1), TypeError, "but not publish"),
        (lambda: asyncio.create_task(tiflow.signal("a")), TypeError, "`create_task` does not accept"),
        (gives_a_future_to_a_group, ExceptionGroup, "`create_task` does not accept"),
        (lambda: same.map([1]), TypeError, r"asyncio.gather\(\*task.map"),
        (lambda: tiflow.publish("name", [same(1)]), InvalidArgument, "a call that was not awaited"),
        (ignores_an_exception, ValueError, "invalid literal"),
        (expects_canceled, FailedPrecondition, "except asyncio.CancelledError"),
        (awaits_a_canceled_task, concurrent.futures.CancelledError, "asyncio task that was canceled"),
        (lambda: asyncio.to_thread(int), FailedPrecondition, "loop.run_in_executor.*move this code into a task"),
        (lambda: asyncio.open_connection("localhost", 1), FailedPrecondition, "loop.create_connection"),
        (lambda: asyncio.create_subprocess_exec("true"), FailedPrecondition, "loop.subprocess_exec"),
        (lambda: same.submit(1).result(), FailedPrecondition, "write `await future`"),
        (lambda: tiflow.gather([same.submit(1)]), FailedPrecondition, "asyncio.gather"),
        (lambda: tiflow.sleep(1), FailedPrecondition, "await tiflow.timer"),
        (lambda: next(iter(asyncio.as_completed(map(branch, [1])))), FailedPrecondition, "needs a list"),
        (lambda: same.options(keep="1d")(1), InvalidArgument, "keep"),
        (plain, FailedPrecondition, r"await plain.submit"),
    ],
)
def test_a_mistake_fails_the_job_and_names_the_remedy(tiflow_eager: EagerClient, function, error, message):
    async def flow():
        await function()

    job = start(flow)

    with pytest.raises(error, match=message):
        job.result()
    gc.collect()


def test_the_error_of_a_job_names_the_first_exception_of_a_group(tiflow_eager: EagerClient):
    job = start(is_refused_in_a_group)
    job.wait()

    assert "move this code into a task" in job.info().error


def test_a_plain_workflow_cannot_call_an_async_one(tiflow_eager: EagerClient):
    with pytest.raises(FailedPrecondition, match=r"branches.submit\(...\).result\(\)"):
        start(lambda: branches(1)).result()


def test_only_handlers_of_the_user_keep_a_paused_coroutine_from_unwinding(tiflow_eager: EagerClient, log: Path):
    """Eager mode replays at the first wait, unless a cluster would abandon the process there."""

    @asynccontextmanager
    async def own_block():
        try:
            yield
        finally:
            await note(log, "exit")

    async def flow(block):
        with log.open("a") as file:
            print("top", 0, file=file)
        try:
            async with asyncio.TaskGroup() as group, block():
                group.create_task(asyncio.sleep(2))
                await asyncio.wait_for(asyncio.sleep(1), 5)
        except Exception:  # noqa: BLE001  unwinding must not look like an error
            await note(log, "error")

    start(lambda: flow(asyncio.Lock)).result()
    assert set(names(log)) == {"top"}
    assert len(names(log)) > 1

    log.write_text("")
    start(lambda: flow(own_block)).result()
    assert names(log)[:2] == ["top", "exit"]
    assert names(log).count("exit") == 1


@pytest.mark.tier(2)
def test_a_wait_keeps_the_process_unless_it_would_run_a_finally_block(client: tiflow.Client, log: Path):
    def record(name):
        with log.open("a") as file:
            print(name, os.getpid(), file=file)

    async def listen():
        async with asyncio.Lock(), asyncio.timeout(3_600):
            await tiflow.signal("go")

    async def flow():
        assert await tiflow.task(os.getpid)() == os.getpid() or names(log), "a lone call runs in this process"
        record("start")
        async with asyncio.TaskGroup() as group:
            group.create_task(asyncio.sleep(0.001))
            await listen()
        try:
            record("try")
            await tiflow.signal("go")
        finally:
            record("finally")

    def is_alive(name):
        (*_, pid) = (line.split()[1] for line in log.read_text().splitlines() if line.startswith(name))
        return Path(f"/proc/{pid}/cwd").exists()

    job = start(flow)
    wait_until_suspended(job)
    assert is_alive("start")
    job.signal("go")
    eventually(lambda: "try" in names(log) and not is_alive("try"), within_s=30)
    assert "finally" not in names(log)
    job.signal("go")

    job.result(timeout=LONG_S)
    assert names(log).count("finally") == 1


def test_a_timeout_stops_a_running_call(client: tiflow.Client, log: Path):
    async def flow():
        with suppress(TimeoutError):
            await asyncio.wait_for(wait_for(log.with_name("never")), 0.2)
        return await branches(2, 20)

    job = start(flow)

    assert job.result(timeout=LONG_S) == [4, 22]
    assert kinds(job)[:2] == ["call wait_for", "sleep timeout"]
    assert steps_of(job).steps[0].state == "canceled"
    assert all(step.line.startswith("test_async_workflows.py:") for step in steps_of(job).steps)


@pytest.mark.tier(2)
def test_a_long_async_workflow_is_parked(client: tiflow.Client, log: Path):
    async def flow():
        with log.open("a") as file:
            print("start", 0, file=file)
        for number in range(PARKED_STEPS_MIN):
            await same(number)
        async with asyncio.timeout(3_600):
            return [await tiflow.signal(f"go{number}") for number in range(3)]

    job, starts = start(flow), []
    for number in range(3):
        wait_until_suspended(job, f"go{number}")
        starts.append(len(names(log)))
        job.signal(f"go{number}", number)

    assert job.result(timeout=LONG_S) == [0, 1, 2]
    assert len(names(log)) == starts[1]  # the first attempt of a workflow is never parked


def test_each_branch_sends_the_arguments_as_they_were_at_its_await(tiflow_eager: EagerClient):
    async def flow():
        mail = {"first": same.submit("a future")}

        async def send(to):
            mail["to"] = to
            return await same(mail)

        return await asyncio.gather(send("a"), send("b"), send("c"))

    assert start(flow).result() == [{"first": "a future", "to": to} for to in "abc"]


def test_a_changed_argument_is_restored_as_the_pickler_would_send_it(tiflow_eager: EagerClient):
    class Failed(Exception):
        def __init__(self, order):
            super().__init__(f"order {order} failed")

    async def flow():
        errors = [Failed(7)]
        sending = asyncio.create_task(tiflow.task(lambda errors: str(*errors))(errors))
        await asyncio.sleep(0)
        errors.clear()
        return await sending

    assert start(flow).result() == "order 7 failed"


def test_canceled_children_stop_together_before_their_parent_continues(tiflow_eager: EagerClient, log: Path):
    @tiflow.workflow
    async def child():
        try:
            await asyncio.sleep(20)
            await note(log, "charge")
        finally:
            await asyncio.sleep(60)
            await note(log, "release")

    async def parent():
        with suppress(TimeoutError):
            async with asyncio.timeout(10):
                await asyncio.gather(child.submit(), child.submit())
        await note(log, "fallback")

    start(parent).result()

    assert names(log) == ["release", "release", "fallback"]


@pytest.mark.parametrize("error", [asyncio.CancelledError(), SystemExit(2)])
def test_a_step_cannot_cancel_or_end_its_caller_with_an_exception(client: tiflow.Client, error: BaseException):
    @tiflow.task
    def fail():
        raise error

    async def flow():
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(fail())
        except Exception as failures:  # noqa: BLE001
            return type(failures.exceptions[0].__cause__)

    assert start(flow).result(LONG_S) is type(error)
    for call in (fail.submit(), fail.start()):
        with pytest.raises(tiflow.errors.RemoteError, match=type(error).__name__):
            call.result(LONG_S)
