"""`python -m tiflow.chaos` on a cluster whose leader and executor are killed."""

import os
import subprocess
import sys
from collections.abc import Callable

from tests.support.cluster import REPOSITORY, SLOWDOWN, Cluster, eventually

NewCluster = Callable[..., Cluster]


def test_all_jobs_pass_although_a_leader_and_an_executor_die(new_cluster: NewCluster, popen):
    cluster = new_cluster(executors=2, slots=4)
    running = popen(
        [sys.executable, "-m", "tiflow.chaos", "--duration", "1s"],
        env=os.environ | {"TIFLOW_MASTER_ADDRS": cluster.master_addrs, "PYTHONPATH": str(REPOSITORY)},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )
    eventually(lambda: cluster.client().jobs(state="running"), within_s=20)
    leader = cluster.wait_leader()
    cluster.kill(leader)
    cluster.wait_leader(other_than=leader)
    cluster.restart(leader)
    cluster.kill("e1")
    cluster.restart("e1")
    out, err = running.communicate(timeout=90 * SLOWDOWN)

    assert (running.returncode, err) == (0, "")
    assert out.endswith(" jobs passed\n")
    assert not cluster.client().jobs(), "jobs that passed are deleted"
