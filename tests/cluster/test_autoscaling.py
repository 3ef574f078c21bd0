"""An autoscaler that knows only the metrics starts and stops real executors."""

import signal
from collections import Counter
from pathlib import Path

from tests.cluster.harness import Cluster, eventually
from tests.cluster.work import marks
from tests.metrics import samples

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
        client.run_python(
            "marks:gated_once", [[str(log), str(tmp_path / gate), index] for index in range(MOST)], path=WORK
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
        assert [result.value for result in job.results()] == [str(index) * 1_000 for index in range(MOST)]
    assert Counter(mark["attempt"] for mark in marks.read(log)) == {1: 2 * MOST}

    for name in cluster.masters:
        if name != follower:
            cluster.kill(name)
    eventually(lambda: wanted(cluster, follower) is None)  # and not 0, which would stop busy executors
