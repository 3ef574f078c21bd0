"""An autoscaler that knows only the metrics starts and stops real executors."""

import signal
from collections import Counter
from pathlib import Path

import pytest

from tests.support.calls import start_command, start_map
from tests.support.cluster import Cluster, eventually
from tests.support.metrics import samples
from tests.support.work import marks

WORK = [str(Path(marks.__file__).parent)]
WANTED = 'executor_group_wanted_executors{group="batch"}'
MOST = 20


def wanted(cluster: Cluster, master: str) -> float | None:
    return samples(cluster.get(master)).get(WANTED)


def test_from_zero_to_twenty_executors_and_back_no_task_runs_twice(new_cluster, tmp_path: Path):
    store = {"results": {"store": f"file://{tmp_path}/results"}}
    cluster = new_cluster(
        executors=0,
        master_config={"executor-groups": {"batch": {"slots": 2}}, "keepalive-ttl": "30s", **store},
        executor_config={"drain-timeout": "7d", **store},
    )
    client, log = cluster.client(), tmp_path / "log"
    follower = next(name for name in cluster.masters if name != cluster.wait_leader())
    eventually(lambda: wanted(cluster, follower) == 0)

    # half of the tasks end at the first gate, one on each executor; each result is too large for the log
    jobs = [
        start_map(
            client, "marks:gated_once", [[str(log), str(tmp_path / gate), index] for index in range(MOST)], path=WORK
        )
        for gate in ("first", "second")
    ]
    eventually(lambda: wanted(cluster, follower) == MOST)
    names = [f"batch-{ordinal}" for ordinal in range(MOST)]
    for name in names:
        cluster.add_executor(name, slots=2, labels={"group": "batch"})
    eventually(lambda: len(marks.read(log)) == 2 * MOST, within_s=90)

    (tmp_path / "first").touch()
    eventually(lambda: wanted(cluster, follower) == MOST // 2)
    for name in names[MOST // 2 :]:
        cluster.signal(name, signal.SIGTERM)
    eventually(lambda: all("executor_draining" in cluster.log(name) for name in names[MOST // 2 :]))

    (tmp_path / "second").touch()
    eventually(lambda: wanted(cluster, follower) == 0)
    for name in names[: MOST // 2]:
        cluster.signal(name, signal.SIGTERM)
    assert {cluster.wait(name) for name in names} == {0}

    for job in jobs:
        assert list(job.results()) == [str(index) * 1_000 for index in range(MOST)]
    assert Counter(mark["attempt"] for mark in marks.read(log)) == {1: 2 * MOST}

    for name in cluster.masters:
        if name != follower:
            cluster.kill(name)
    eventually(lambda: wanted(cluster, follower) is None)  # and not 0, which would stop busy executors


SHORT_HANDOVER = "from tiflow.exec import executor; executor.HANDOVER_S_MAX = 0.01"


@pytest.mark.parametrize("lease_expires", [False, True])
def test_a_draining_executor_waits_for_a_leader_to_report_its_last_task(new_cluster, tmp_path: Path, lease_expires):
    cluster = new_cluster(
        masters=1,
        executors=1,
        slots=2,
        master_config={"keepalive-ttl": "5s" if lease_expires else "60s", "keepalive-stretch-max": "0s"},
        executor_config={"drain-timeout": "1h"},
        patches={"e1": SHORT_HANDOVER},
    )
    client, gate, log = cluster.client(), tmp_path / "gate", tmp_path / "log"
    job = start_command(
        client, ["sh", "-c", f"echo start >>{log}; until [ -e {gate} ]; do sleep 0.02; done; echo end >>{log}"]
    )
    if lease_expires:  # only a running task makes an executor give up its lease
        other = start_command(client, ["sleep", "600"])
        eventually(lambda: client.job(other.id).tasks()[0].state == "running")
    eventually(log.exists)
    cluster.signal("e1", signal.SIGTERM)
    eventually(lambda: "executor_draining" in cluster.log("e1"))

    cluster.kill("m1")
    gate.touch()
    eventually(lambda: "end" in log.read_text() and (not lease_expires or "lease_lost" in cluster.log("e1")))
    cluster.restart("m1")

    assert cluster.wait("e1") == 0
    assert job.wait(timeout=60).state == "succeeded"
