"""Plain functions whose calls run in the threads of one worker process (`calls_per_worker`)."""

import asyncio
import fcntl
import os
import subprocess
import sys
import threading
import time

import pytest

import tiflow
from tests.support.cluster import eventually
from tiflow.exec.agent.calls_per_worker import GRACE_S_MIN
from tiflow.exec.run.workers.output import SHARED_BYTES_MAX

pytestmark = pytest.mark.production

WAIT_S = 100


@pytest.fixture(autouse=True)
def client(cluster):
    with cluster.client() as client:
        yield client


def wait_until(condition):
    while not condition():
        time.sleep(0.1)


@tiflow.task(calls_per_worker=200, retries=1, backoff=0)
def read_page(page, directory):
    """Meet the three other calls, and fail once."""
    if tiflow.current().attempt == 2:
        return tiflow.current().checkpoint
    (directory / str(page)).touch()
    wait_until(lambda: len(os.listdir(directory)) == 4)
    print("page", page)
    tiflow.current().save((page, os.getpid()))
    raise StopIteration  # an asyncio future cannot carry this exception


@tiflow.workflow
def read_book(directory):
    def step_for(page):
        return tiflow.task(lambda: read_page(page, directory), calls_per_worker=4, retries=1, backoff=0)

    return tiflow.gather([step_for(page).submit() for page in range(4)])


@pytest.mark.parametrize("way", ["map", "start_map", "start", "steps"])
def test_calls_share_a_process_but_not_their_checkpoints_and_logs(way, tmp_path):
    if way == "map":
        results = tiflow.gather(read_page.map(range(4), directory=tmp_path), timeout=WAIT_S)
    elif way == "start_map":
        results = read_page.start_map(range(4), directory=tmp_path).result(WAIT_S)
    elif way == "steps":
        results = read_book.start(tmp_path).result(WAIT_S)
    else:
        jobs = [read_page.options(at_most_once=True).start(page, tmp_path) for page in range(4)]
        results = tiflow.gather(jobs, timeout=WAIT_S)
        for page, job in enumerate(jobs):
            assert b"".join(chunk.data for chunk in job.logs(stream="stdout", attempt=1)) == b"page %d\n" % page

    pid = results[0][1]
    assert results == [(page, pid) for page in range(4)]


def test_a_thread_can_wait_for_a_named_function_and_exit():
    @tiflow.task(calls_per_worker=2)
    def parent():
        root = tiflow.task("math:isqrt", calls_per_worker=2).submit(9).result()
        sys.exit(root - 3)

    with pytest.raises(tiflow.RemoteError, match="SystemExit: 0"):
        parent.start().result(WAIT_S)


def patch_threads():
    from gevent import monkey

    monkey.patch_all()


def test_the_patches_of_gevent_are_refused():
    root = tiflow.task("math:isqrt", calls_per_worker=2, setup=f"{__name__}:patch_threads")

    with pytest.raises(tiflow.TaskFailed, match="needs real threads"):
        root.start(9).result(WAIT_S)


@tiflow.task(calls_per_worker=500, timeout=WAIT_S, grace=0)
def call_vendor(name, directory):
    attempt = tiflow.current()
    if name != "hangs":
        (directory / name).touch()
        with open(directory / "gate") as gate:
            fcntl.flock(gate, fcntl.LOCK_SH)
        return attempt.attempt, os.getpid()
    with open(directory / "lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)  # fails while another attempt is alive
        if attempt.attempt == 1:
            wait_until(lambda: attempt.stop_reason)
            time.sleep(2 * GRACE_S_MIN)
            (directory / "grace-is-over").write_text(str(os.getpid()))
            threading.Event().wait()
    return attempt.attempt


def test_a_call_that_hangs_among_500_neither_overlaps_its_retry_nor_repeats_the_others(tmp_path):
    with open(tmp_path / "gate", "w") as gate:
        fcntl.flock(gate, fcntl.LOCK_EX)
        others = [call_vendor.submit(f"other-{number}", tmp_path) for number in range(499)]
        eventually(lambda: len(list(tmp_path.glob("other-*"))) == 499, WAIT_S)

        hanging = call_vendor.options(timeout=2, retries=1, backoff=0).submit("hangs", tmp_path)
        eventually((tmp_path / "grace-is-over").exists, WAIT_S)

    assert hanging.result(WAIT_S) == 2
    pid = int((tmp_path / "grace-is-over").read_text())
    assert tiflow.gather(others, timeout=WAIT_S) == [(1, pid)] * 499


def test_new_calls_avoid_a_process_whose_kill_waits_for_another_call(new_cluster, tmp_path):
    @tiflow.task(calls_per_worker=10, at_most_once=True, grace=0)
    def call(name):
        if name:
            (tmp_path / name).touch()
        while name and not (tmp_path / "end").exists():
            if tiflow.current().stop_reason:
                (tmp_path / "stopped").touch()
            time.sleep(0.05)
        return os.getpid()

    with new_cluster(masters=1, executors=2, slots=1).client():
        stuck, neighbor = call.start("stuck"), call.start("neighbor")
        eventually(lambda: (tmp_path / "stuck").exists() and (tmp_path / "neighbor").exists(), 60)
        stuck.cancel()
        eventually((tmp_path / "stopped").exists, 60)

        other_pid = call.start("").result(60)

        (tmp_path / "end").touch()
        assert neighbor.result(60) != other_pid


def convert(how, directory):
    if how == "neighbour":
        (directory / "begun").touch()
        wait_until((directory / "over").exists)
        return
    if how == "quiet":
        raise ValueError
    script = 'printf "%099999d\\n" 0; echo "$KEY: unknown codec"; printf %.6s "$KEY"; exit 1'
    subprocess.run(["sh", "-c", script], stdout=2, check=how == "fails")
    wait_until(lambda: tiflow.current().stop_reason)
    if how == "hangs":
        (directory / "over").touch()
        threading.Event().wait()


async def convert_async(how, directory):
    await asyncio.to_thread(convert, how, directory)


@pytest.mark.tier(2)
@pytest.mark.parametrize(
    ("function", "how"), [(convert, "fails"), (convert, "hangs"), (convert_async, "fails"), (convert_async, "waits")]
)
def test_a_failed_call_shows_the_shared_output_of_its_run(client, function, how, tmp_path):
    def log_of(job):
        job.wait(WAIT_S)
        return b"".join(chunk.data for chunk in job.logs())

    client.secrets.put("default/codec-key", "opensesame")
    task = tiflow.task(function, calls_per_worker=5, secrets={"KEY": "default/codec-key"}, grace=0)
    neighbour = task.start("neighbour", tmp_path)
    eventually((tmp_path / "begun").exists, within_s=WAIT_S)

    log = log_of(task.options(timeout=WAIT_S if how == "fails" else 1).start(how, tmp_path))
    later_log = log_of(task.start("quiet", tmp_path))
    (tmp_path / "over").touch()

    assert log.count(b"[shared] [secret default/codec-key]: unknown codec\n") == 1
    assert len(log) < 2 * SHARED_BYTES_MAX
    assert how == "hangs" or b"opense" not in log  # the neighbour could still complete the secret
    assert b"[shared]" not in later_log
    assert log_of(neighbour) == b""
