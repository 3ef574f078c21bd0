"""`tiflow.workflow` as users see it. `test_workflow_faults.py` and the simulator inject faults."""

import asyncio
import concurrent.futures
import functools
import gc
import importlib
import os
import socket
import subprocess
import sys
import time
import urllib.error
from pathlib import Path
from typing import Any

import pytest

import tiflow
from tests.support.calls import steps_of
from tests.support.cluster import REPOSITORY, SLOWDOWN, Cluster, eventually
from tests.support.work import durable
from tests.support.work.durable import Basket, crash_once, fail_unless, fill, flaky, note, replay, run, same, wait_for
from tiflow.spec.steps import PARKED_STEPS_MIN

pytestmark = pytest.mark.usefixtures("client")

LONG_S = 60 * SLOWDOWN


@pytest.fixture
def log(tmp_path: Path) -> Path:
    (tmp_path / "log").touch()
    return tmp_path / "log"


def names(log: Path) -> list[str]:
    return log.read_text().split()[::2]


def result(function, *args):
    return run.start(function, *args).result(timeout=LONG_S)


def suspended(job: tiflow.Job[Any], reason: str) -> None:
    eventually(lambda: reason in "".join((info := job.info()).waiting) and not info.tasks.running, within_s=30)


def test_a_job_continues_after_a_crash_and_a_wait_without_repeating_recorded_steps(client: tiflow.Client, log: Path):
    def order():
        first = note(log, "first")
        try:
            return first, crash_once(log), tiflow.signal("go").result(), tiflow.signal("go").result(), first
        finally:
            note(log, "finally")

    job = run.start(order)
    suspended(job, "step 3: signal go, at test_workflows.py:")
    assert not any(executor.running for executor in client.admin.executors())
    job.pause()
    client.job(job.id).signal("go", {1, 2})
    job.signal("other")
    job.signal("go", "second")
    job.resume()

    first, step, *signals, again = job.result(timeout=LONG_S)
    assert log.read_text().splitlines() == ["first 1", "crash 1", "crash 2", "finally 1"]
    assert (first, step.job_id, step.step, step.attempt, signals) == (again, job.id, 2, 2, [{1, 2}, "second"])
    with pytest.raises(tiflow.errors.FailedPrecondition, match="no longer accepts signals"):
        job.signal("go")


def test_a_chain_of_futures_runs_in_the_scheduler_while_the_function_has_no_process(log: Path, tmp_path: Path):
    def chain():
        print("run", file=(tmp_path / "runs").open("a"), flush=True)
        last = wait_for.submit(tmp_path / "gate", 0)
        for _ in range(20):
            last = same.submit(last)
        parts = same.map([last] * 3)
        return wait_for.submit(tmp_path / "end", note.submit(log, "sum", *parts))

    job = run.start(chain)
    suspended(job, "for step 26: call wait_for")
    (tmp_path / "gate").touch()
    eventually(lambda: names(log) == ["sum"], within_s=30)
    assert (tmp_path / "runs").read_text() == "run\n"
    (tmp_path / "end").touch()
    assert 0 <= job.result(timeout=LONG_S) < 1


def test_signals_race_in_the_order_of_their_arrival_and_losers_consume_none():
    def cart():
        with pytest.raises(TimeoutError, match="signal add"):
            tiflow.signal("add").result(timeout="1ms")
        tiflow.signal("open").result()
        items = []
        while True:
            pay, add = tiflow.signal("pay"), tiflow.signal("add")
            if pay in tiflow.wait([pay, add], "1h", "FIRST_COMPLETED").done:
                return items, same.submit(tiflow.signal("add"))
            items.append(add.result())

    job = run.start(cart)
    suspended(job, "signal open")
    for name, value in [("add", 1), ("add", 2), ("pay", None), ("add", 3), ("open", None)]:
        job.signal(name, value)

    assert job.result(timeout=LONG_S) == ([1, 2], 3)


def test_futures_and_references_reach_a_started_workflow_as_their_values():
    assert result(sum, [same.submit(1), tiflow.put(2)]) == 3
    with pytest.raises(ZeroDivisionError):
        run.start(abs, tiflow.task(divmod).submit(1, 0))


def test_exiting_with_zero_is_a_failure():
    async def leave_async(code):
        sys.exit(code)

    leave = tiflow.task(sys.exit)
    shared = leave.options(calls_per_worker=2), tiflow.task(leave_async, calls_per_worker=2)
    batched = tiflow.task(lambda items: sys.exit(0), batch_size=2)
    jobs = [task.start(0) for task in (leave, tiflow.task(leave_async), tiflow.task("sys:exit"), *shared, batched)]
    jobs += map(run.start, (lambda: leave(0), lambda: leave.submit(0), lambda: sys.exit(0)))

    for job in jobs:
        with pytest.raises(tiflow.RemoteError, match="SystemExit: 0"):
            job.result(LONG_S)
    with pytest.raises(tiflow.RemoteError, match="SystemExit: 0"):
        leave.submit(0).result(LONG_S)
    assert "use `return`" in jobs[0].info().error
    assert leave.start_map([0, None]).wait(LONG_S).state == "failed"


def test_retries_have_one_key_and_rising_attempts_and_exceptions_are_replayed(log: Path):
    def caught(failures):
        try:
            outcome = flaky(log, failures)
        except ConnectionError as error:
            outcome = error
        replay()
        return outcome

    assert isinstance(key := result(caught, 2), str)
    assert log.read_text().splitlines() == ["flaky 1", "flaky 2", "flaky 3"]
    log.write_text("")
    assert isinstance(error := result(caught, 3), ConnectionError)
    assert (names(log), error.args[0] != key) == (["flaky"] * 3, True)


@pytest.mark.tier(2)
def test_what_depends_on_timing_is_the_same_in_a_replay(tmp_path: Path):
    def race():
        slow, fast = wait_for.submit(tmp_path / "gate", "slow"), same.submit("fast")
        seen = [future.result() for future in tiflow.wait([slow, fast], return_when="FIRST_COMPLETED").done]
        seen += [slow.done(), len(tiflow.wait([slow], timeout=0.01).not_done)]
        for too_early in (lambda: slow.result(0.01), lambda: tiflow.signal("never").result(timeout=0.01)):
            with pytest.raises(TimeoutError):
                too_early()
        tiflow.task(Path.touch)(tmp_path / "gate")
        seen += [future.result() for future in tiflow.as_completed([slow, fast])]
        same(seen)  # a replay compares the arguments
        replay()
        return seen

    assert result(race) == ["fast", False, 1, "fast", "slow"]


@pytest.mark.parametrize(
    ("second_time", "message"),
    [
        (
            lambda: same("b"),
            r"step 2 was call same at test_workflows.py:\d+, and now is call same at .* another value of `value`",
        ),
        (lambda: tiflow.sleep(1), r"step 2 was call same at .*, and now is sleep at test_workflows.py:\d+"),
        (lambda: sys.exit("early"), "step 2 was call same at .*, and now is SystemExit: early at test_workflows.py:"),
    ],
    ids=["arguments", "kind", "end"],
)
def test_a_replay_that_differs_fails_and_harms_nothing(log: Path, tmp_path: Path, second_time, message: str):
    def unsteady():
        note(log, "first")
        try:
            second_time() if (tmp_path / "changed").exists() else same("a")
            tiflow.signal("go").result()
        except Exception:  # noqa: BLE001
            note(log, "undo")
        return note(log, "last")

    job = run.start(unsteady)
    suspended(job, "signal go")
    (tmp_path / "changed").touch()
    job.signal("go")
    with pytest.raises(tiflow.TaskFailed, match=message):
        job.result(timeout=LONG_S)
    (tmp_path / "changed").unlink()
    job.retry()
    job.result(timeout=LONG_S)
    assert names(log) == ["first", "last"]


def test_the_wait_for_a_job_among_the_arguments_has_the_line_of_the_call():
    def nested():
        value = same(same.start(3))
        replay()
        return value

    job = run.start(nested)

    assert job.result(timeout=LONG_S) == 3
    line = f"test_workflows.py:{nested.__code__.co_firstlineno + 1}"
    assert [step.line for step in steps_of(job).steps[:3]] == [line] * 3


def test_a_retry_repeats_the_failed_steps_of_a_job_and_its_children_unless_it_has_reacted(log: Path, tmp_path: Path):
    gate = tmp_path / "gate"

    def child():
        note(log, "child")
        return fail_unless(log, "in-child", gate)

    def parent():
        try:
            fail_unless(log, "handled", gate)
        except LookupError:
            note(log, "refund")
        return tiflow.gather([same.submit(fail_unless.submit(log, "input", gate)), run.submit(child)])

    job = run.start(parent)
    with pytest.raises(LookupError, match="input"):
        job.result(timeout=LONG_S)
    assert job.info().error == "LookupError: input"
    gate.touch()
    job.retry()

    assert job.result(timeout=LONG_S) == ["input", "in-child"]
    assert sorted(names(log)) == ["child", "handled", "in-child", "in-child", "input", "input", "refund"]


def test_a_failure_that_nothing_reads_fails_the_job(log: Path, tmp_path: Path):
    with pytest.raises(LookupError, match="unread"):
        result(lambda: same.submit(fail_unless.submit(log, "unread", tmp_path / "gate")) is None)
    with pytest.raises(tiflow.TaskFailed, match="timed out"):
        result(lambda: wait_for.options(timeout=0.1, retries=0)(tmp_path / "gate"))


def test_a_call_that_was_submitted_runs_although_the_function_raises(log: Path):
    with pytest.raises(ZeroDivisionError):
        result(lambda: (note.submit(log, "clean-up"), 1 / 0))
    assert names(log) == ["clean-up"]


@pytest.mark.tier(2)
def test_a_wait_does_not_run_the_tasks_in_the_finally_block_of_a_generator(log: Path):
    def pages(name, owner):
        try:
            yield
        finally:
            note(log, name)

    def job():
        plain, cycle = pages("plain", None), []
        cycle.append(pages("cycle", cycle))
        next(plain), next(cycle[0])
        tiflow.sleep(0.5)
        tiflow.task(gc.collect)()
        note(log, "woken")
        plain.close(), cycle[0].close()

    result(job)
    assert names(log) == ["woken", "plain", "cycle"]


@pytest.mark.tier(2)
def test_concurrency_holds_for_steps_with_different_options():
    @tiflow.task(concurrency=1)
    def span():
        return time.time(), time.sleep(0.5) or time.time()

    first, second = sorted(result(lambda: [span.options(timeout=LONG_S + more).submit() for more in range(2)]))
    assert first[1] <= second[0]


@pytest.mark.tier(2)
def test_large_values_copies_async_tasks_and_limits():
    @tiflow.task
    async def double(x):
        await asyncio.sleep(0)
        return 2 * x

    @tiflow.task(concurrency=1)
    def span():
        return time.time(), time.sleep(0.02) or time.time()

    def job(data):
        basket, large = Basket([]), same.submit(data)
        fill(basket)
        sizes = [tiflow.task(len).submit(large), len(same(data)), run.submit(len, large), double(2)]
        spans = tiflow.gather([span.submit() for _ in range(4)])
        replay()
        return basket, sizes, spans, large

    assert result(same, data := os.urandom(100_000)) == data  # the next job may get the same process
    basket, sizes, spans, large = result(job, data := os.urandom(300_000))
    assert (basket, sizes, large) == (Basket([]), [300_000] * 3 + [4], data)
    assert (times := [at for both in spans for at in both]) == sorted(times)


@pytest.mark.tier(3)
def test_thousands_of_steps_with_many_different_options():
    def job():
        total = tiflow.task(sum).submit(same.map(range(2_500)))
        for _ in range(120):
            total = same.submit(total)
            same(0)  # sends the task spec
        return total

    assert result(job) == sum(range(2_500))


def test_a_job_keeps_its_modules(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    (tmp_path / "prices.py").write_text(f"PRICE = 1  # {os.urandom(5_000).hex()}\n")  # too large for the log
    (tmp_path / "kept.py").write_text(
        "import tiflow, prices\n@tiflow.workflow\ndef order():\n"
        "  tiflow.signal('go').result()\n  return prices.PRICE\n"
    )
    monkeypatch.syspath_prepend(tmp_path)
    job = importlib.import_module("kept").order.start()
    del sys.modules["kept"], sys.modules["prices"]
    suspended(job, "signal go")
    (tmp_path / "prices.py").write_text("PRICE = 20\n")
    (tmp_path / "kept.py").unlink()
    job.signal("go")

    assert job.result(timeout=LONG_S) == 1


def test_a_job_gets_a_module_that_was_reloaded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    (tmp_path / "reloaded.py").write_text("def price(): return 1")
    monkeypatch.syspath_prepend(tmp_path)
    module = importlib.import_module("reloaded")
    assert result(module.price) == 1
    (tmp_path / "reloaded.py").write_text("def price(): return 20")
    assert result(importlib.reload(module).price) == 20
    del sys.modules["reloaded"]


def test_steps_get_closures_as_they_were_and_a_replay_compares_them(tmp_path: Path):
    def squares():
        square, futures = tiflow.task(lambda: number * number), []
        for number in range(3):  # noqa: B007
            futures += [square.submit()]
        return futures

    def unsteady():
        tiflow.task(functools.partial(str, time.time()))()
        replay()

    assert result(squares) == [0, 1, 4]
    with pytest.raises(tiflow.TaskFailed, match="other arguments"):
        result(unsteady)


def test_a_job_can_catch_a_taken_id_and_an_exception_that_has_a_connection():
    def refuse():
        raise urllib.error.HTTPError("http://127.0.0.1/", 503, "busy", None, socket.socket().makefile("rb"))

    def job():
        children = [run.options(id="only-once").submit(int) for _ in range(2)]
        return children[0], type(children[1].exception()), tiflow.task(refuse).submit().exception().code

    assert result(job) == (0, tiflow.errors.AlreadyExists, 503)


def test_a_job_follows_a_failure_and_a_retry_begins_a_timeout_again(client: tiflow.Client, log: Path, tmp_path: Path):
    alarm = tiflow.workflow(lambda event: event["error"])

    def collect():
        first = same.submit(1)
        last = tiflow.task(lambda _: fail_unless(log, "down", tmp_path / "gate")).submit(first)
        return [same(one.result()) for one in tiflow.as_completed([first, last], timeout=30)]

    job = run.options(on_failure=alarm).start(collect)
    assert job.wait().state == "failed"
    assert client.job(job.info().follow_up.id).result() == "LookupError: down"
    began_at_ms = steps_of(job).steps[2].began_at_ms
    (tmp_path / "gate").touch()
    job.retry()

    assert job.result(timeout=LONG_S) == [1, "down"]
    assert steps_of(job).steps[2].began_at_ms > began_at_ms


def test_a_follow_up_need_not_take_the_event(client: tiflow.Client):
    job = run.options(on_success=tiflow.workflow(lambda *, channel="ops": channel)).start(int)
    job.wait()
    assert client.job(job.info().follow_up.id).result() == "ops"


def test_what_a_step_changes_in_a_closure_from_outside_is_not_compared():
    calls, misses, cache = 0, 0, {}

    def job():
        def count_miss():
            nonlocal misses
            misses += 1

        @tiflow.task
        def remember(key):
            nonlocal calls
            calls += 1
            count_miss()
            print(misses)
            return cache.setdefault(key, key)

        return remember(1), remember(2), tiflow.sleep(1.1)

    assert result(job) == (1, 2, None)


def test_a_job_that_raises_does_not_wait_for_calls_that_need_a_child():
    def job():
        same.submit(same.submit(run.submit(lambda: tiflow.signal("never").result())))
        raise KeyError("out of stock")

    with pytest.raises(KeyError, match="out of stock"):
        result(job)


@pytest.mark.parametrize("cause", ["timeout", "sibling"])
def test_a_retry_after_a_refund_repeats_no_failure_that_the_job_has_not_seen(log: Path, tmp_path: Path, cause: str):
    def order():
        charge = tiflow.task(lambda _: fail_unless(log, "charge", tmp_path / "gate"))
        charged = charge.submit(wait_for.submit(tmp_path / "refunded"))
        try:
            charged.result(timeout=0) if cause == "timeout" else tiflow.task(int)("sibling")
        finally:
            tiflow.task(lambda: (tmp_path / "refunded").touch())()

    job = run.start(order)
    assert job.wait().state == "failed"
    with pytest.raises(tiflow.errors.FailedPrecondition, match="would run no step"):
        job.retry()

    assert names(log) == ["charge"]


@pytest.mark.tier(2)
@pytest.mark.parametrize("helper", [durable.cached, durable.remembered, durable.through_cached_task])
def test_the_cached_value_of_a_step_reaches_neither_a_replay_nor_the_next_job(log: Path, helper):
    def job(waits):
        return helper(log), waits and tiflow.signal("go").result(), helper(log)

    waiting = run.start(job, True)
    suspended(waiting, "signal go")
    waiting.signal("go")
    first, _, again = waiting.result(timeout=LONG_S)

    assert first == again != result(job, False)[0]
    assert names(log) == ["step"] * 2


@pytest.mark.tier(2)
def test_the_steps_of_a_workflow_that_recycles_after_each_call_have_new_processes():
    pid = tiflow.task(os.getpid)
    job = run.options(recycle_after=1).start(lambda: [pid(), pid(), pid.submit().result(), pid.submit().result()])

    assert len(set(job.result(timeout=LONG_S))) == 4


@pytest.mark.tier(2)
def test_a_step_can_only_name_the_directory_of_its_workflow(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    (tmp_path / "own").touch()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path.parent))  # the executors have another one
    listed, in_home = tiflow.task(os.listdir), f"~/{tmp_path.name}"

    @tiflow.workflow(working_dir=".", env={"PYTHONPATH": str(REPOSITORY)})
    def job():
        assert listed.options(working_dir=in_home)() == ["own"]
        return listed.options(working_dir=".")(), str(listed.options(working_dir="other").submit().exception())

    files, error = job.start().result(timeout=LONG_S)
    assert files == ["own"]
    assert error.startswith('working_dir = "other"')


def test_a_job_that_defines_a_class_is_refused():
    def job():
        class Declined(Exception):
            pass

    with pytest.raises(TypeError, match="cannot define a class"):
        tiflow.workflow(job)


def in_a_thread():
    with concurrent.futures.ThreadPoolExecutor() as pool:
        return pool.submit(same, 1).result()


@pytest.mark.tier(2)
@pytest.mark.parametrize(
    ("function", "message"),
    [
        (in_a_thread, "only the thread of a workflow"),
        (lambda: concurrent.futures.wait([same.submit(1)]), "tiflow.wait"),
        (lambda: tiflow.task(tiflow.signal)("go"), "only a workflow receives signals"),
        (lambda: same.submit(one for one in ()).result(), "cannot pickle 'generator'"),
        (lambda: same.options(secrets={"A": "default/missing"})(1), "step 1, call same at .*missing"),
        (lambda: same.start(1).info(), "a job has only id, is_new, result and signal"),
        (lambda: tiflow.put(1), "a workflow cannot use"),
        (lambda: tiflow.connect().executor().submit(abs, 1), "a workflow cannot use"),
        (lambda: tiflow.task(lambda: os._exit(3))(), "exit code 3"),
        (lambda: tiflow.sleep("soon"), 'duration = "soon": is not a duration'),
        (lambda: run.options(project="other").submit(int).result(), 'project = "other": a child belongs'),
        (lambda: run.options(inputs=["*.csv"]).submit(int).result(), "inputs = .*only get the files"),
    ],
    ids=[
        "thread",
        "wait",
        "signal",
        "pickle",
        "secret",
        "start",
        "put",
        "executor",
        "crash",
        "duration",
        "project",
        "inputs",
    ],
)
def test_a_mistake_in_a_job_is_named(function, message: str):
    with pytest.raises(Exception, match=message):
        result(function)


SCRIPT = """
import dataclasses, smtplib, tiflow, wsgiref.util

SEEN, PADDING = [], "{padding}"

@dataclasses.dataclass
class Point:
    x: int

@tiflow.task
def move(point):
    return Point(point.x + bool(PADDING))

@tiflow.workflow
def walk(point, depth):
    SEEN.append(depth)
    point = move(move.submit(point))
    tiflow.sleep(0.1)
    assert isinstance(point, Point) and SEEN == [depth]
    return walk.submit(point, depth - 1) if depth else point

@tiflow.task
def unnamed():
    return len(PADDING)

@tiflow.workflow
def run(task):
    return task.submit()

@tiflow.task
def refuse():
    raise smtplib.SMTPSenderRefused(550, *[wsgiref.util.guess_scheme({{}}) for _ in range(2)])

with tiflow.connect():
    error = refuse.submit().exception()
    assert (error.args, error.errno) == ((550, "http", "http"), None), error
    assert [walk.start(Point(0), 1).result() for _ in range(2)] == [Point(4)] * 2
    assert run.start(unnamed).result() == len(PADDING)
"""


@pytest.mark.tier(2)
@pytest.mark.parametrize("size", [1, 100_000])
def test_the_jobs_of_a_script_have_its_classes_and_begin_with_its_globals(cluster: Cluster, size: int):
    script = SCRIPT.format(padding=os.urandom(size).hex())
    environment = os.environ | cluster.client_environment()
    subprocess.run([sys.executable, "-"], input=script, text=True, env=environment, check=True)


@pytest.mark.parametrize("how", ["plain", "canceled", "with", "files"])
def test_a_long_workflow_continues_without_a_replay_unless_that_would_differ(log: Path, how: str):
    def look():
        if how == "files":
            os.mkdir("download")
        return tiflow.current().fence, os.environ["MODE"]

    def wait(number: int):
        if how != "with":
            return tiflow.signal(f"go{number}").result()
        with log.open():
            return tiflow.signal(f"go{number}").result()

    def poll():
        with log.open("a") as file:
            print("top", 0, file=file)
        os.environ["MODE"], attempt, seen = "function", tiflow.current(), []
        tiflow.gather([tiflow.timer(0) for _ in range(PARKED_STEPS_MIN)])
        for number in range(4):
            attempt.report(number, 4)
            wait(number)
            seen.append(tiflow.task(look)())
        return seen

    options = {"working_dir": log.parent / "project"} if how == "files" else {}
    (log.parent / "project").mkdir()
    job, tops = run.options(env={"MODE": "option"}, **options).start(poll), []
    for number in range(4):
        suspended(job, f"go{number}")
        eventually(lambda number=number: (progress := job.info().progress) and progress.done == number)
        tops.append(names(log).count("top"))
        if number < 3 or how != "canceled":
            job.signal(f"go{number}")
    if how == "canceled":
        job.cancel()
        assert job.wait(timeout=LONG_S).state == "canceled"
    else:
        fences, modes = zip(*job.result(timeout=LONG_S), strict=True)
        assert (list(fences), set(modes)) == (sorted(set(fences)), {"function"})

    later_replays = {"plain": 0, "canceled": 1, "with": 3, "files": 3}
    assert names(log).count("top") == tops[1] + later_replays[how]


def test_a_process_that_a_step_has_started_lives_until_the_job_ends():
    def flow():
        pid = tiflow.task(lambda: subprocess.Popen(["sleep", "600"]).pid)()
        tiflow.signal("go").result()
        return tiflow.task(lambda: Path(f"/proc/{pid}/cmdline").read_text())()

    job = run.start(flow)
    suspended(job, "go")
    job.signal("go")

    assert job.result(timeout=LONG_S).startswith("sleep")
