"""A batch of starts survives the death of the leader that has committed a part of it."""

import pytest

import tiflow
from tests.support.cluster import Cluster

pytestmark = pytest.mark.tier(2)

#: Entries are small, and the first leader dies when it has committed some of the first batch.
DIE_MIDWAY = """
import os, signal
from tiflow.master.replica.proposer import Proposer
from tiflow.sched import leader

def make_entry(self, *arguments, make_entry=Proposer._make_entry):
    if self._machine.state.index.jobs and not os.path.exists("died"):
        open("died", "w").close()
        os.kill(os.getpid(), signal.SIGKILL)
    return make_entry(self, *arguments)

Proposer._make_entry = make_entry
leader.REQUEST_WRITES_MAX = 20
"""


def test_no_job_is_doubled_or_dropped():
    patches = dict.fromkeys(["m1", "m2", "m3"], DIE_MIDWAY)
    with Cluster(masters=3, executors=0, patches=patches) as cluster, cluster.client(timeout=60) as client:
        jobs = tiflow.command(["echo", "{item}"]).start_many(range(100))

        (dead,) = cluster.crashed()
        cluster.wait_exit(dead)
        assert [info.id for info in reversed(client.jobs(limit=200))] == [job.id for job in jobs]
        assert len(jobs) == 100
        assert all(job.is_new for job in jobs)
