"""Retries, backoff, lost executors and faults."""

import pytest

from tests.unit.sched.support import Cluster
from tiflow.errors import AlreadyExists, InvalidArgument
from tiflow.sched.actions import attempts, executors
from tiflow.sched.state.calls import Code, Phase
from tiflow.sched.state.cluster import Executor


def attempts_until_end(cluster: Cluster, uid: int, code: Code, most: int, **fields) -> int:
    for _ in range(most):
        if cluster[uid].outcome is not None:
            break
        cluster.report(uid, code, **fields)
    return len(cluster[uid].attempts)


@pytest.mark.parametrize(
    ("code", "retries", "is_final", "count", "phase"),
    [
        (Code.RAISED, 0, False, 1, Phase.FAILED),
        (Code.CRASHED, 2, False, 3, Phase.FAILED),
        (Code.TIMED_OUT, 1, False, 2, Phase.FAILED),
        (Code.RAISED, -1, True, 1, Phase.FAILED),
        (Code.RAISED, -1, False, 6, Phase.RUNNING),
        (Code.EXECUTOR_FAULT, 0, False, 3, Phase.FAILED),
        (Code.NOT_STARTED, 1, False, 4, Phase.FAILED),
        (Code.NOT_STARTED, 1, True, 1, Phase.FAILED),
        (Code.STOPPED, 0, False, 6, Phase.RUNNING),
        (Code.GIVEN_BACK, 0, False, 0, Phase.RUNNING),
    ],
)
def test_only_failures_use_up_retries(code: Code, retries: int, is_final: bool, count: int, phase: Phase) -> None:
    cluster = Cluster()
    cluster.join()
    cluster.function(retries=retries, backoff_ms=0)
    uid = cluster.start()

    assert attempts_until_end(cluster, uid, code, 6, is_final=is_final) == count
    assert cluster[uid].phase is phase


def test_the_backoff_doubles_up_to_its_maximum_and_survives_an_election() -> None:
    cluster = Cluster()
    cluster.join()
    cluster.function(retries=-1, backoff_ms=1_000, backoff_max_ms=5_000)
    uid = cluster.start()
    for wait_ms in (1_000, 2_000, 4_000, 4_545):  # with 10 % of jitter, the last one reaches 5_000
        cluster.report(uid, Code.RAISED)
        cluster.elect()
        cluster.advance(wait_ms - 1)
        assert cluster[uid].phase is Phase.BACKING_OFF
        cluster.advance(wait_ms // 10 + 1)
        assert cluster[uid].phase is Phase.RUNNING


@pytest.mark.parametrize(("names", "losses"), [(["e0"], 10), (["e0", "e1", "e2", "e3", "e4"], 5)])
def test_a_call_that_keeps_losing_its_executor_fails(names: list[str], losses: int) -> None:
    cluster = Cluster()
    cluster.function()
    uid = cluster.start()
    for number in range(losses):
        name = cluster.join(names[number % len(names)]).name
        assert cluster[uid].phase is Phase.RUNNING
        cluster.lose(name)

    assert cluster[uid].outcome.code is Code.LOST


def test_unlimited_retries_survive_any_number_of_losses_with_a_bounded_row() -> None:
    cluster = Cluster(checks=False)
    cluster.function(retries=-1, backoff_max_ms=1_000)
    uid = cluster.start()
    for _ in range(30):
        cluster.join()
        cluster.advance(1_000)
        cluster.lose()

    call = cluster[uid]
    assert (call.attempt, call.phase) == (30, Phase.BACKING_OFF)
    assert max(len(call.attempts), len(call.lost_on)) <= 11


def test_only_the_holder_of_the_newest_lease_is_heard_and_only_once() -> None:
    cluster = Cluster()
    cluster.function(retries=1)
    first = cluster.join()
    uid = cluster.start()
    old = cluster[uid]
    assert cluster.run(executors.register, first) == first
    assert cluster[uid] == old

    cluster.join()  # a new process of the same executor
    cluster.run(executors.expire, "e0", first.incarnation)
    new = cluster[uid]
    assert (new.attempt, new.failures) == (2, 0)
    assert new.lease.fence > old.lease.fence
    assert not cluster.report(old)
    assert not cluster.run(attempts.record, "other", attempts.Report(uid, new.lease.fence))
    with pytest.raises(InvalidArgument):
        cluster.report(new, Code.LOST)
    assert [cluster.report(new, Code.RAISED) for _ in range(2)] == [True, False]
    assert cluster[uid].failures == 1


def test_all_leases_of_a_lost_executor_move_and_its_name_becomes_free() -> None:
    cluster = Cluster(slice_rows=2)
    cluster.function()
    first = cluster.join(slots=5)
    uids = [cluster.start() for _ in range(5)]
    namesake = Executor("another disk", first.name, "e9:1", 1)
    with pytest.raises(AlreadyExists):
        cluster.run(executors.register, namesake)
    cluster.join("e1", slots=5)

    cluster.lose("e0")

    assert [call.uid for call in cluster.running("e1")] == uids
    cluster.run(executors.register, namesake)


def test_a_drain_moves_a_call_after_its_deadline_without_using_a_retry() -> None:
    cluster = Cluster()
    cluster.function()
    cluster.join()
    uid = cluster.start()
    cluster.run(executors.drain, "e0", 1_000)
    cluster.run(executors.drain, "e0", 9_000)
    cluster.advance(999)
    assert cluster[uid].lease.stop is None
    cluster.advance(1)
    assert cluster[uid].lease.stop is Code.DRAINED

    cluster.report(uid, Code.STOPPED)
    assert (cluster[uid].phase, cluster[uid].attempts[-1].code) == (Phase.QUEUED, Code.DRAINED)
    cluster.run(executors.undrain, "e0")
    assert cluster[uid].phase is Phase.RUNNING


def test_an_executor_that_keeps_crashing_is_the_last_resort_until_it_is_forgotten() -> None:
    cluster = Cluster()
    cluster.function()
    for _ in range(4):
        cluster.join("shaky", slots=9)
    cluster.join("sound")
    cluster.start()
    waiting = cluster.start()
    assert cluster[waiting].phase is Phase.QUEUED

    cluster.advance(10_000)
    assert cluster[waiting].lease.seat.executor == "shaky"
    cluster.advance(600_000)
    assert not cluster.state.faults
