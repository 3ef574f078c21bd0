"""A real executor with a fake leader: Python tasks, and the worker processes that run them."""

import asyncio
import gzip
import hashlib
import os
import signal
from collections import Counter
from functools import partial

import grpc
import grpc.aio
import pytest
from msgspec import msgpack

from tests.unit.exec.conftest import TASK_TIMEOUT_MS, TIMED_OUT, alive, descendants
from tests.unit.exec.fake_leader import command, eventually, kind_of, python
from tiflow.exec.worker.protocol import memory
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.rpc.tiflow_pb2_grpc import ExecutorStub

# Each test starts an executor. In the first tier, tests/api covers the main paths on a shared cluster.
pytestmark = pytest.mark.tier(2)

# ---- python tasks


async def test_each_of_two_thousand_tasks_ends_once_with_its_result(start, leader, tasks):
    await start(leader, slots=2)

    leader.assign(*(python(1 + k, "tasks:same", 500, path=[tasks], job_uid=1) for k in range(4)))
    await leader.until(lambda: len(leader.ends()) == 2_000)

    assert all(leader.results(1 + k) == {i: i for i in range(500)} for k in range(4))
    assert len(leader.events) < 100  # an event covers a range of tasks


async def test_tasks_get_their_items(start, leader, tasks):
    await start(leader)

    leader.assign(python(1, "tasks:same", 13, start=10, path=[tasks], items=msgpack.encode(["a", {"b": [1]}, None])))
    await leader.until(lambda: len(leader.ends()) == 3)

    assert leader.results(1) == {10: "a", 11: {"b": [1]}, 12: None}


async def test_results_are_return_values_and_coroutines_are_run(start, leader, tasks):
    await start(leader)

    leader.assign(*(python(1 + k, f"tasks:{name}", path=[tasks]) for k, name in enumerate(("pair", "later", "many"))))
    await leader.until(lambda: len(leader.ends()) == 3)

    assert leader.results(1) == {0: (0, 0)}
    assert leader.results(2) == {0: 1}
    assert "cannot pickle 'generator' object: the function has `yield`" in leader.ends()[3, 0].error


async def test_a_failed_task_reports_its_exception_and_its_log_has_the_traceback(start, leader, tasks):
    executor = await start(leader)

    leader.assign(python(1, "tasks:fail", 3, path=[tasks]))
    await leader.until(lambda: len(leader.ends()) == 3)

    assert leader.ends()[1, 2].error == "ValueError: no 2"
    assert not leader.ends()[1, 2].final
    assert 'raise ValueError(f"no {x}")' in executor.logs(1)["2.1.err"]


@pytest.mark.parametrize(
    ("function", "error"),
    [
        ("tasks:nothing", "module 'tasks' has no function 'nothing'"),
        ("nowhere:f", "module 'nowhere' cannot be imported: ModuleNotFoundError: No module named 'nowhere'"),
        ("tasks", "function 'tasks': must be MODULE:FUNCTION"),
    ],
)
async def test_an_error_that_a_retry_cannot_fix_is_final(start, leader, tasks, function, error):
    await start(leader)

    leader.assign(python(1, function, path=[tasks]))
    await leader.until(lambda: leader.ends())

    (end,) = leader.ends().values()
    assert kind_of(end) == "failed"
    assert end.final
    assert end.error.startswith(error)


async def test_a_result_that_cannot_be_pickled_fails_its_task(start, leader, tasks):
    await start(leader)

    leader.assign(python(1, "tasks:odd", path=[tasks]))
    await leader.until(lambda: leader.ends())

    (end,) = leader.ends().values()
    assert end.error == "ZeroDivisionError: division by zero; the result, of type Odd, cannot be pickled"


async def test_a_crash_fails_only_the_task_that_crashed(start, leader, tasks):
    await start(leader)
    leader.assign(python(1, "tasks:same", 300, path=[tasks]))  # so that batches are large
    leader.assign(python(2, "tasks:die_at_5", 200, path=[tasks], job_uid=1))
    leader.assign(python(3, "tasks:leave", path=[tasks]))

    await leader.until(lambda: len(leader.ends()) == 501)

    assert {k: e.error for k, e in leader.ends().items() if kind_of(e) == "failed"} == {
        (2, 5): "worker was killed by SIGKILL",
        (3, 0): "worker ended with exit code 3",
    }
    assert leader.results(2) == {i: i for i in range(200) if i != 5}


async def test_garbage_in_the_shared_memory_of_a_worker_fails_only_the_task_that_wrote_it(
    start, leader, tasks, tmp_path
):
    await start(leader, slots=2)
    leader.assign(python(1, "tasks:end_after", path=[tasks], items=msgpack.encode([f"{tmp_path}/go"])))
    largest = (1 << 64) - 1
    words = (memory._POSITION, memory._STAGE_SINCE_NS, memory._PUBLISHED, memory._DONE, memory._COPIED_BYTES)

    items = [[(word, value)] for word in words for value in (1 << 40, largest)]
    leader.assign(python(2, "tasks:scribble", len(items), path=[tasks], items=msgpack.encode(items)))
    await leader.until(lambda: len(leader.ends()) == len(items))

    assert {(key, kind_of(end)) for key, end in leader.ends().items()} == {
        ((2, i), "failed") for i in range(len(items))
    }
    assert not any(end.exception for end in leader.ends().values()), "a task has not reached the memory"
    (tmp_path / "go").touch()
    await leader.until(lambda: (1, 0) in leader.ends())
    assert leader.results(1) == {0: "ended"}


async def test_a_task_cannot_truncate_the_memory_that_its_worker_shares_with_the_agent(start, leader, tasks):
    await start(leader)
    leader.assign(python(1, "tasks:truncate_all", 2, path=[tasks]))

    await leader.until(lambda: len(leader.ends()) == 2)

    assert leader.results(1) == {0: 0, 1: 1}


async def test_a_task_that_times_out_fails_and_the_rest_of_its_batch_runs(start, leader, tasks):
    await start(leader)
    leader.assign(python(1, "tasks:same", 300, path=[tasks]))
    leader.assign(python(2, "tasks:hang_at_5", 100, path=[tasks], job_uid=1, timeout_ms=TASK_TIMEOUT_MS))

    await leader.until(lambda: len(leader.ends()) == 400)

    assert leader.ends()[2, 5].error == TIMED_OUT
    assert leader.started(2, 5)
    assert leader.results(2) == {i: i for i in range(100) if i != 5}


async def test_the_output_of_a_task_is_in_its_own_log(start, leader, tasks):
    executor = await start(leader)

    leader.assign(python(1, "tasks:print_index", 3, path=[tasks]), python(2, "tasks:same", 9, path=[tasks]))
    await leader.until(lambda: len(leader.ends()) == 12)

    logs = executor.logs(1)
    assert logs == {f"{i}.1.out": f"out {i}\nC" for i in range(3)} | {f"{i}.1.err": f"err {i}\n" for i in range(3)}
    assert leader.results(1) == {i: str(i) for i in range(3)}
    assert not executor.logs(2)  # no log for a task that wrote nothing


async def test_all_output_of_a_task_is_in_its_log_even_if_it_closes_or_replaces_its_streams(start, leader, tasks):
    executor = await start(leader)
    leader.assign(python(1, "tasks:same", 300, path=[tasks]))  # so that batches are large
    leader.assign(python(2, "tasks:print_in_many_ways", 50, path=[tasks], job_uid=1))
    await leader.until(lambda: len(leader.ends()) == 350)

    assert {end.error for end in leader.ends(2).values()} == {""}
    logs = {int(name.split(".")[0]): text for name, text in executor.logs(1).items()}
    expected = (
        "program {}\n",
        "closed {}\n",
        "wrapped {}\n",
        "replaced {}\n",
        "unflushed {}",
        "nonblocking {}\n",
        "plain {}",
    )
    assert logs == {index: expected[index % 7].format(index) for index in range(50)}


async def test_an_exception_that_cannot_be_printed_fails_its_task(start, leader, tasks):
    await start(leader)

    leader.assign(python(1, "tasks:raise_unprintable", path=[tasks], items=msgpack.encode(["Odd"])))
    await leader.until(lambda: leader.ends())

    assert leader.ends()[1, 0].error == "Odd: (its message cannot be printed)"


async def test_a_program_that_a_task_left_behind_and_that_keeps_writing_delays_nothing(start, leader, tasks):
    executor = await start(leader)

    leader.assign(python(1, "tasks:start_noise", 20, path=[tasks]))
    await leader.until(lambda: len(leader.ends()) == 20)

    logs = executor.logs(1)
    assert [logs[f"{index}.1.err"] for index in range(20)] == [f"own {index}\n" for index in range(20)]


async def test_tasks_start_in_the_directory_of_their_job_or_in_one_of_their_own(start, leader, tasks, tmp_path):
    executor = await start(leader)
    project = tmp_path / "project"
    project.mkdir()

    leader.assign(python(1, "tasks:write_files", 2, path=[tasks], directory=str(project)))
    leader.assign(python(2, "tasks:write_files", 2, path=[tasks], directory="/not/here", outputs=["*.csv"]))
    leader.assign(python(3, "tasks:write_files_and_die", path=[tasks], outputs=["*.csv"]))
    await leader.until(lambda: len(leader.ends()) == 5)

    assert leader.results(1) == {0: str(project), 1: str(project)}
    assert sorted(path.name for path in project.iterdir()) == ["a.csv", "b"]
    kept = [str(path.relative_to(executor.data_dir)) for path in (executor.data_dir / "files").rglob("*.*/*")]
    assert sorted(kept) == ["files/2/0.1/a.csv", "files/2/1.1/a.csv", "files/3/0.1/a.csv"]
    for log in ("2/1.1.err", "3/0.1.err"):
        text = executor.logs()[log]
        assert text == "tiflow: removed with the task's directory: b (4 bytes); `outputs` keeps files\n"


async def test_a_worker_that_exits_right_after_a_task_does_not_lose_its_files(start, leader, tasks):
    executor = await start(leader)

    leader.assign(python(1, "tasks:write_files_and_close_all", 3, path=[tasks], outputs=["*.csv"]))
    leader.assign(
        python(
            2,
            "tasks:write_files_and_sleep",
            path=[tasks],
            outputs=["*.csv"],
            timeout_ms=TASK_TIMEOUT_MS,
            grace_ms=30_000,
        )
    )
    leader.assign(python(3, "tasks:same", path=[tasks]))  # gets the slot when the last of these workers is gone
    await leader.until(lambda: len(leader.ends()) == 5)

    assert {kind_of(end) for end in leader.ends(1).values()} == {"succeeded"}
    kept = sorted(str(path.relative_to(executor.data_dir)) for path in executor.data_dir.glob("files/*/*/*"))
    assert kept == [f"files/{task}.1/a.csv" for task in ("1/0", "1/1", "1/2", "2/0")]


async def test_a_large_result_stays_on_the_executor_and_can_be_fetched(start, leader, tasks):
    executor = await start(leader, security={"insecure": True})

    leader.assign(python(1, "tasks:big", path=[tasks], items=msgpack.encode([1_000_000])))
    await leader.until(lambda: leader.ends())

    data = msgpack.encode("x" * 1_000_000)
    assert leader.results(1) == {0: [len(data), hashlib.sha256(data).hexdigest(), "", False, "<977 KiB>"]}
    async with grpc.aio.insecure_channel(executor.address) as channel:
        stub = ExecutorStub(channel)
        request = pb.FetchRequest(job_uid=1, index=0, attempt=1)
        chunks = [chunk.data async for chunk in stub.FetchResult(request)]
        assert b"".join(chunks) == data
        with pytest.raises(grpc.aio.AioRpcError) as refusal:
            [chunk async for chunk in stub.FetchResult(pb.FetchRequest(job_uid=1, index=1, attempt=1))]
        assert refusal.value.code() is grpc.StatusCode.NOT_FOUND


async def test_a_new_job_imports_the_current_modules_in_its_path_before_standard_ones(start, leader, tasks):
    await start(leader)
    leader.assign(python(1, "tasks:same", path=[tasks]))
    leader.assign(python(2, "calendar:isleap", path=[tasks]))
    await leader.until(lambda: len(leader.ends()) == 2)

    (tasks / "tasks.py").write_text("import calendar\ndef same(x): return calendar.isleap(x)")
    (tasks / "calendar.py").write_text("def isleap(x): return 'own'")
    leader.assign(python(3, "tasks:same", path=[tasks]))
    await leader.until(lambda: len(leader.ends()) == 3)

    assert [leader.results(fence) for fence in (1, 2, 3)] == [{0: 0}, {0: True}, {0: "own"}]


# ---- worker processes


async def test_a_worker_process_without_a_program_serves_the_tasks_of_one_job(start, leader, tasks):
    await start(leader)

    for fence in range(1, 7):
        leader.assign(python(fence, "tasks:pid", 3, path=[tasks], job_uid=1 + fence % 2))
        await leader.until(lambda fence=fence: len(leader.ends(fence)) == 3)

    odd, even = ({pid for p in range(start, 7, 2) for pid in leader.results(p).values()} for start in (1, 2))
    assert (len(odd), len(even)) == (1, 1)
    assert odd != even


async def test_processes_that_tasks_leave_behind_end_with_their_job(start, leader, tasks, tmp_path):
    await start(leader, slots=2, limits={"cgroup": "off"})
    leader.assign(command(1, "sleep", "60"))  # a process that was left behind could belong to this command, too
    leader.assign(python(2, "tasks:leave_daemon", path=[tasks], items=msgpack.encode([str(tmp_path / "pid")])))
    await leader.until(lambda: leader.ends(2))
    left = [leader.results(2)[0], int((tmp_path / "pid").read_text())]
    assert all(map(alive, left))

    leader.send(ended=pb.Ended(job_uids=[2]))

    await eventually(lambda: not any(map(alive, left)))


async def test_worker_processes_are_recycled_after_some_tasks_and_no_task_is_lost(start, leader, tasks):
    await start(leader, slots=2)

    leader.assign(python(1, "tasks:pid", 1_000, path=[tasks], recycle_after=50))
    await leader.until(lambda: len(leader.ends()) == 1_000)

    assert {kind_of(end) for end in leader.ends().values()} == {"succeeded"}
    assert max(Counter(leader.results(1).values()).values()) == 50


@pytest.mark.parametrize(("reserved", "reason"), [({"memory": 70 << 20}, "reserve only 70 MiB"), ({}, "is short")])
async def test_a_worker_process_is_replaced_when_it_has_grown_too_large(start, leader, tasks, reserved, reason):
    executor = await start(leader, resources={"memory": "1GiB" if reserved else "70MiB"})

    for number, mib in enumerate([0, 40, 0, 40, 0], start=1):
        items = msgpack.encode([mib])
        leader.assign(python(number, "tasks:leak", path=[tasks], items=items, job_uid=1, resources=reserved))
        await leader.until(partial(leader.ends, number))

    *pids, last = (leader.results(number)[0] for number in range(1, 6))
    assert len(set(pids)) == 1
    assert last not in pids
    assert reason in executor.logs(1)["0.1.err"]


@pytest.mark.tier(2)
@pytest.mark.parametrize("sharing", [{}, {"worker": "w", "calls_per_worker": 2}])
async def test_a_slow_import_does_not_count_toward_the_timeout_of_a_task(start, leader, tmp_path, sharing):
    source = f"import time\ntime.sleep({1.5 * TASK_TIMEOUT_MS / 1_000})\nasync def same(x): return x"
    (tmp_path / "heavy.py").write_text(source)
    await start(leader)

    leader.assign(python(1, "heavy:same", path=[tmp_path], timeout_ms=TASK_TIMEOUT_MS, **sharing))
    await leader.until(lambda: leader.ends(1))

    assert leader.results(1) == {0: 0}


async def test_a_slow_start_of_a_worker_process_does_not_count_toward_the_timeout_of_a_task(start, leader, tasks):
    executor = await start(leader)
    await eventually(lambda: descendants(executor.supervisor))
    clean = descendants(executor.supervisor)
    for pid in clean:
        os.kill(pid, signal.SIGSTOP)

    leader.assign(python(1, "tasks:pid", path=[tasks], timeout_ms=TASK_TIMEOUT_MS))
    await asyncio.sleep(TASK_TIMEOUT_MS / 1_000 + 0.5)
    assert not leader.ends()
    for pid in clean:
        os.kill(pid, signal.SIGCONT)
    await leader.until(leader.ends)

    assert kind_of(leader.ends()[1, 0]) == "succeeded"


async def test_the_grandchild_process_of_a_task_keeps_its_open_files(start, leader, tasks, tmp_path):
    await start(leader)

    leader.assign(python(1, "tasks:fork_twice", path=[tasks], items=msgpack.encode([str(tmp_path / "file")])))
    await leader.until(leader.ends)

    assert leader.results(1) == {0: "x" * 30}


async def test_an_unexpected_sigterm_stops_no_task_but_ends_processes_that_tasks_fork(start, leader, tasks):
    await start(leader)

    leader.assign(python(1, "tasks:signal_itself", path=[tasks]), python(2, "tasks:fork_and_terminate", path=[tasks]))
    await leader.until(lambda: len(leader.ends()) == 2)

    assert (leader.results(1), leader.results(2)) == ({0: 0}, {0: -signal.SIGTERM})


# ---- the end of a function and of its process

ENDINGS = """
import atexit, gc, gzip, multiprocessing.util, os, signal, sys, threading, time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

HERE = Path(__file__).parent
ROWS, POOL, FILES = open(HERE / "rows", "a"), ThreadPoolExecutor(1), []

def fork(how):
    if not (child := os.fork()):
        return "child" * 100 if how == "return" else 1 / 0 if how == "raise" else sys.exit(how)
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
def exit_with(code): sys.exit(code)
def exit_on_sigterm(i):
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    (HERE / "up").touch()
    time.sleep(60)
def close_all(i):
    os.closerange(3, 1024)
    FILES.extend(open(HERE / "reused", "a") for _ in range(30))
    return i
def part(index, parts={}):
    if index == 40:
        os._exit(1)
    if index % 2:  # the new file gets the descriptor of this one
        parts.pop("read").close()
    parts[index] = open(HERE / "parts", "a")
    parts[index].write(f"{index} ")
    parts["read"] = open(__file__)

def compress(_):
    gc.disable()
    file = gzip.open(HERE / "partial.gz", "wt")
    file.write("partial")
    FILES.append(gzip.open(HERE / "held.gz", "wt"))
    raise (cycle := OSError(os.getpid()))

def pooled(_):
    kind = type("Manager", (threading.Thread,), {"__module__": "joblib.externals.loky.process_executor"})
    kind(target=threading.Event().wait).start()

def row(i): ROWS.write(f"{i}\\n")
def fill(i): FILES.append(open(HERE / "full", "w")); FILES[0].write("x"); limit_files()
def limit_files():
    import resource
    resource.setrlimit(resource.RLIMIT_FSIZE, (0, 0))
def upload(i):
    POOL.submit(int)
    threading.Timer(0.2, (HERE / "uploaded").touch).start()
def hang(i):
    threading.Thread(target=time.sleep, args=(600,), name="endless").start()
    return os.getpid()
def register(i):
    FILES.append(gzip.open(HERE / "rows.gz", "wt"))
    POOL.submit(lambda: (time.sleep(0.2), FILES[0].write("thread ")))
    atexit.register(FILES[0].write, "atexit ")
    multiprocessing.util.Finalize(None, FILES[0].write, ("finalizer",), exitpriority=1)
    return os.getpid()
"""


@pytest.fixture
def endings(tasks):
    (tasks / "endings.py").write_text(ENDINGS)
    return lambda fence, name, stop=1, **fields: python(fence, f"endings:{name}", stop, path=[tasks], **fields)


async def test_a_forked_child_exits_like_a_program_and_stores_no_result(start, leader, endings):
    executor = await start(leader)

    leader.assign(endings(1, "fork", 5, items=msgpack.encode([3, None, "text", "raise", "return"])))
    await leader.until(lambda: len(leader.ends()) == 5)

    assert leader.results(1) == {0: 3, 1: 0, 2: 1, 3: 1, 4: 0}
    assert not (executor.data_dir / "results/1").exists()


async def test_exit_code_0_of_stored_code_is_a_success_unless_the_task_was_stopped(start, leader, tasks, endings):
    await start(leader)

    leader.assign(endings(1, "exit_with", 4, items=msgpack.encode([0, None, 2, ""])))
    leader.assign(endings(2, "exit_on_sigterm", grace_ms=60_000))
    await eventually((tasks / "up").exists)
    leader.revoke(2)
    await leader.until(lambda: len(leader.ends()) == 5)

    assert leader.results(1) == {0: None, 1: None}
    assert kind_of(leader.ends()[2, 0]) == "canceled"


async def test_a_function_may_close_all_descriptors(start, leader, tasks, endings):
    await start(leader)

    leader.assign(endings(1, "close_all", 3))
    await leader.until(lambda: len(leader.ends()) == 3)

    assert leader.results(1) == {0: 0, 1: 1, 2: 2}
    assert not (tasks / "reused").read_text()


async def test_a_task_succeeds_after_its_threads_have_ended_and_its_files_are_written(start, leader, tasks, endings):
    await start(leader)

    leader.assign(endings(1, "row", 100))
    await leader.until(lambda: len(leader.ends()) == 100)
    assert (tasks / "rows").read_text().split() == [str(i) for i in range(100)]

    leader.assign(endings(2, "upload", grace_ms=600_000))
    await leader.until(lambda: leader.ends(2))
    assert (tasks / "uploaded").exists()

    leader.assign(endings(3, "fill"))
    await leader.until(lambda: leader.ends(3))
    assert leader.ends()[3, 0].error.startswith("a file that this task has left open cannot be written")


async def test_the_files_of_short_and_of_failed_tasks_are_written_when_they_end(start, leader, tasks, endings):
    await start(leader)

    leader.assign(endings(1, "part", 41), endings(2, "compress", job_uid=2))
    await leader.until(lambda: len(leader.ends()) == 42)

    assert set((tasks / "parts").read_text().split()) == {str(i) for i in range(40)}
    retried = [tasks / "partial.gz", tasks / "held.gz"]
    for file in retried:
        file.write_bytes(b"of a retry")
    leader.send(ended=pb.Ended(job_uids=[2]))
    await eventually(lambda: not alive(int(leader.ends()[2, 0].error.removeprefix("OSError: "))))
    assert [file.read_bytes() for file in retried] == [b"of a retry"] * 2


async def test_a_task_does_not_wait_for_the_idle_thread_of_joblib(start, leader, endings):
    executor = await start(leader)
    leader.assign(endings(1, "pooled", grace_ms=50))
    await leader.until(leader.ends)

    assert "0.1.err" not in executor.logs(1)


@pytest.mark.parametrize("reason", ["job ended", "recycled", "executor stopped"])
async def test_a_worker_process_exits_like_a_program(start, leader, tasks, endings, reason):
    executor = await start(leader)
    leader.assign(endings(1, "register", grace_ms=60_000, recycle_after=int(reason == "recycled")))
    await leader.until(leader.ends)

    if reason == "job ended":
        leader.send(ended=pb.Ended(job_uids=[1]))
    elif reason == "executor stopped":
        executor.signal(signal.SIGTERM)
    await eventually(lambda: not alive(leader.results(1)[0]))

    assert gzip.decompress((tasks / "rows.gz").read_bytes()) == b"thread atexit finalizer"


async def test_a_thread_that_does_not_end_is_named_in_the_log_and_killed(start, leader, endings):
    executor = await start(leader)
    leader.assign(endings(1, "hang", grace_ms=50))
    await leader.until(leader.ends)

    leader.send(ended=pb.Ended(job_uids=[1]))

    await eventually(lambda: not alive(leader.results(1)[0]))
    assert "may be killed: endless;" in executor.logs(1)["0.1.err"]
