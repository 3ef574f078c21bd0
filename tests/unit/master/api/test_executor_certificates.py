"""Which executors may renew an expired certificate, and when a returning executor needs attention."""

from hashlib import sha256
from unittest.mock import Mock

import pytest

from tests.unit.sched.support import Cluster
from tiflow.errors import Unauthenticated
from tiflow.master.api.access.executor_certificates import check_may_return
from tiflow.master.views.executors import trouble_of
from tiflow.sched.actions import executor_exclusion, executors
from tiflow.sched.state.cluster import Executor
from tiflow.security.principal import EXECUTOR, Principal

KEY, OTHER_KEY = sha256(b"key").digest(), sha256(b"other key").digest()
E0 = Principal(EXECUTOR, "e0", key_id=KEY.hex()[:32])


@pytest.fixture
def cluster() -> Cluster:
    """A cluster whose executor has stopped."""
    cluster = Cluster(checks=False)
    cluster.join(key_id=E0.key_id)
    cluster.lose()
    return cluster


def test_an_executor_may_return_for_as_long_as_its_row_is_kept(cluster: Cluster):
    cluster.advance(executors.DEAD_KEPT_MS - 1)
    check_may_return(cluster.state, E0, KEY)

    cluster.advance(1)

    with pytest.raises(Unauthenticated, match="more than 30 days"):
        check_may_return(cluster.state, E0, KEY)


def test_an_old_proof_does_not_get_a_certificate_for_another_key(cluster: Cluster):
    with pytest.raises(Unauthenticated, match="only for the same key"):
        check_may_return(cluster.state, E0, OTHER_KEY)


@pytest.mark.parametrize("has_successor_stopped", [False, True])
def test_the_key_of_a_replaced_machine_is_useless(cluster: Cluster, has_successor_stopped: bool):
    successor = cluster.run(executors.register, Executor("new", "e0", "host:1", 1, key_id=OTHER_KEY.hex()[:32]))
    if has_successor_stopped:
        cluster.run(executors.expire, successor.uid, successor.incarnation)

    with pytest.raises(Unauthenticated, match="another executor has had that name"):
        check_may_return(cluster.state, E0, KEY)


def test_an_executor_that_keeps_losing_its_lease_is_in_trouble_although_its_tasks_succeed(cluster: Cluster):
    def trouble() -> str:
        session = Mock(unhealthy="", stuck="", load_failures={}, slow_imports={})
        return trouble_of(cluster.state, cluster.state.executors["e0"], session, cluster.now_ms, Mock())

    cluster.join()
    cluster.lose()
    cluster.join()
    assert not trouble()

    cluster.run(executor_exclusion.count_lapse, "e0")
    cluster.report(cluster.start(cluster.function()))
    assert trouble().startswith("keeps losing its lease (3 times")

    cluster.advance(executor_exclusion.EXCLUDED_MS + executor_exclusion.KEPT_MS)
    assert not trouble()
