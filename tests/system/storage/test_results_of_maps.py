"""The results of a started map outlive any one executor."""

import json
import signal
from collections.abc import Callable
from pathlib import Path

import pytest

import tiflow
from tests.support.calls import start_command
from tests.support.cluster import SLOWDOWN, Cluster, eventually
from tests.system.rest.downloads import get
from tiflow.client.jobs.job import task_ends
from tiflow.exec.linux.trees import remove_tree

LONG_S = 60 * SLOWDOWN
SIZES = [1_000, 5, 300, 700_000, *range(1_000, 1_200)]  #: in the log, in one part of a pack, and in several parts
NewCluster = Callable[..., Cluster]


def text_of(size: int) -> str:
    return (str(size) * size)[:size]


def start(cluster: Cluster, sizes: list[int], gate: Path | None = None, **options) -> tiflow.Job:
    """The item 0 waits until `gate` exists, and each other item adds a line to the file `runs` beside it."""

    def write(size):
        import time

        if gate is not None and size:
            with open(gate.with_name("runs"), "a") as file:
                print(size, file=file)
        while gate is not None and not size and not gate.exists():
            time.sleep(0.02)
        return (str(size) * size)[:size]

    with tiflow.connect(cluster.master_addrs):
        id = tiflow.task(write, **options).start_map(sizes).id
    return cluster.client().job(id)


def lose(cluster: Cluster, name: str, sig: signal.Signals = signal.SIGKILL) -> None:
    cluster.kill(name, sig)
    eventually(lambda: all(one.state == "gone" for one in cluster.client().admin.executors() if one.name == name))
    eventually(lambda: remove_tree(str(cluster.data_dir(name))) or True, retry=OSError)


def executor_with_most_results(cluster: Cluster, job: tiflow.Job) -> str:
    uids = [row.executor for row in task_ends(job) for _ in range(row.start, row.stop)]
    return next(one.name for one in cluster.client().admin.executors() if one.uid == max(uids, key=uids.count))


def test_all_results_are_read_after_the_loss_of_an_executor_and_of_the_leader(new_cluster: NewCluster):
    cluster = new_cluster(masters=3, executors=2, master_config={"metadata": {"retention": "1s"}})
    job = start(cluster, SIZES)
    assert job.wait(LONG_S).state == "succeeded"
    name = executor_with_most_results(cluster, job)

    lose(cluster, name)
    assert job.result(LONG_S) == list(map(text_of, SIZES))

    eventually(lambda: cluster.client().admin.overview().archived)
    cluster.kill(leader := cluster.wait_leader())
    cluster.restart(leader)
    assert cluster.client().job(job.id).result(LONG_S) == list(map(text_of, SIZES))
    lines = [json.loads(line) for line in get(cluster, f"jobs/{job.id}/results").splitlines()]
    assert sorted(line["value"] for line in lines) == sorted(map(text_of, SIZES))


@pytest.mark.parametrize("leaving", ["drain", "shutdown", "crash"])
def test_a_running_map_keeps_or_repeats_the_results_of_an_executor_that_leaves(
    new_cluster: NewCluster, tmp_path: Path, leaving: str
):
    patch = "from tiflow.master.blobs import result_copies; result_copies.FILL_S = 1e6"
    cluster = new_cluster(
        masters=1, executors=1, slots=2, patches={"m1": patch}, executor_config={"drain-timeout": "0s"}
    )
    cluster.let_tasks_change(tmp_path)
    sizes = [1_000, 1_001, 1_002, 0]
    job = start(cluster, sizes, tmp_path / "gate")
    eventually(lambda: job.info().tasks.succeeded == 3)
    cluster.add_executor("e2")
    cluster.wait_executors(2)

    if leaving == "drain":
        assert "warning" not in cluster.cli("executor", "drain", "e1", "--wait", "--deadline=0s", check=True).stderr
    lose(cluster, "e1", signal.SIGTERM if leaving == "shutdown" else signal.SIGKILL)
    (tmp_path / "gate").touch()

    assert job.wait(LONG_S).state == "succeeded"
    assert job.result(LONG_S) == list(map(text_of, sizes))
    assert len((tmp_path / "runs").read_text().split()) == (6 if leaving == "crash" else 3)


def test_a_map_waits_for_a_silent_executor_and_repeats_its_scattered_results(new_cluster: NewCluster, tmp_path: Path):
    """The lease of the executor outlasts the patience for a copy, and the lost results exceed one rerun."""
    patch = (
        "from tiflow.master.blobs import result_copies as c; c.FILL_S, c.FAILING_S_MAX = 1e6, 0; "
        "c.manual_retries.RANGES_MAX = 2"
    )
    cluster = new_cluster(
        masters=1, executors=1, slots=2, patches={"m1": patch}, master_config={"keepalive-ttl": "5s"}
    )
    cluster.let_tasks_change(tmp_path)
    (tmp_path / "gate").touch()
    sizes = [1_000, 1, 1_001, 2, 1_002, 3, 1_003]
    cluster.patch(
        "e1", "from tiflow.exec.prepare import blobs; blobs.write_pack = lambda *_: __import__('time').sleep(600)"
    )
    cluster.kill("e1")
    cluster.restart("e1")
    cluster.add_executor("e2")
    cluster.wait_executors(2)
    cluster.client().admin.drain("e2")
    start_command(cluster.client(), ["sleep", "600"])
    job = start(cluster, sizes, tmp_path / "gate")
    eventually(lambda: "must reach a second machine" in cluster.cli("job", "get", job.id).stdout)

    cluster.kill_host("e1")
    cluster.client().admin.undrain("e2")

    assert job.wait(LONG_S).state == "succeeded"
    assert cluster.client().job(job.id).result(LONG_S) == list(map(text_of, sizes))
    assert not job.info().warnings


REMOVES_FIRST_PACK = """
from tiflow.store.holder import Holder

async def removed_once(self, file, key, add_file=Holder.add_file):
    Holder.add_file = add_file

Holder.add_file = removed_once
"""


def test_a_pack_that_has_vanished_is_made_again(new_cluster: NewCluster):
    """Otherwise the leader would wait for a copy without a source, here for an hour."""
    patient = "from tiflow.master.blobs import result_copies; result_copies.CALL_S = 3_600"
    patches = {"m1": patient, "e1": REMOVES_FIRST_PACK, "e2": REMOVES_FIRST_PACK}
    job = start(new_cluster(masters=1, executors=2, patches=patches), [1_000, 1_001])

    assert job.wait(LONG_S).state == "succeeded"
    assert all(row.has_copy for row in task_ends(job))


def test_a_map_without_room_for_copies_succeeds_and_says_so(new_cluster: NewCluster):
    cluster = new_cluster(masters=1, executors=2, master_config={"data": {"quota": "1MiB", "lease": "2s"}})
    first = start(cluster, [300_000, 300_001])
    assert first.wait(LONG_S).state == "succeeded"
    assert not first.info().warnings

    large = start(cluster, [2_000_000, 2_000_001])
    assert large.result(LONG_S) == [text_of(2_000_000), text_of(2_000_001)]
    assert "no copy on another machine" in large.info().warnings[0]

    start(cluster, [400_000, 400_001]).wait(LONG_S)
    eventually(lambda: first.info().warnings, within_s=LONG_S)


def test_a_single_machine_makes_no_copies_so_its_drain_fails_beside_a_successor(new_cluster: NewCluster):
    cluster = new_cluster(masters=1, executors=1)
    job = start(cluster, [1_000, 1_001])

    assert job.result(LONG_S) == [text_of(1_000), text_of(1_001)]
    assert not job.info().warnings
    assert not any(row.has_copy for row in task_ends(job))
    assert cluster.cli("executor", "drain", "e1", "--wait").returncode == 0
    cluster.client().admin.undrain("e1")

    cluster.add_executor("e2")
    cluster.wait_executors(2)
    drain = cluster.cli("executor", "drain", "e1", "--wait")
    assert (drain.returncode, f"only on executor e1: {job.id} (2)" in drain.stderr) == (5, True)
