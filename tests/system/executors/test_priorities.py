"""Priorities, reservations and preemption on a cluster of real processes."""

import signal
import threading
import time
from collections.abc import Callable
from pathlib import Path

import tiflow
from tests.support.calls import start_map
from tests.support.cluster import Cluster, eventually
from tests.support.work import marks

WORK = [str(Path(marks.__file__).parent)]

NewCluster = Callable[..., Cluster]


def started(path: Path) -> list[tuple[int, int]]:
    """Return the index and the attempt of each start."""
    return sorted((one["index"], one["attempt"]) for one in marks.read(path) if one["event"] == "start")


def submit(cluster: Cluster, path: Path, text: str) -> tiflow.Job:
    path.write_text(f'id = "{path.stem}"\n{text}')
    cluster.cli("job", "run", "-d", str(path), check=True)
    return cluster.client().job(path.stem)


def test_an_urgent_large_task_starts_before_the_small_tasks_that_wait(new_cluster: NewCluster, tmp_path: Path):
    cluster = new_cluster(masters=1, executors=1, slots=4, executor_config={"resources": {"cpu": 4}})
    log, gates = tmp_path / "marks", [tmp_path / f"gate-{number}" for number in range(400)]
    items = [[str(log), str(gate)] for gate in gates]
    small = start_map(cluster.client(), "marks:hold_until", items, path=WORK, cpu=1, priority=10, id="small")
    eventually(lambda: len(started(log)) == 4)

    large = submit(cluster, tmp_path / "large.toml", 'argv = ["true"]\npriority = 100\nresources = {cpu = 4}')
    eventually(lambda: large.info().explanations[0].reserved == ("e1",))
    assert "room is reserved on e1" in " ".join(cluster.cli("job", "get", "large", check=True).stdout.split())
    for ended, gate in enumerate(gates[:3], start=1):
        gate.touch()
        eventually(lambda ended=ended: small.info().tasks.succeeded == ended)
        assert "have reserved their room for job large" in small.info().explanations[0].summary
    assert len(started(log)) == 4

    gates[3].touch()
    assert large.wait(timeout=60).state == "succeeded"
    eventually(lambda: len(started(log)) == 8)
    small.cancel()


def test_a_preempted_task_gets_its_grace_period_and_runs_again_even_if_the_leader_dies(
    new_cluster: NewCluster, tmp_path: Path
):
    long_lease = {"keepalive-ttl": "600s"}  # a slow election must not end the grace period
    cluster = new_cluster(masters=3, executors=1, slots=2, master_config=long_lease)
    script = f"""
        cd {tmp_path}
        trap 'touch stopping-$TIFLOW_INDEX; until [ -e saved ]; do sleep 0.05; done; exit 1' TERM
        touch started-$TIFLOW_INDEX-$TIFLOW_ATTEMPT
        until [ -e done ]; do sleep 0.05; done
    """
    options = 'count = 2\npriority = 10\npreemptible = true\ngrace = "10m"\nretries = 0'
    batch = submit(cluster, tmp_path / "batch.toml", f"argv = ['sh', '-c', '''{script}''']\n{options}")
    eventually(lambda: len(list(tmp_path.glob("started-*"))) == 2)

    urgent = submit(cluster, tmp_path / "urgent.toml", 'argv = ["true"]')
    (stopping,) = eventually(lambda: list(tmp_path.glob("stopping-*")))
    cluster.kill(cluster.wait_leader())
    cluster.wait_leader()
    eventually(lambda: "where other tasks are stopping" in urgent.info().explanations[0].summary)
    (tmp_path / "saved").touch()
    assert urgent.wait(timeout=60).state == "succeeded"

    index = int(stopping.name.removeprefix("stopping-"))
    eventually((tmp_path / f"started-{index}-2").exists)
    (tmp_path / "done").touch()
    assert batch.wait(timeout=60).state == "succeeded"
    assert list(tmp_path.glob("stopping-*")) == [stopping]
    (step,) = [one for one in batch.history().tasks if one.kind == "preempted"]
    assert (step.start, step.reason) == (index, "to make room for job urgent (priority 50)")


@tiflow.task(preemptible=True, grace="10m")
def returns_early_if_stopped(path: str) -> str:
    if tiflow.current().attempt > 1:
        return "complete"
    stopped = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stopped.set())
    Path(path).touch()
    stopped.wait()
    return "partial"


@tiflow.workflow
def with_a_preemptible_step(path: str) -> str:
    return returns_early_if_stopped.submit(path).result()


def test_what_a_preempted_step_of_a_workflow_returns_is_discarded(new_cluster: NewCluster, tmp_path: Path):
    cluster = new_cluster(masters=1, executors=1, slots=1)
    with cluster.client():
        job = with_a_preemptible_step.options(priority=10).start(str(tmp_path / "started"))
        eventually((tmp_path / "started").exists)
        assert submit(cluster, tmp_path / "urgent.toml", 'argv = ["true"]').wait(timeout=60).state == "succeeded"
        assert job.result(timeout=60) == "complete"


@tiflow.task
def note_after_pause(path: str, text: str, pause_s: float) -> None:
    if pause_s:
        time.sleep(pause_s)
        with open(path, "a") as file:
            print(text, file=file)


def test_an_urgent_call_passes_prefetched_calls_that_are_slower_than_usual(new_cluster: NewCluster, tmp_path: Path):
    cluster = new_cluster(masters=1, executors=1, slots=1)
    notes = tmp_path / "notes"
    with cluster.client():
        for _ in range(12):
            note_after_pause.start("", "", 0).result(timeout=60)
        gate = submit(cluster, tmp_path / "gate.toml", 'argv = ["sleep", "600"]')
        for _ in range(200):
            note_after_pause.start(str(notes), "bulk", 0.02)
        gate.cancel()
        eventually(notes.exists)

        urgent = note_after_pause.options(priority=100).start(str(notes), "urgent", 0.001)
        before = len(notes.read_text().split())
        urgent.result(timeout=60)

    assert notes.read_text().split().index("urgent") - before < 40
