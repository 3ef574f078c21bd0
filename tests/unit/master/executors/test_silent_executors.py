"""How a leader grants the cluster's lease, and how it treats an executor that has fallen silent."""

from collections.abc import AsyncIterator

import pytest

from tests.support.leader import Stage
from tiflow.errors import Unavailable
from tiflow.master.monitoring.wait_reasons import explanations
from tiflow.rpc import tiflow_pb2 as pb


@pytest.fixture
async def stage() -> AsyncIterator[Stage]:
    stage = await Stage().begin(2)
    yield stage
    await stage.end()


async def granted_ms(stage: Stage, lease_left_ms: int) -> int:
    seq = len(stage.leases()) + 1
    stage.heartbeat(seq, lease_left_ms=lease_left_ms)
    await stage.until(lambda: seq in stage.leases())
    await stage.proposer.propose(lambda _: None)
    return next(one.lease_grant.long_ttl_ms for one in stage.received if one.lease_grant.seq == seq)


async def test_the_state_always_covers_the_lease_that_an_executor_relies_on(stage: Stage):
    stage.leader.leases.lease_ms = 120_000
    assert [await granted_ms(stage, 0), await granted_ms(stage, 0)] == [0, 120_000]

    stage.leader.leases.lease_ms = 0  # one master has become three
    assert await granted_ms(stage, 119_000) == 0
    assert stage.state.executors["u1"].lease_ms == 120_000
    await granted_ms(stage, 4_000)
    assert stage.state.executors["u1"].lease_ms == 0


async def test_a_silent_executor_comes_back_only_after_its_lost_attempts_are_committed(stage: Stage):
    await stage.report(stage.event(0))
    await stage.start("long", lease_ms=600_000)
    await stage.until(lambda: stage.assignments("long"))
    short, long = stage.event(1).fence, stage.event(0, job_id="long").fence
    hello = pb.Hello(uid="u1", incarnation=stage.session.incarnation, held=[short, long])
    leases = stage.leader.leases
    later_s = leases._now_s() + 100
    leases._now_s = lambda: later_s

    leases.table.expired(later_s)
    with pytest.raises(Unavailable):
        await stage.connect(hello)
    await leases._expire_due()
    assert not stage.leader.term.available

    stage.received.clear()
    await stage.connect(hello)
    await stage.until(lambda: any(one.long_leases.ttls_ms == {long: 600_000} for one in stage.received))
    assert stage.received[0].welcome.unknown == [short]
    assert leases.table.expired(later_s + 100), "its next silence must not wait for the long lease"


def pass_time(stage: Stage, duration_s: float) -> None:
    later_s = stage.leader.leases._now_s() + duration_s
    stage.leader.leases._now_s = lambda: later_s


async def test_a_call_with_at_most_once_waits_for_a_missed_heartbeat(stage: Stage):
    await stage.report(stage.event(0), stage.event(1))
    pass_time(stage, 41)  # the interval is 20 s

    await stage.start("ordinary")
    job = await stage.start("once", at_most_once=True)

    await stage.until(lambda: stage.assignments("ordinary"))
    assert job.lease is None
    (why,) = explanations(stage.leader, job)
    assert why.reason == "1 of 1 executors have missed a heartbeat, so they receive no tasks with at_most_once"
    stage.heartbeat(1)
    await stage.until(lambda: stage.assignments("once"))


async def test_the_heartbeat_wakes_a_call_that_nobody_has_asked_about(stage: Stage):
    await stage.report(stage.event(0))
    pass_time(stage, 41)
    assert (await stage.start("once", at_most_once=True)).lease is None

    stage.heartbeat(1)

    await stage.until(lambda: stage.assignments("once"))


@pytest.mark.parametrize(("stretch_ms", "gap_s", "allowed_s"), [(0, 20, 40), (6_000, 26, 52), (0, 55, 55)])
async def test_stretched_heartbeats_and_a_slow_leader_leave_time_for_grants(
    stage: Stage, stretch_ms: int, gap_s: int, allowed_s: int
):
    leases = stage.leader.leases
    leases.table.stretch_ms = lambda state: stretch_ms
    pass_time(stage, gap_s)
    for _ in range(2):  # a slow leader reads several heartbeats at once
        leases.take_heartbeat(stage.session, pb.Heartbeat())

    pass_time(stage, allowed_s - 1)
    assert not leases.has_missed_heartbeat("u1")
    pass_time(stage, 11)
    assert leases.has_missed_heartbeat("u1")
