"""Tasks for which executors have no room try each of them, and then fail."""

from tests.unit.sched.support import Cluster
from tiflow.master.leader.avoided import AVOIDED_S, AvoidedExecutors


def test_tasks_do_not_go_back_and_forth_if_refusals_take_long():
    cluster, refusals = Cluster(), AvoidedExecutors()
    first, second = (cluster.register(name).uid for name in ("a", "b"))
    key = (job := cluster.submit()).uid, job.spec.groups[0].name

    assert refusals.add(cluster.state, key, first, (first, second), 0)
    assert (refusals.avoided(1), refusals.avoided(2 * AVOIDED_S)) == ({key: (first,)}, {})
    assert not refusals.add(cluster.state, key, second, (first, second), 2 * AVOIDED_S)
