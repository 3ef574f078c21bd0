"""Maps and gangs."""

from collections import Counter
from random import Random

import pytest

from tests.unit.sched.support import Cluster, own
from tiflow.base import bitsets
from tiflow.errors import FailedPrecondition, InvalidArgument
from tiflow.sched.actions import cancel_and_pause, gangs, maps
from tiflow.sched.actions.data import results
from tiflow.sched.actions.repairs import manual_retries
from tiflow.sched.state.calls import Call, Code, Phase
from tiflow.sched.state.cluster import Template
from tiflow.sched.state.options import Overrides

TEN_MILLION = 10_000_000


def positions(call: Call, items: int = -1) -> list[int]:
    runs = bitsets.runs(call.lease.left & items, call.position)
    return [position for start, stop in runs for position in range(start, stop)]


def succeed(cluster: Cluster, call: Call, items: int = -1) -> list[int]:
    """Let some items of a lease return their positions, quickly enough for leases to have many items."""
    done = positions(call, items)
    cluster.report(call, items=call.lease.left & items, values=tuple(b"%d" % at for at in done), run_us=10_000)
    return done


def run_items(cluster: Cluster, failing: frozenset[int] = frozenset()) -> list[int]:
    """Run items until nothing runs, and return their positions."""
    ran = []
    while running := cluster.running():
        call = running[0]
        ran += positions(call)
        failed = sum(1 << at - call.position for at in positions(call) if at in failing)
        if failed:
            cluster.report(call, Code.RAISED, items=failed, message="boom")
        if call.lease.left != failed:
            succeed(cluster, call, ~failed)
    return sorted(ran)


def counts(cluster: Cluster, uid: int) -> tuple[int, int, int]:
    progress = cluster.state.maps[uid]
    return progress.succeeded, progress.failed, progress.canceled


def started_map(items: int, slots: int = 1, **options) -> tuple[Cluster, int]:
    cluster = Cluster(slice_rows=3)
    cluster.join(slots=slots)
    cluster.function(**options)
    return cluster, cluster.start(items=items)


def test_each_item_succeeds_once_with_its_own_result_whatever_interrupts_it() -> None:
    random, successes = Random(0), Counter[int]()
    cluster, uid = started_map(40, slots=2, retries=-1, backoff_ms=0)
    while running := cluster.running():
        call = random.choice(running)
        items = call.lease.left & random.getrandbits(64) or call.lease.left
        code = random.choice([Code.SUCCEEDED] * 6 + [Code.RAISED, Code.GIVEN_BACK, Code.STOPPED, None])
        if random.random() < 0.03:
            cluster.join(slots=2)
        elif code is Code.SUCCEEDED:
            successes.update(succeed(cluster, call, items))
        else:
            cluster.report(call, code, items=items)

    assert cluster[uid].phase is Phase.SUCCEEDED
    assert successes == Counter(range(40))
    for position in range(40):
        result = results.newest_result(cluster.state, uid, position)
        assert results.outcome_of_item(result, position).values == (b"%d" % position,)


def test_a_repeated_report_with_further_items_counts_only_those() -> None:
    cluster, uid = started_map(4)
    succeed(cluster, cluster.running()[0])
    (call,) = cluster.running()
    succeed(cluster, call, 0b010)
    succeed(cluster, call)

    assert counts(cluster, uid) == (4, 0, 0)
    assert results.newest_result(cluster.state, uid, 3).outcome.values == (b"3",)


def test_a_retry_runs_only_the_selected_items_that_have_not_succeeded() -> None:
    cluster, uid = started_map(20)
    run_items(cluster, frozenset({1, 2, 5, 7, 9, 11, 19}))
    assert (cluster[uid].outcome.code, cluster[uid].outcome.message) == (Code.ITEMS_FAILED, "boom")
    with pytest.raises(FailedPrecondition):
        cluster.run(manual_retries.retry, cluster.id_of(uid), uid, "none", [(3, 5)])
    with pytest.raises(InvalidArgument):
        cluster.run(manual_retries.retry, cluster.id_of(uid), uid, "outside", [(3, 21)])

    cluster.run(manual_retries.retry, cluster.id_of(uid), uid, "some", [(2, 12), (4, 6)])
    assert run_items(cluster) == [2, 5, 7, 9, 11]
    assert (cluster[uid].phase, counts(cluster, uid)) == (Phase.FAILED, (18, 2, 0))
    cluster.run(manual_retries.retry, cluster.id_of(uid), uid, "all")
    assert run_items(cluster) == [1, 19]
    assert cluster[uid].phase is Phase.SUCCEEDED


def test_max_failures_stops_a_map_of_ten_million_items_and_starts_over_with_a_retry() -> None:
    cluster, uid = started_map(TEN_MILLION, max_failures=2)
    for token in ("first", "second"):
        for _ in range(2):
            cluster.report(cluster.running()[0], Code.RAISED)
        assert cluster[uid].outcome.code is Code.TOO_MANY_FAILURES
        assert not cluster.running()
        cluster.run(manual_retries.retry, cluster.id_of(uid), uid, token, [(TEN_MILLION - 5, TEN_MILLION)])

    assert counts(cluster, uid) == (0, 2, TEN_MILLION - 7)
    assert max(map(len, cluster.entries)) < 2_000


def test_ten_million_items_fail_in_slices() -> None:
    cluster = Cluster(checks=False)
    cluster.deploy("v1", Template("app/f"))
    uid = cluster.start("app/f", items=TEN_MILLION)
    cluster.deploy("v2", Template("app/g"))
    cluster.join()

    assert counts(cluster, uid) == (0, TEN_MILLION, 0)
    assert results.newest_result(cluster.state, uid, TEN_MILLION - 1).outcome.code is Code.CANNOT_RUN
    assert max(map(len, cluster.entries)) < 400_000


def test_the_leases_of_a_map_do_not_repeat_its_arguments_and_options_in_the_log() -> None:
    cluster = Cluster()
    cluster.join()
    cluster.function()
    cluster.start(items=3, arguments=b"large", overrides=Overrides(payload=b"large"))
    cluster.drain_work()

    assert b"".join(cluster.entries).count(b"large") == 2


def test_lost_results_are_computed_again_once_and_an_ended_map_only_on_request() -> None:
    cluster, uid = started_map(6)
    succeed(cluster, cluster.running()[0])
    cluster.run(manual_retries.recompute, uid, [(0, 3)], "running")
    assert run_items(cluster) == [0, 1, 2, 3, 4, 5]
    for token in ("running", ""):
        cluster.run(manual_retries.recompute, uid, [(0, 3)], token)
        assert cluster[uid].phase is Phase.SUCCEEDED

    cluster.run(manual_retries.recompute, uid, [(1, 2), (4, 6)], "ended")
    assert run_items(cluster, frozenset({4})) == [1, 4, 5]
    assert counts(cluster, uid) == (5, 1, 0)
    assert results.newest_result(cluster.state, uid, 4).outcome.code is Code.RAISED


@pytest.mark.parametrize(("stops_running", "canceled"), [(False, [11, 12]), (True, [8, 9, 10, 11, 12])])
def test_canceled_items_do_not_run_and_the_others_do(stops_running: bool, canceled: list[int]) -> None:
    cluster, uid = started_map(20)
    succeed(cluster, cluster.running()[0])
    for _ in range(2):
        assert cluster.run(maps.cancel_items, uid, 8, 13, stops_running=stops_running) == 13
    (call,) = cluster.running()
    if call.lease.canceled:
        cluster.report(call, Code.STOPPED, items=call.lease.canceled)

    assert run_items(cluster) == [position for position in range(1, 20) if position not in canceled]
    assert cluster[uid].phase is Phase.CANCELED


def test_scattered_items_are_canceled_in_slices() -> None:
    cluster, uid = started_map(12, retries=1)
    while running := cluster.running():
        cluster.report(running[0], Code.RAISED)
    starts = [1]
    while starts[-1] < 11:
        starts.append(cluster.run(maps.cancel_items, uid, starts[-1], 11, stops_running=True))
    cluster.advance(2_000)

    assert len(starts) > 2
    assert run_items(cluster) == [0, 11]


def test_an_empty_map_succeeds_after_its_delay() -> None:
    cluster = Cluster()
    cluster.function()
    uid = cluster.start(items=0, delay_ms=10)
    assert cluster[uid].phase is Phase.DELAYED
    cluster.advance(10)
    assert cluster[uid].phase is Phase.SUCCEEDED


# ---- gangs


def test_the_members_of_a_gang_learn_the_address_of_rank_0_when_all_are_ready() -> None:
    cluster, uid = started_map(2, slots=2, gang=True)
    first, second = cluster.running()
    for _ in range(2):
        cluster.run(gangs.join, first.uid, first.lease.fence, 29_500)
    assert cluster.state.maps[uid].gang.unready == 1
    cluster.run(gangs.join, second.uid, second.lease.fence, 1)

    gang = cluster.state.maps[uid].gang
    assert (gang.unready, gang.host, gang.port) == (0, "e0", 29_500)
    assert run_items(cluster) == [0, 1]
    assert cluster[uid].phase is Phase.SUCCEEDED
    cluster.run(manual_retries.recompute, uid, [(1, 2)], "lost")
    assert run_items(cluster) == [0, 1]


@pytest.mark.parametrize(
    ("ends", "restarts"),
    [
        ([Code.SUCCEEDED, Code.RAISED, Code.STOPPED], False),
        ([Code.RAISED, Code.GIVEN_BACK, Code.CRASHED], False),
        ([Code.RAISED, Code.CRASHED, Code.LOST], True),
        ([Code.RAISED, Code.EXECUTOR_FAULT, Code.STOPPED], True),
        ([Code.GIVEN_BACK, Code.RAISED, Code.STOPPED], True),
        ([Code.STOPPED, Code.RAISED, Code.SUCCEEDED], True),
    ],
)
def test_a_gang_fails_as_a_whole_unless_something_else_explains_the_errors(ends: list[Code], restarts: bool) -> None:
    cluster, uid = started_map(3, slots=3, gang=True, backoff_ms=0)
    for member, code in zip(cluster.running(), ends, strict=True):
        assert counts(cluster, uid) == (0, 0, 0)
        if code is Code.LOST:
            cluster.join(slots=3)
        else:
            cluster.report(member, code)

    if not restarts:
        assert counts(cluster, uid) == (0, 3, 0)
        assert results.newest_result(cluster.state, uid, 2).outcome.rank == ends.index(Code.RAISED)
        cluster.run(manual_retries.retry, cluster.id_of(uid), uid, "token", [(1, 2)])
    assert [(member.position, member.attempt) for member in cluster.running()] == [(0, 2), (1, 2), (2, 2)]


def test_a_canceled_gang_ends_after_its_last_member() -> None:
    cluster, uid = started_map(2, slots=2, gang=True)
    first, second = cluster.running()
    cluster.report(first)
    cluster.run(cancel_and_pause.cancel, cluster.id_of(uid))
    assert cluster[uid].phase is Phase.CLOSING
    cluster.report(second, Code.STOPPED)

    assert (cluster[uid].phase, counts(cluster, uid)) == (Phase.CANCELED, (0, 0, 2))
    with pytest.raises(InvalidArgument, match="at most 1000"):
        cluster.start(items=1_001, overrides=own(gang=True))
