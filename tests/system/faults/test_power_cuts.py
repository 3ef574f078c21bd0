"""Power cuts: all masters stop at the same time, and all data that was not synced is lost."""

import signal
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.support.cluster import Cluster
from tests.support.submissions import Submissions, assert_no_job_was_lost
from tests.support.volumes import PowerCut
from tiflow.errors import NotFound

NewCluster = Callable[..., Cluster]
MASTERS = ["m1", "m2", "m3"]
CONFIG = {"raft": {"disk-reserve": "4MiB"}}


@pytest.fixture
def power(tmp_path: Path) -> Iterator[PowerCut]:
    """Tests request it before `new_cluster`, so that it is closed later."""
    power = PowerCut(tmp_path, MASTERS)
    yield power
    power.close()


def cut_power(cluster: Cluster, power: PowerCut) -> None:
    for name in cluster.masters:
        cluster.pause(name)
    power.cut()
    for name in cluster.masters:
        cluster.kill(name, signal.SIGKILL)
    power.restore()
    for name in cluster.masters:
        cluster.restart(name)


def test_a_power_cut_loses_nothing_that_was_acknowledged(power: PowerCut, new_cluster: NewCluster, tmp_path: Path):
    cluster = new_cluster(executors=0, data_dir=tmp_path, master_config=CONFIG)
    submissions = Submissions(cluster.client())
    submissions.wait_for_more(50)

    cut_power(cluster, power)
    cluster.wait_leader()
    submissions.wait_for_more()

    assert_no_job_was_lost(cluster, submissions)


def test_masters_that_do_not_sync_lose_jobs(power: PowerCut, new_cluster: NewCluster, tmp_path: Path):
    patches = dict.fromkeys(("m1", "m2", "m3"), "import os; os.fdatasync = lambda fd: None")
    cluster = new_cluster(executors=0, data_dir=tmp_path, master_config=CONFIG, patches=patches)
    submissions = Submissions(cluster.client())
    submissions.wait_for_more(50)

    cut_power(cluster, power)
    cluster.wait_leader()

    with pytest.raises(NotFound):
        assert_no_job_was_lost(cluster, submissions)
