"""Which lease an attempt has, and what a silent executor loses."""

from tests.unit.sched.support import Cluster
from tiflow.sched.actions.recovery import long_leases


def be_silent(cluster: Cluster, silent_ms: int) -> int | None:
    executor = cluster.state.executors[cluster.state.index.executors["e0"]]
    return cluster.run(long_leases.end_expired, executor.uid, executor.incarnation, silent_ms)


def ttls_ms(cluster: Cluster) -> list[int]:
    return [call.lease.ttl_ms for call in cluster.running()]


def test_an_attempt_gets_two_minutes_after_a_minute_unless_it_has_the_option():
    cluster = Cluster()
    cluster.join(slots=3)
    for function in (cluster.function("plain"), cluster.function("own", lease_ms=10_000)):
        cluster.report(cluster.start(function), None)
    cluster.start("plain")  # it never begins

    cluster.advance(59_000)
    assert ttls_ms(cluster) == [0, 10_000, 0]
    cluster.elect()
    cluster.advance(1_000)
    assert ttls_ms(cluster) == [120_000, 10_000, 0]


def test_a_gang_has_one_lease():
    cluster = Cluster()
    cluster.join("e0")
    cluster.join("e1")
    cluster.start(cluster.function(gang=True), items=2)
    cluster.report(cluster.running()[0], None)

    cluster.advance(60_000)

    assert ttls_ms(cluster) == [120_000, 120_000]


def test_a_silent_executor_loses_each_attempt_when_its_lease_ends():
    cluster = Cluster()
    cluster.join(slots=2, lease_ms=8_000)
    short, long = cluster.start(cluster.function()), cluster.start(cluster.function("long", lease_ms=30_000))

    assert be_silent(cluster, 7_999) == 8_000
    assert not cluster[short].lost_on
    assert be_silent(cluster, 8_000) == 30_000
    assert cluster[short].lost_on
    assert not cluster[long].lost_on
    assert be_silent(cluster, 30_000) is None


def test_a_call_has_the_longest_lease_of_its_shared_process():
    cluster = Cluster()
    cluster.join()
    old = cluster.start(cluster.function(calls_per_worker=2))
    cluster.report(old, None)
    cluster.advance(60_000)
    young = cluster.start()
    assert ttls_ms(cluster) == [120_000, 0]

    assert be_silent(cluster, 5_000) == 120_000
    assert not cluster[young].lost_on
    cluster.report(old)
    assert be_silent(cluster, 5_000) is None
