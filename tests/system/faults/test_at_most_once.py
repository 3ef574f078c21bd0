"""The option `at_most_once` with executors that die or shut down."""

import signal
import time
from collections.abc import Callable
from pathlib import Path

import pytest

import tiflow
from tests.support.cluster import SLOWDOWN, Cluster, eventually
from tests.system.faults.delayed_client import DelayedClient
from tiflow.errors import TaskFailed

LONG_S = 60 * SLOWDOWN
NewCluster = Callable[..., Cluster]


def lines_of(path: Path) -> list[str]:
    return sorted(path.read_text().splitlines()) if path.exists() else []


@pytest.mark.parametrize("sig", [signal.SIGKILL, signal.SIGTERM])
def test_no_kind_of_call_runs_again(new_cluster: NewCluster, tmp_path: Path, sig: signal.Signals):
    timeouts = {"drain-timeout": "100ms", "shutdown-timeout": "200ms"}
    cluster: Cluster = new_cluster(masters=1, executors=1, slots=6, executor_config=timeouts)
    ledger, release, reported = tmp_path / "ledger", tmp_path / "release", tmp_path / "reported"

    @tiflow.task(at_most_once=True, retries=3)
    def send(name):
        with ledger.open("a") as file:
            file.write(f"{name}\n")
        while not release.exists():
            time.sleep(0.05)

    @tiflow.task
    def report(event):
        reported.write_text(f"{event['reason']}: {event['error']}")

    @tiflow.workflow
    def flow():
        send("step")

    with cluster.client():
        job = send.options(on_failure=report).start("job")
        command = tiflow.command(["sh", "-c", f"echo command >> {ledger}; sleep 600"], at_most_once=True, retries=3)
        calls = [job, flow.start(), command.start(), send.submit("submitted")]
        eventually(lambda: len(lines_of(ledger)) == 4)

        cluster.kill("e1", sig)
        cluster.restart("e1")

        for call in calls:
            with pytest.raises(TaskFailed, match=r"may have run, so it does not run again \(at_most_once\)"):
                call.result(LONG_S)
        (event,) = eventually(lambda: lines_of(reported))
        assert event.startswith("crash: ")
        assert "at_most_once" in event
        release.touch()
        job.retry()
        job.result(LONG_S)
    assert lines_of(ledger) == ["command", "job", "job", "step", "submitted"]


def test_a_shutdown_waits_for_every_kind_of_call(new_cluster: NewCluster, tmp_path: Path):
    cluster: Cluster = new_cluster(masters=1, executors=1, slots=6, executor_config={"drain-timeout": "0s"})
    ledger, release = tmp_path / "ledger", tmp_path / "release"

    @tiflow.task(at_most_once=True)
    def send(name):
        with ledger.open("a") as file:
            file.write(f"{name}\n")
        while not release.exists():
            time.sleep(0.05)
        return name

    @tiflow.workflow
    def flow():
        return send("step")

    with cluster.client():
        calls = [send.start("job"), flow.start(), send.submit("submitted")]
        eventually(lambda: len(lines_of(ledger)) == 3)
        cluster.signal("e1", signal.SIGTERM)
        eventually(lambda: "executor_waiting_for_tasks" in cluster.log("e1"))
        cluster.add_executor("e2")

        release.touch()

        assert [call.result(LONG_S) for call in calls] == ["job", "step", "submitted"]
    assert lines_of(ledger) == ["job", "step", "submitted"]
    assert cluster.wait("e1") == 0


def test_the_only_executor_runs_what_its_blocked_tasks_start_during_its_shutdown(
    new_cluster: NewCluster, tmp_path: Path
):
    cluster: Cluster = new_cluster(masters=1, executors=1, slots=2, executor_config={"drain-timeout": "0s"})
    release = tmp_path / "release"

    @tiflow.task(retries=1, backoff=0)
    def size(data):
        if tiflow.current().attempt == 1:
            raise ConnectionError
        return len(data)

    @tiflow.task
    def relay(data):
        return size.start(data).result() * b"x"

    @tiflow.workflow
    def flow():
        return size("a") + size.submit("bc").result()

    def report(name):
        (tmp_path / name).touch()
        while not release.exists():
            time.sleep(0.05)
        sizes = [size.submit("a").result(), *tiflow.gather(size.map(["a", "bc"])), *size.start_map(["a"]).result()]
        return [*sizes, flow.start().result(), len(relay.start(bytes(2_000_000)).result())]

    with cluster.client():
        in_process = tiflow.task(report, at_most_once=True).start("process")
        in_thread = tiflow.task(report, at_most_once=True, calls_per_worker=2).start("thread")
        eventually(lambda: (tmp_path / "process").exists() and (tmp_path / "thread").exists())
        cluster.signal("e1", signal.SIGTERM)
        eventually(lambda: "executor_waiting_for_tasks" in cluster.log("e1"))
        unrelated = size.start("unrelated")
        cluster.kill("m1")
        cluster.restart("m1")

        release.touch()

        assert tiflow.gather([in_process, in_thread], timeout=LONG_S) == 2 * [[1, 1, 2, 1, 3, 2_000_000]]
        assert cluster.wait("e1") == 0
        assert not unrelated.info().started_at_ms


SLOW_APP = """
import pathlib, time, tiflow

GATE = pathlib.Path({gate!r})
while GATE.exists():
    GATE.with_name("importing").touch()
    time.sleep(0.05)

@tiflow.task(at_most_once=True, recycle_after=1)
def send():
    return "sent"
"""


def test_a_shutdown_releases_a_call_whose_app_is_still_being_imported(new_cluster: NewCluster, tmp_path: Path):
    cluster: Cluster = new_cluster(masters=1, executors=1)
    client, gate, root = cluster.client(), tmp_path / "gate", tmp_path / "app"
    root.mkdir()
    (root / "main.py").write_text(SLOW_APP.format(gate=str(gate)))
    (root / "pyproject.toml").write_text('[tool.tiflow]\napp = "slow"\nmodules = ["main"]\nfork = false')
    client.apps.deploy(root)
    gate.touch()
    cluster.kill("e1", signal.SIGTERM)  # ends the process that has checked the deploy
    cluster.restart("e1")
    job = client.function("slow/send").start()
    eventually((tmp_path / "importing").exists)

    assert cluster.kill("e1", signal.SIGTERM) == 0

    gate.unlink()
    cluster.restart("e1")
    assert job.result(LONG_S) == "sent"


def test_a_lost_result_raises_an_error(new_cluster: NewCluster):
    cluster = new_cluster(masters=1, executors=1)
    delayed = DelayedClient(cluster)
    with delayed.client.executor(at_most_once=True) as pool:
        single = pool.submit(bytes, 1_000)
        eventually(lambda: single.is_answered)
        futures = [single, *(pool.submit(bytes, 1_000) for _ in range(20))]  # these calls travel as maps
        eventually(lambda: all(future.is_answered for future in futures))

        cluster.kill("e1")
        delayed.may_fetch.set()

        for future in futures:
            with pytest.raises(TaskFailed, match=r"its result was lost .* \(at_most_once\)"):
                future.result(LONG_S)
