"""Which arguments run with `if_exists="queue"`."""

import pytest

from tests.unit.sched.support import Cluster, own
from tiflow.sched.actions.duplicates.repeated_starts import Token
from tiflow.sched.actions.inputs import InputSource
from tiflow.spec.model import ScheduledTime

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


def test_a_queued_call_without_an_author_does_not_join_a_job_that_has_started(cluster: Cluster):
    cluster.start(arguments=b"1", unique="key")
    cluster.start(arguments=b"1", **QUEUE)
    assert len(cluster.drain_work()) == 2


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


@pytest.mark.parametrize("arguments", [(b"1", b"1", b"1"), (b"1", b"2", b"3")])
def test_the_inherited_time_of_a_scheduled_run_counts_as_an_argument(cluster: Cluster, arguments: tuple[bytes, ...]):
    times = [ScheduledTime(f"2026-03-0{day}T00:00:00+00:00", "UTC") for day in (1, 2, 3)]
    for argument, time in zip(arguments, times, strict=True):
        cluster.start(arguments=argument, scheduled=time, **QUEUE)
    assert [call.request.scheduled for call in cluster.drain_work()] == [times[0], times[2]]
