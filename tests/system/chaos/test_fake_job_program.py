"""`python -m tiflow.chaos` on a cluster whose leader and executor are killed."""

import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

from tests.support.cluster import REPOSITORY, SLOWDOWN, Cluster, eventually
from tests.support.ports import free_port

NewCluster = Callable[..., Cluster]


def test_all_counts_are_exact_although_a_leader_and_an_executor_die(new_cluster: NewCluster, popen, tmp_path: Path):
    cluster = new_cluster(executors=2, slots=4)
    options = ["--duration", "1s", "--pause", "60ms", "--workers", "2", "--seed", "1855"]
    running = popen(
        [sys.executable, "-m", "tiflow.chaos", "--addr", f"127.0.0.1:{free_port()}", *options],
        env=os.environ | {"TIFLOW_MASTER_ADDRS": cluster.master_addrs, "PYTHONPATH": str(REPOSITORY)},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )
    eventually(lambda: len(cluster.client().jobs(state="running")) == 2, within_s=20)
    leader = cluster.wait_leader()
    cluster.kill(leader)
    cluster.wait_leader(other_than=leader)
    cluster.restart(leader)
    cluster.kill("e1")
    cluster.restart("e1")
    out, err = running.communicate(timeout=90 * SLOWDOWN)

    assert (running.returncode, err) == (0, "")
    assert "\nall exact: " in out
    assert not cluster.client().jobs(), "jobs with exact counts are deleted"
