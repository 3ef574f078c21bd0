"""A leader with 1,000 sessions. The tests count work instead of measuring time."""

import asyncio
from collections.abc import AsyncIterator
from itertools import pairwise
from random import Random

import pytest

from tests.support.leader import Stage
from tiflow.exec.net.timing import BACKOFF, SessionTiming
from tiflow.master.executors.lease_deadlines import Leases
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.rpc.leader_search import LeaderSearch
from tiflow.sched.actions import executors
from tiflow.security.principal import STRANGER, Caller


@pytest.fixture
async def stage() -> AsyncIterator[Stage]:
    """1,000 idle executors with two slots, and a full one."""
    stage = await Stage().begin(1)
    names = [f"x{number}" for number in range(1_000)]
    hellos = [pb.Hello(uid=one, boot_id="b", name=one, address="h:1", slots=2, labels={"id": one}) for one in names]
    await asyncio.gather(*(stage.leader.registration.open_session(hello, Caller(STRANGER)) for hello in hellos))
    yield stage
    await stage.end()


async def test_a_new_leader_waits_for_a_stretched_lease_although_the_cluster_has_shrunk(stage: Stage):
    state, timing = stage.machine.state, SessionTiming()
    stage.heartbeat(1)
    await stage.until(stage.leases)
    ttl_s = timing.take_grant(stage.received[-1].lease_grant)
    assert 1_000 / timing.interval_s < 200
    assert not any(uid == "u1" for uid, _ in stage.leader.leases.table.expired(stage.session.beat_at_s + 55 + ttl_s))
    others = [one for one in state.executors.values() if one.uid != "u1"]
    await asyncio.gather(*(stage.proposer.propose(executors.expire, one.uid, one.incarnation) for one in others))
    await stage.leader.registration.open_session(
        pb.Hello(uid="new", boot_id="b", name="new", address="h:1", slots=1), Caller(STRANGER)
    )

    def expired(at_s: float, left_s: float | None = None) -> set[str]:
        leases = Leases(timing.ttl_s, stretch_s_max=6)
        leases.begin_term(state, 0)
        if left_s is not None:
            leases.confirm("u1", left_s, 0)
        return {uid for uid, _ in leases.expired(at_s)}

    assert expired(6) == expired(ttl_s * 1.1) == expired(22, left_s=20) == {"new"}
    assert expired(30) == expired(6, left_s=4) == {"new", "u1"}


async def test_few_sessions_write_in_one_iteration(stage: Stage):
    sessions = [one for one in stage.leader.sessions.values() if one is not stage.session]
    stage.tasks += [asyncio.create_task(stage.listen(session)) for session in sessions]
    await stage.until(lambda: sum(one.HasField("blocked") for one in stage.received) == 1_001)
    await stage.leader.term.throttle.wait()
    stage.received.clear()

    for session in sessions:
        session.send(pb.LeaderMessage(ended=pb.Ended()))
    counts = [0]
    while counts[-1] < 1_000:
        await asyncio.sleep(0)
        counts.append(len(stage.received))

    assert max(after - before for before, after in pairwise(counts)) <= 20


def test_reconnections_are_spread_unless_the_lease_is_about_to_end():
    def longest_s(timing: SessionTiming, left_s: float) -> float:
        search = LeaderSearch(["m:1"], BACKOFF, Random(0))
        return max(search.failed("m:1", spread_s=timing.spread_s(left_s)) for _ in range(100))

    assert longest_s(SessionTiming(), 5) <= 0.25
    assert longest_s(SessionTiming(stretch_s=5.4), 20) > 2
    assert longest_s(SessionTiming(stretch_s=5.4), 1) <= 0.5
