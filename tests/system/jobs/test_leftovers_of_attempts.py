# ruff: noqa: ASYNC110, ASYNC240
"""What a failed or stopped attempt has started is gone before its retry begins.

The leftover of the first attempt runs forever, and holds the lock of a file. The retry returns whether the
lock is free.
"""

import asyncio
import fcntl
import multiprocessing
import os
import signal
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest

import tiflow
from tests.support.calls import start_command
from tests.support.cluster import Cluster, descendants, eventually
from tiflow.exec.worker.surroundings.unfinished import in_pools, is_busy

RETRY = {"retries": 1, "backoff": 0}
POOL = ThreadPoolExecutor(1)


@pytest.fixture(scope="module")
def cluster():
    with Cluster(1, 1, 2) as cluster:
        yield cluster


@pytest.fixture
def client(cluster):
    with tiflow.connect(cluster.master_addrs) as client:
        yield client


def is_free(path: str) -> bool:
    with open(path, "a") as file, suppress(BlockingIOError):
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        return True
    return False


def hold(path: str, until: threading.Event) -> None:
    with open(path, "a") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        until.wait()


def orphan(path: str) -> str:
    """Return a shell command whose child outlives it."""
    return f"trap '' TERM; flock {path} sleep 600 >/dev/null 2>&1 &"


def leave(kind: str, path: str) -> bool:
    if tiflow.current().attempt > 1:
        return is_free(path)
    if kind == "process":
        subprocess.run(["sh", "-c", orphan(path)], check=True)
    elif kind == "pool":
        POOL.submit(hold, path, threading.Event())
    else:
        threading.Thread(target=hold, args=(path, threading.Event()), daemon=True).start()
    eventually(lambda: not is_free(path))
    raise OSError("the first attempt fails")


@tiflow.workflow
def as_step(kind: str, path: str) -> bool:
    return tiflow.task(leave, **RETRY).options(retry_on=OSError, timeout="5m")(kind, path)


@tiflow.workflow
def with_fallback(kind: str, path: str) -> bool:
    with pytest.raises(OSError, match="the first attempt fails"):
        tiflow.task(leave, timeout="5m")(kind, path)
    return tiflow.task(is_free)(path)


@pytest.mark.usefixtures("client")
@pytest.mark.parametrize("kind", ["process", "pool", "daemon"])
def test_a_retry_does_not_overlap_with_the_leftovers_of_a_failed_attempt(kind: str, tmp_path: Path):
    call = tiflow.task(leave, **RETRY).submit(kind, str(tmp_path / "call"))
    step = as_step.start(kind, str(tmp_path / "step"))

    assert (call.result(timeout=120), step.result(timeout=120)) == (True, True)


@pytest.mark.usefixtures("client")
@pytest.mark.parametrize("kind", ["process", "pool"])
def test_the_leftovers_of_a_last_attempt_are_gone_when_its_failure_is_known(kind: str, tmp_path: Path):
    path = str(tmp_path / "lock")

    with pytest.raises(OSError, match="the first attempt fails"):
        tiflow.task(leave).submit(kind, path).result(timeout=120)

    assert is_free(path)
    assert with_fallback.start(kind, str(tmp_path / "step")).result(timeout=120)


@tiflow.task
def hand_over_or_fail(path: str, fails: bool) -> int:
    if fails:
        raise OSError(os.getpid())
    POOL.submit(hold, path, threading.Event())
    eventually(lambda: not is_free(path))
    return os.getpid()


def test_a_last_attempt_does_not_end_the_background_work_of_an_earlier_task(new_cluster, tmp_path: Path):
    path = str(tmp_path / "lock")
    with tiflow.connect(new_cluster(masters=1, executors=1, slots=1).master_addrs):
        pid = hand_over_or_fail.options(grace=0).submit(path, fails=False).result(timeout=120)

        with pytest.raises(OSError, match=str(pid)):
            hand_over_or_fail.options(grace=0).submit(path, fails=True).result(timeout=120)

        assert not is_free(path)


@tiflow.task(calls_per_worker=10, grace=1, **RETRY)
async def fail_beside_a_thread(number: int, directory: Path) -> None:
    (directory / f"{number}.{tiflow.current().attempt}").touch()
    asyncio.get_running_loop().run_in_executor(None, threading.Event().wait)
    raise OSError("each attempt fails")


@pytest.mark.usefixtures("client")
def test_calls_whose_threads_hang_run_as_often_as_their_retries_allow(tmp_path: Path):
    futures = fail_beside_a_thread.map(range(3), directory=tmp_path)

    assert [type(future.exception(timeout=120)) for future in futures] == [OSError] * 3
    assert sorted(os.listdir(tmp_path)) == [f"{number}.{attempt}" for number in range(3) for attempt in (1, 2)]


@tiflow.task(calls_per_worker=10, grace=1, **RETRY)
async def export(path: Path) -> bool:
    def run_and_publish() -> None:
        subprocess.run(["sh", "-c", f"touch {path}.begun; sleep 600"], check=False)
        path.touch()

    if tiflow.current().attempt > 1:
        return path.exists()
    asyncio.get_running_loop().run_in_executor(None, run_and_publish)
    while not os.path.exists(f"{path}.begun"):
        await asyncio.sleep(0.01)
    raise OSError("the first attempt fails")


@pytest.mark.usefixtures("client")
def test_a_thread_does_not_outlive_its_killed_subprocess_and_publish_partial_work(tmp_path: Path):
    assert export.submit(tmp_path / "published").result(timeout=120) is False


@tiflow.task(calls_per_worker=10, env={"OWN_PROCESS": "1"})
async def use_own_default_executor() -> str:
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1, thread_name_prefix="own"))
    return (await asyncio.to_thread(threading.current_thread)).name


@pytest.mark.usefixtures("client")
def test_a_shared_call_can_set_the_default_executor():
    assert use_own_default_executor.submit().result(timeout=120) == "own_0"


@tiflow.task(**RETRY)
def fail_beside_an_idle_pool(path: str) -> int:
    if tiflow.current().attempt > 1:
        return os.getpid()
    POOL.submit(int).result()
    multiprocessing.get_context("spawn").Lock()  # starts the resource tracker
    subprocess.run(["sh", "-c", "true"], check=True)
    Path(path).write_text(str(os.getpid()))
    eventually(lambda: not any(map(is_busy, in_pools(threading.enumerate()))))
    raise OSError("the first attempt fails")


@pytest.mark.usefixtures("client")
def test_a_failure_without_leftovers_keeps_the_warm_process(tmp_path: Path):
    second = fail_beside_an_idle_pool.submit(str(tmp_path / "pid")).result(timeout=120)

    assert second == int((tmp_path / "pid").read_text())


@tiflow.task(calls_per_worker=10, **RETRY)
async def leave_shared(kind: str, path: str) -> bool:
    def hold_until_done() -> None:
        with open(path, "a") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            eventually(Path(f"{path}.done").exists, within_s=600)

    if tiflow.current().attempt > 1:
        return is_free(path)
    if kind == "bystander":
        Path(f"{path}.up").touch()
        while not os.path.exists(f"{path}.done"):
            await asyncio.sleep(0.01)
        return True
    if kind == "own pool":
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor())
    asyncio.get_running_loop().run_in_executor(None, hold_until_done)
    while is_free(path):
        await asyncio.sleep(0.01)
    if kind == "stopped":
        await asyncio.Event().wait()
    raise OSError("the first attempt fails")


@pytest.mark.usefixtures("client")
@pytest.mark.parametrize("kind", ["failed", "own pool", "stopped"])
def test_a_call_in_a_shared_process_ends_with_its_threads_and_repeats_no_other(kind: str, tmp_path: Path):
    path, task = str(tmp_path / "lock"), leave_shared.options(grace=600, env={"KIND": kind})
    bystander = task.start("bystander", path)
    eventually(Path(f"{path}.up").exists, within_s=60)
    job = task.start(kind, path)
    eventually(lambda: not is_free(path), within_s=60)
    if kind == "stopped":
        job.cancel()

    eventually(lambda: b"waits for" in b"".join(chunk.data for chunk in job.logs()), retry=(tiflow.NotFound,))
    assert (job.tasks()[0].attempt, job.info().ended_at_ms) == (1, None)
    Path(f"{path}.done").touch()

    assert (bystander.result(timeout=120), bystander.tasks()[0].attempt) == (True, 1)
    if kind == "stopped":
        assert job.wait(timeout=120).state == "canceled"
    else:
        assert job.result(timeout=120)


SHARED: dict[str, asyncio.Task[str]] = {}


@tiflow.task(calls_per_worker=10, grace=60)
async def await_shared(path: str, name: str) -> str:
    async def fetch() -> str:
        while not os.path.exists(f"{path}.done"):
            await asyncio.sleep(0.01)
        return "token"

    if path not in SHARED:
        SHARED[path] = asyncio.create_task(fetch())
    Path(f"{path}.{name}").touch()
    try:
        return await asyncio.shield(SHARED[path])
    finally:
        Path(f"{path}.{name}.left").touch()


@pytest.mark.usefixtures("client")
def test_canceling_a_call_does_not_break_what_it_shares_with_other_calls(tmp_path: Path):
    path, jobs = str(tmp_path / "cache"), {}
    for name in ("first", "second"):
        jobs[name] = await_shared.start(path, name)
        eventually(Path(f"{path}.{name}").exists, within_s=60)

    jobs["first"].cancel()
    eventually(Path(f"{path}.first.left").exists)
    Path(f"{path}.done").touch()

    assert jobs["second"].result(timeout=120) == "token"


@tiflow.task
def clean_up_with_kill_0(path: str) -> None:
    subprocess.run(["sh", "-c", f"trap '' TERM; echo ran >>{path}; kill 0"], check=True)


@pytest.mark.usefixtures("client")
def test_a_script_may_signal_its_own_process_group(tmp_path: Path):
    clean_up_with_kill_0.submit(str(tmp_path / "log")).result(timeout=120)

    assert (tmp_path / "log").read_text() == "ran\n"


def run_once(path: str) -> str:
    """Return a shell command that waits in its first run, and exits with 0 on SIGTERM."""
    return f"trap 'exit 0' TERM; if [ ! -e {path} ]; then sleep 600 & touch {path}; wait; fi; touch {path}.done"


@tiflow.task
def run_unchecked(path: str) -> None:
    os.system(run_once(path))


@tiflow.workflow
def unchecked_step(path: str) -> None:
    run_unchecked(path)


def test_tasks_run_again_if_sigterm_reaches_all_processes_of_their_executor(new_cluster, tmp_path: Path):
    """This is what systemd does with its default KillMode."""
    cluster = new_cluster(masters=1, executors=1, slots=3)
    paths = [tmp_path / name for name in ("command", "function", "step")]
    with tiflow.connect(cluster.master_addrs) as client:
        jobs = [
            start_command(client, ["sh", "-c", run_once(str(paths[0]))]),
            run_unchecked.start(str(paths[1])),
            unchecked_step.start(str(paths[2])),
        ]
        eventually(lambda: all(path.exists() for path in paths), within_s=60)

        processes = list(descendants(cluster.pid("e1")))
        cluster.signal("e1", signal.SIGTERM)
        for pid in processes:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGTERM)
        cluster.wait("e1")
        cluster.restart("e1")

        assert [job.wait(timeout=120).state for job in jobs] == ["succeeded"] * 3
    assert [path.with_suffix(".done").exists() for path in paths] == [True] * 3
