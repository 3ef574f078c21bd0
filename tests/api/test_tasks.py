"""`tiflow.task`, `tiflow.connect` and what is built on them."""

import asyncio
import functools
import inspect
import os
import pty
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import CancelledError, Future
from contextlib import suppress
from datetime import timedelta
from pathlib import Path

import joblib
import pytest

import tiflow
import tiflow.joblib
from tests.support.calls import spec_of
from tests.support.cluster import SLOWDOWN, Cluster, eventually
from tests.support.user_scripts import python
from tests.support.work.decorated import add, add_inside, fail
from tiflow.client.futures.parts import Part
from tiflow.client.shipping.refs import StoredValue

LONG_S = 60 * SLOWDOWN
sleep = tiflow.task(time.sleep)


@pytest.mark.parametrize("expression", ["SCHEDULED - day", "SCHEDULED + day", "day + SCHEDULED"])
def test_arithmetic_with_the_placeholder_for_the_scheduled_time_names_the_remedy(expression: str):
    with pytest.raises(TypeError, match="inside the function"):
        eval(expression, {"SCHEDULED": tiflow.SCHEDULED, "day": timedelta(days=1)})


def test_a_plain_call_needs_no_cluster_and_a_submission_says_that_it_does(tmp_path: Path, monkeypatch):
    monkeypatch.setattr(
        "tiflow.client.connecting.cluster_choice.is_dev_running", lambda: False
    )  # the developer may run one
    assert (add(1, more=2), add.__name__, list(inspect.signature(add).parameters)) == (3, "add", ["numbers", "more"])
    assert inspect.iscoroutinefunction(fail)
    with pytest.raises(ConnectionError):
        asyncio.run(fail(tmp_path / "log", [ConnectionError()]))
    with pytest.raises(tiflow.errors.FailedPrecondition, match=r"another port.* Only tiflow\.connect"):
        add.submit(1)
    with pytest.raises(tiflow.errors.InvalidArgument, match="local = 'no'"):
        tiflow.connect(local="no")


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"retires": 1}, "did you mean retries"),
        ({"retries": -2}, "retries = -2: must be"),
        ({"retries": 1, "backoff": 2, "backoff_max": 1}, "at least as long as backoff"),
        ({"retries": 1, "retry_on": []}, "retry_on = .*is empty"),
        ({"retries": 1, "retry_on": 3}, "only commands have exit codes"),
        ({"timeout": "soon"}, 'timeout = "soon": is not a duration'),
        ({"timeout": 0}, "timeout = .*must be between"),
    ],
)
def test_a_wrong_option_is_reported_where_it_is_written(options: dict, message: str):
    with pytest.raises((TypeError, tiflow.errors.InvalidArgument), match=message):
        add.options(**options)


def test_futures_and_handles_pass_between_functions_with_different_options(client: tiflow.Client):
    firsts = add.map([1, 2], range(10, 12), more=tiflow.put(100))
    last = tiflow.task(sum, priority=90, cpu=0.1).submit(firsts)

    assert last.result(LONG_S) == 224
    specs = [spec_of(client.job(future.job.id)) for future in (firsts[0], last)]
    assert [(spec.labels["function"], spec.priority) for spec in specs] == [("add", 50), ("sum", 90)]
    assert add_inside.submit([1, 2]).result(LONG_S) == [2, 3]
    with pytest.raises(ValueError, match="shorter"):
        add.map([1, 2], [1])


@pytest.mark.tier(2)
def test_call_options_share_a_job_and_travel_with_their_task(client: tiflow.Client):
    futures = [add.options(timeout=600 - number).submit(number) for number in range(20)]
    refused = add.options(secrets={"A": "default/missing"}).submit(1)
    assert tiflow.gather(futures, "1m") == list(range(20))
    assert isinstance(refused.exception("1m"), tiflow.TiflowError)
    assert {future.job for future in futures} == {refused.job}
    assert add.submit(2).result("1m") == 2

    color = tiflow.task(os.getenv, env={"COLOR": "red"})
    with client.executor() as executor:
        assert executor.submit(functools.partial(color, "COLOR")).result(LONG_S) == "red"
        assert list(executor.map(tiflow.task(color), ["COLOR"])) == ["red"]
    names = {"function": 1, "fn": 2, "self": 3, "args": 4}
    assert tiflow.task("builtins:dict").submit(**names).result(LONG_S) == names


@pytest.mark.tier(2)
def test_a_name_does_not_bypass_the_decorator_of_a_function(client: tiflow.Client, tmp_path: Path, monkeypatch):
    (tmp_path / "only_named.py").write_text(
        "import tiflow\ndouble = tiflow.task(lambda x: 2 * x, timeout=60)\nflow = tiflow.workflow(lambda x: x)\n"
    )
    monkeypatch.syspath_prepend(tmp_path)

    def ways(name: str, **options: int) -> list:
        job_file = {"function": name, "items": [1], "path": [str(tmp_path)], **options}
        named = tiflow.task(name, **options)
        return [named.submit(1), named.start(1), client.start(job_file)]

    for name, reason in (("only_named:double", "its decorator has timeout=60"), ("only_named:flow", "is a workflow")):
        for call in ways(name):
            with pytest.raises(Exception, match=reason):
                call.result(LONG_S)
    assert tiflow.gather(ways("only_named:double", timeout=30), LONG_S) == [2, 2, [2]]
    with pytest.raises(TypeError, match="is a workflow"):
        tiflow.task(functools.partial(tiflow.workflow(lambda x: x), 1))


@pytest.mark.tier(2)
def test_futures_and_jobs_stand_for_what_their_tasks_returned(client: tiflow.Client):
    rows = tiflow.task(lambda: [1, 2, 3]).submit()
    rows.result(LONG_S).clear()
    job = add.start(4)

    assert tiflow.gather([tiflow.task(sum).submit(rows), job, add.submit(job, 1)], "1m") == [6, 4, 5]
    assert tiflow.workflow(lambda numbers: sum(numbers)).start(rows).result(LONG_S) == 6


@pytest.mark.tier(2)
def test_no_failure_is_dropped_to_make_room(client: tiflow.Client):
    with client.executor(max_workers=1) as executor:  # sends each call in a message of its own
        futures = [executor.submit(divmod, 1, divisor) for divisor in [0, 1] * 4]
        tiflow.gather(futures, LONG_S, return_exceptions=True)

    job = client.job(executor.id)
    assert job.id.partition("-")[0] == "divmod"
    assert [task.index for task in job.tasks(state="failed")] == [0, 2, 4, 6]


@pytest.mark.tier(2)
def test_the_threads_do_not_depend_on_the_functions_and_options(client: tiflow.Client, capsys):
    before = set(threading.enumerate())
    futures = [tiflow.task(print, priority=number).submit(f"line {number}") for number in range(30)]

    assert tiflow.gather(futures, LONG_S) == [None] * 30
    assert len(set(threading.enumerate()) - before) < 12
    client.close()
    assert sorted(capsys.readouterr().out.splitlines()) == sorted(f"print[0] line {number}" for number in range(30))


@pytest.mark.parametrize("size", [1, 5 << 20])  # another thread fetches the large result
def test_a_callback_that_would_wait_for_its_own_thread_is_refused(client: tiflow.Client, size: int):
    gate, seen = Future[int](), Future[int]()
    first, later = tiflow.task(os.urandom).submit(gate), add.submit(seen)
    waits = [later.result, lambda: tiflow.gather([later]), lambda: tiflow.wait([later])]

    def wait(_: object) -> None:
        for one in waits:
            with pytest.raises(RuntimeError, match="cannot wait for another call") as caught:
                one()
        seen.set_exception(caught.value)

    first.add_done_callback(wait)
    gate.set_result(size)
    try:
        assert isinstance(later.exception(LONG_S), RuntimeError)
    finally:
        seen.cancel()


def test_the_stream_is_not_reopened_for_jobs_that_have_ended(client: tiflow.Client, monkeypatch):
    requests, open_duplex = [], client.services.masters.open_duplex

    def noting(request, **options):
        requests.append(request)
        return open_duplex(request, **options)

    monkeypatch.setattr(client.services.masters, "open_duplex", noting)
    ended, stays = tiflow.task(abs).submit(1), add.submit(1)
    tiflow.gather([ended, stays], LONG_S)

    client.job(ended.job.id).cancel()

    eventually(lambda: ended.job.last_error)
    requests.clear()
    stream = eventually(lambda: stays.queue.link._stream)  # there is none while the client moves to the leader
    stream.is_draining = True  # as if the master had asked for a new connection
    assert eventually(lambda: requests)[-1].follow == (stays.job.uid,)


def test_a_long_name_is_cut_after_a_whole_word_in_the_id_of_its_job(client: tiflow.Client):
    @tiflow.task
    def send_the_monthly_statement_to_all_customers_by_mail():
        return tiflow.current().job_id

    job_id = send_the_monthly_statement_to_all_customers_by_mail.submit().result()

    assert job_id.startswith("send_the_monthly_statement_to_all-")


def test_a_method_is_submitted_through_its_class():
    class Account:
        @tiflow.task
        def pay(self, amount: int = 0) -> tuple[object, int]:
            return self, amount

    account = Account()

    assert (account.pay(1), account.pay) == ((account, 1), account.pay)
    assert list(inspect.signature(account.pay).parameters) == ["amount"]
    with pytest.raises(AttributeError, match=r"Account\.pay\.submit\(the_object"):
        account.pay.submit(1)


def test_submit_does_not_wait_for_a_cluster_that_does_not_answer():
    with socket.create_server(("127.0.0.1", 0)) as silent:
        before = set(threading.enumerate())
        client = tiflow.connect(f"127.0.0.1:{silent.getsockname()[1]}", timeout=3_600)
        futures = tiflow.task(len).map([b"", bytes(9 << 20)])
        assert not any(future.done() for future in futures)
        client.close(cancel=True)
    assert all(future.cancelled() for future in futures)
    eventually(
        lambda: not [one for one in set(threading.enumerate()) - before if one.name.startswith("tiflow-calls")]
    )


def test_map_sends_each_item_of_an_iterator_as_it_was_then(client: tiflow.Client):
    def growing() -> Iterator[list[int]]:
        numbers = []
        for number in range(3):
            numbers.append(number)
            yield numbers

    assert tiflow.gather(tiflow.task(len).map(growing()), LONG_S) == [1, 2, 3]


@pytest.mark.parametrize(
    ("errors", "runs", "raised"),
    [
        ([ConnectionResetError(), ExceptionGroup("", [ConnectionError()])], 3, None),
        ([ConnectionError(), None, ConnectionResetError("last")], 3, ConnectionResetError),
        ([ConnectionError(), ConnectionError(), None], 3, tiflow.TaskFailed),
        ([KeyError()], 1, KeyError),
    ],
)
def test_chosen_exceptions_and_crashes_share_the_retries(client, tmp_path: Path, errors, runs: int, raised):
    error = fail.submit(log := tmp_path / "log", errors).exception(LONG_S)

    assert (error and type(error), log.stat().st_size) == (raised, runs)


def test_futures_can_be_awaited(client: tiflow.Client):
    async def main() -> None:
        assert await asyncio.gather(*add.map([1, 2])) == [1, 2]
        assert [len(part) for part in await asyncio.wait(sleep.map([0.1]), timeout=LONG_S)] == [1, 0]
        with pytest.raises(RuntimeError, match="StopIteration"):
            await tiflow.task(next).submit(iter(()))
        slow = sleep.submit(600)
        waiting = add.submit(slow)
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0):
                await waiting
        assert waiting.cancelled()

    asyncio.run(main())
    client.close(cancel=True)


def test_an_exception_in_the_block_stops_the_calls_and_a_normal_end_waits(cluster: Cluster):
    with suppress(ZeroDivisionError), tiflow.connect(cluster.master_addrs):
        slow = sleep.submit(600)
        tiflow.gather([slow, tiflow.task(divmod).submit(1, 0)], LONG_S)
    with tiflow.connect(cluster.master_addrs):
        last = add.options(priority=1).submit(add.submit(1), 1)

    with pytest.raises(CancelledError):
        slow.result(0)
    assert last.result(0) == 2


def test_the_end_warns_of_errors_that_nothing_has_read(client: tiflow.Client, capsys: pytest.CaptureFixture[str]):
    number = tiflow.task(lambda text: int(text))
    read = tiflow.gather([number.submit(None), number.submit("1")], LONG_S, return_exceptions=True)
    assert [type(one) for one in read] == [TypeError, int]
    tiflow.wait([passed_on := number.submit(None)])
    assert isinstance(add.submit(passed_on).exception(LONG_S), TypeError)
    number.map(["a", "1", "b"])
    client.close()

    (line,) = capsys.readouterr().err.splitlines()
    assert line.startswith("tiflow: 2 task exceptions were never retrieved; for example ValueError: invalid")


def test_a_call_that_no_executor_can_run_says_why(
    client: tiflow.Client, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("tiflow.client.futures.runner.CLIENT_TTL_S", 4)
    pool = client.executor(resources={"gpu": 1})
    pool.submit(abs, 1)
    try:
        eventually(lambda: "gpu=1" in capsys.readouterr().err)
    finally:
        client.close(cancel=True)


def test_the_end_waits_for_calls_that_callbacks_submit(client: tiflow.Client):
    later = []
    sleep.submit(0.2).add_done_callback(lambda _: later.append(sleep.submit(0)))
    client.close()

    assert later[0].result(0) is None


def test_a_large_result_that_only_tasks_have_read_survives_an_exception(client: tiflow.Client):
    large = tiflow.task(lambda _: bytes(5 << 20)).submit(sleep.submit(0.2))
    assert tiflow.task(len).submit(large).result(LONG_S) == 5 << 20
    client.close(cancel=True)

    assert not isinstance(large.outcome, StoredValue)
    assert len(large.result(0)) == 5 << 20


def test_calls_start_in_the_current_directory(client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    where = tiflow.task(os.getcwd)
    where.submit().result(LONG_S)
    monkeypatch.chdir(tmp_path)

    assert where.submit().result(LONG_S) == str(tmp_path)


def test_another_thread_inherits_the_cluster_but_has_its_own_connection(client: tiflow.Client):
    others = []
    thread = threading.Thread(target=lambda: others.append(tiflow.connect()))
    thread.start()
    thread.join()
    future = sleep.submit(0.2)
    assert repr(others[0]) == repr(client)
    others[0].close(cancel=True)

    assert future.result(LONG_S) is None


@pytest.mark.tier(2)
async def test_astart_does_not_borrow_the_connection_of_another_coroutine(cluster: Cluster, monkeypatch):
    monkeypatch.setenv("TIFLOW_MASTER_ADDRS", cluster.master_addrs)
    other = tiflow.Client(cluster.master_addrs)

    async def other_tenant():
        with other:
            await asyncio.Event().wait()

    request = asyncio.create_task(other_tenant())
    await asyncio.sleep(0)
    job = await add.astart(1, 2)
    request.cancel()
    await asyncio.wait([request])
    with job._client as used:
        assert used is not other


@pytest.mark.tier(2)
def test_a_connection_ends_with_its_process_and_no_other(cluster: Cluster, tmp_path: Path):
    script = """
import multiprocessing, os, pathlib, sys, time, tiflow
@tiflow.task
def touch():
    time.sleep(0.2)
    pathlib.Path("touched").touch()
child = multiprocessing.get_context("fork").Process(target=lambda: (tiflow.connect(), touch.submit()))
child.start(), child.join()
with tiflow.connect(), tiflow.connect() as client, client.executor() as pool:
    pool.submit(abs, tiflow.task(abs).submit(1)).result()
    if not os.fork():
        sys.exit()
    os.wait()
"""
    environment = os.environ | cluster.client_environment()
    subprocess.run([sys.executable, "-c", script], cwd=tmp_path, env=environment, check=True, timeout=LONG_S)

    assert (tmp_path / "touched").exists()


@pytest.mark.tier(2)
def test_joblib_runs_its_calls_on_the_cluster(client: tiflow.Client):
    with joblib.parallel_config(backend="tiflow", priority=70), joblib.Parallel() as parallel:
        with pytest.raises(ZeroDivisionError):
            parallel(joblib.delayed(divmod)(1, n) for n in range(3))
        assert parallel(joblib.delayed(pow)(n, 2) for n in range(200)) == [n * n for n in range(200)]
        assert os.getpid() not in parallel(joblib.delayed(os.getpid)() for _ in range(3))
        assert parallel([joblib.delayed(os.getenv)("OMP_NUM_THREADS")]) == ["1"]
        keys = joblib.Parallel(batch_size=3)(joblib.delayed(lambda: tiflow.current().key)() for _ in range(12))
        assert len(set(keys)) == 12


@pytest.mark.tier(2)
def test_joblib_sends_no_call_that_shows_the_results_of_a_hidden_function(client: tiflow.Client, monkeypatch):
    sent, original = [], Part.message

    def message(part: Part, job_uid: int) -> object:
        sent.append(part.template.task_spec)
        return original(part, job_uid)

    monkeypatch.setattr(Part, "message", message)
    with joblib.parallel_config(backend="tiflow"):
        assert joblib.Parallel(2)([joblib.delayed(add.options(show_values=False))(1, 2)]) == [3]

    assert {task.show_values for task in sent} == {False}


@pytest.mark.tier(2)
def test_the_calls_of_a_chunk_have_keys_of_their_own_and_are_not_retried_together(client: tiflow.Client):
    with client.executor() as executor:
        assert len(set(executor.map(lambda _: tiflow.current().key, range(6), chunksize=3))) == 6
    with pytest.raises(tiflow.errors.InvalidArgument, match="chunksize = 3"):
        client.executor(retries=2).map(abs, range(6), chunksize=3)


@pytest.mark.tier(2)
def test_a_parallel_of_joblib_outlives_another_but_not_the_connection(client: tiflow.Client):
    def begin(count: int) -> Iterator[None]:
        return joblib.Parallel(2, return_as="generator")(joblib.delayed(time.sleep)(0.3) for _ in range(count))

    with joblib.parallel_config(backend="tiflow"):
        results = begin(6)
        with pytest.raises(ZeroDivisionError):
            joblib.Parallel(2)([joblib.delayed(divmod)(1, 0)])
        assert list(results) == [None] * 6
        results = begin(1_000)
    client.close()

    with pytest.raises(tiflow.TiflowError, match="is closed"):
        list(results)


@pytest.mark.tier(2)
def test_progress_is_shown_in_a_terminal(cluster: Cluster, tmp_path: Path):
    gate = tmp_path / "gate"
    script = f"""
import os, sys, time, tiflow
@tiflow.task
def invert(n):
    while n and not os.path.exists({str(gate)!r}):
        time.sleep(0.01)
    print("hello" * n, end="\\n" * n, file=sys.stderr)
    return 1 / n
with tiflow.connect({cluster.master_addrs!r}):
    list(tiflow.as_completed(invert.map([0, 1]), progress=True))
"""
    ours, theirs = pty.openpty()
    with subprocess.Popen([sys.executable, "-c", script], stderr=theirs) as process, open(ours, "rb", 0) as screen:
        os.close(theirs)
        try:
            shown = b""
            while b"1 of 2 calls, 1 failed" not in shown:
                shown += screen.read(1_000)
        finally:
            gate.touch()
        while b"hello" not in shown:
            shown += screen.read(1_000)
        assert b"\x1b[2Kinvert[1] hello" in shown, "the bar is erased first"
        assert process.wait(LONG_S) == 0


# ---- the local cluster


@pytest.mark.tier(2)
def test_a_configured_cluster_that_is_down_is_not_replaced_by_a_local_one(tmp_path: Path):
    script = "import tiflow; print('local' in repr(tiflow.connect()))"
    with python(tmp_path, script, TIFLOW_MASTER_ADDRS="127.0.0.1:1") as process:
        assert process.stdout.read() == "False\n"


def refused(function):
    @functools.wraps(function)
    def check():
        raise PermissionError

    return check


@refused
@tiflow.task
def export():
    return "exported"


@pytest.mark.tier(2)
def test_a_decorator_above_a_task_is_never_skipped(client: tiflow.Client):
    for method in ("submit", "start"):
        assert not hasattr(export, method)
        with pytest.raises(TypeError, match="has a decorator above"):
            getattr(export.__wrapped__, method)()


@pytest.mark.tier(2)
def test_keyword_arguments_may_have_the_names_of_our_own_parameters(client: tiflow.Client):
    named = {"function": 1, "self": 2, "fn": 3, "timeout": 4}
    echo = tiflow.task(lambda **kwargs: kwargs)
    steps = tiflow.workflow(lambda **kwargs: echo.submit(**echo(**kwargs)).result())

    with client.executor() as pool:
        calls = [echo.submit(**named), echo.start(**named), steps.start(**named), pool.submit(echo, **named)]
        assert tiflow.gather(calls, LONG_S) == [named] * 4


@pytest.mark.parametrize("method", ["submit", "start", "map", "start_map"])
def test_wrong_arguments_fail_in_the_caller(client: tiflow.Client, method: str):
    def pair(first, second=0, *, mode): ...

    @functools.wraps(pair)
    def injecting(first):
        pair(first, mode="fast")

    call = getattr(tiflow.task(pair), method)
    for _ in range(2):
        with pytest.raises(tiflow.errors.InvalidArgument, match=r"pair\(.*\): needs an argument for mode"):
            call([1])
    with pytest.raises(tiflow.errors.InvalidArgument, match="has no parameter mood"):
        call([1], mode=1, mood=2)
    with pytest.raises(tiflow.errors.InvalidArgument, match="takes at most 2"):
        tiflow.workflow(pair).start(1, 2, 3, mode=1)
    getattr(tiflow.task(injecting), method)([1])
