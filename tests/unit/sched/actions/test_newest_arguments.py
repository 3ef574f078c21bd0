"""Which arguments run with `if_exists="queue"`."""

import pytest

from tests.unit.sched.support import Cluster, own
from tiflow.sched.actions.inputs import InputSource
from tiflow.sched.actions.jobs import Token

QUEUE = {"unique": "key", "overrides": own(if_exists="queue")}


@pytest.fixture
def cluster() -> Cluster:
    cluster = Cluster()
    cluster.function()
    cluster.join()
    return cluster


def test_the_waiting_job_takes_the_newest_arguments_and_repeats_change_nothing(cluster: Cluster):
    for price in "123423":
        start = cluster.starting(id=f"price-{price}", arguments=price.encode(), **QUEUE)
        cluster.run(start, token=Token(f"client-{price}", 1, cluster.now_ms))
    assert [call.request.arguments for call in cluster.drain_work()] == [b"1", b"4"]


def test_a_delayed_job_keeps_its_time(cluster: Cluster):
    for price in (b"1", b"2"):
        cluster.start(arguments=price, delay_ms=1_000, **QUEUE)
        cluster.advance(600)
    assert [call.request.arguments for call in cluster.running()] == [b"2"]


def test_calls_with_inputs_keep_their_own_jobs_and_their_order(cluster: Cluster):
    source = cluster.start(arguments=b"1", **QUEUE)
    cluster.start(arguments=b"2", **QUEUE)
    cluster.start("f", InputSource(source), arguments=b"3", **QUEUE)
    cluster.start(arguments=b"4", **QUEUE)
    assert [call.request.arguments for call in cluster.drain_work()] == [b"1", b"2", b"3", b"4"]
