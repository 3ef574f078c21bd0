"""Who gets a slot in a busy cluster, which calls are prefetched, and which are taken back."""

from collections import Counter
from typing import Any
from unittest import mock

import pytest

from tests.unit.sched.planning import Site, keys, limit
from tests.unit.sched.support import own
from tiflow.sched.plan import fit
from tiflow.sched.plan.contenders import WORKFLOW_QUANTUM_MS
from tiflow.sched.plan.prefetch_recalls import PREFETCH_QUANTUM_MS, SEARCH_EVERY_MS
from tiflow.sched.state.calls import Call, Code
from tiflow.sched.state.cluster import RunTime
from tiflow.spec.model import Selector

SHORT_US, MEDIUM_US = 10_000, 100_000


def site_with(slots: int, **run_us: int) -> Site:
    """Return a site with the functions f and g, of which some have a known run time."""
    site = Site()
    site.function("f")
    site.function("g")
    site.join(slots=slots)
    for function, time_us in run_us.items():
        site.run(lambda state, row: state.run_times.put(row), RunTime(function, time_us))
    return site


def leased(site: Site, function: str) -> list[Call]:
    return [call for call in site.running() if call.request.function == function]


def allocation_sizes(site: Site, function: str = "f") -> list[int]:
    return list(Counter(call.lease.seat.id for call in leased(site, function)).values())


def recalled(site: Site) -> list[Call]:
    return [call for call in site.running() if call.lease.stop is Code.GIVEN_BACK]


# ---- free slots


def test_short_calls_keep_their_slots_beside_a_flood_of_long_calls() -> None:
    site = site_with(4)
    site.start_many(10, "f")
    site.start_many(10, "g")
    site.finish(4)

    for _ in range(6):
        site.report(leased(site, "g")[0])
        assert len(leased(site, "g")) == 2


def test_a_free_slot_goes_to_the_key_that_holds_the_fewest() -> None:
    site = site_with(4)
    site.function("sync", limits=(limit("account", 9, key="account"),))
    for account in ("slow", "quick"):
        site.start_many(10, "sync", limit_keys=keys(account=account))
    site.finish(1)

    for _ in range(6):
        (quick,) = [call for call in site.running() if call.holds[0][1] == "quick"]
        site.report(quick)


def test_short_calls_do_not_use_up_a_rate_that_they_share_with_long_calls() -> None:
    site = site_with(20)
    for name in ("long", "short"):
        site.start_many(12, site.function(name, limits=(limit("api", per_second=2),)))

    for _ in range(4):
        for call in site.running():
            site.report(call, None if call.request.function == "long" else Code.SUCCEEDED)
        site.advance(1_001)

    assert len(leased(site, "long")) == 6


# ---- prefetching


@pytest.mark.parametrize(
    ("run_us", "options", "calls", "expected"),
    [
        (MEDIUM_US, {}, 3, [1, 1, 1]),
        (MEDIUM_US, {}, 9, [2, 2, 2]),
        (MEDIUM_US, {"limits": (limit("api", 9),)}, 9, [1, 1, 1]),
        (500_000, {}, 9, [1, 1, 1]),
    ],
)
def test_one_medium_call_is_prefetched_for_each_slot_once_none_is_free(
    run_us: int, options: Any, calls: int, expected: list[int]
) -> None:
    site = site_with(3)
    site.report(site.start(), run_us=run_us)

    site.start_many(calls, overrides=own(**options))

    assert allocation_sizes(site) == expected


@pytest.mark.parametrize(("after_ms", "expected"), [(50, [2]), (150, [1])])
def test_no_call_is_prefetched_behind_an_overdue_call(after_ms: int, expected: list[int]) -> None:
    site = site_with(1, f=MEDIUM_US)
    site.report(site.start(), None)
    site.advance(after_ms)

    site.start()

    assert allocation_sizes(site) == expected


def test_two_backlogs_settle_at_their_shares_and_both_prefetch() -> None:
    site = site_with(5, f=MEDIUM_US, g=MEDIUM_US)
    site.start("f", items=99)
    site.start("g", items=99)

    site.finish(12)

    assert sorted([allocation_sizes(site, "f"), allocation_sizes(site, "g")]) == [[2, 2], [2, 2, 2]]


def test_no_call_is_prefetched_while_a_poorer_function_waits_behind_a_richer_one() -> None:
    site = site_with(3, f=MEDIUM_US)
    site.join("idle", labels={"kind": "gpu"})  # beside a free slot, the planner sets waiting queues aside in one line
    elsewhere = own(selectors=(Selector("kind", "neq", ("gpu",)),))
    site.start("f", overrides=elsewhere)
    site.start_many(3, "g", overrides=elsewhere)
    site.start(site.function("mail"), overrides=elsewhere)

    site.start("f", overrides=elsewhere)

    assert allocation_sizes(site) == [1]


def test_a_higher_priority_ends_the_quantum_of_an_async_process() -> None:
    site = site_with(1)
    site.start(site.function("fetch", calls_per_worker=10))
    site.call(priority=51)

    assert not site.is_running(site.start("fetch"))


@pytest.mark.parametrize(("runs", "expected"), [(1, False), (3, True)])
def test_a_workflow_gives_way_only_beyond_its_share(runs: int, expected: bool) -> None:
    site = site_with(4)
    site.start_many(runs, site.function("flow", is_workflow=True))
    site.start_many(5)
    run = site.running()[0]
    site.report(run, None)
    site.advance(WORKFLOW_QUANTUM_MS)
    site.start()

    assert site.leader.planner.must_yield_slot(run.uid) == expected


# ---- taking back


def test_an_urgent_call_takes_the_next_vacancy_and_the_prefetched_calls_keep_their_order() -> None:
    site = site_with(1, f=SHORT_US)
    site.start_many(12)
    running, *prefetched = (call.uid for call in site.running())

    urgent = site.call(priority=100)
    for call in recalled(site):
        site.report(call, Code.GIVEN_BACK)

    assert [call.uid for call in site.finish(11)] == [running, urgent, *prefetched]


def test_each_search_clears_one_allocation_for_each_urgent_call() -> None:
    site = site_with(3, f=MEDIUM_US)
    site.start_many(6)

    site.call("g", priority=100)
    assert len(recalled(site)) == 1

    site.advance(SEARCH_EVERY_MS)
    site.start()
    assert len(recalled(site)) == 2


def test_a_range_is_taken_back_once_it_has_made_progress() -> None:
    site = site_with(1, f=SHORT_US)
    site.start(items=10)
    site.call("g", priority=100)
    assert not recalled(site)

    site.advance(SEARCH_EVERY_MS)
    site.report(site.running()[0], items=1)

    assert recalled(site)


@pytest.mark.parametrize(
    ("function", "options", "expected"),
    [
        ("g", {}, True),
        ("f", {}, False),
        ("g", {"priority": 49}, False),
        ("g", {"priority": 100, "selectors": (Selector("zone", "eq", ("eu",)),)}, False),
        ("g", {"priority": 100, "resources": (("gpu", 1_000),)}, False),
    ],
)
def test_after_their_quantum_calls_are_taken_back_for_work_that_would_get_their_slot(
    function: str, options: Any, expected: bool
) -> None:
    site = site_with(1, f=SHORT_US)
    site.start_many(10)
    site.call(function, **options)
    assert not recalled(site)

    site.advance(PREFETCH_QUANTUM_MS)
    site.start()

    assert bool(recalled(site)) == expected


def test_calls_that_wait_for_their_limit_key_do_not_disturb_prefetching() -> None:
    site = site_with(3, f=MEDIUM_US)
    site.function("sync", limits=(limit("account", 1, key="account"),))
    site.start_many(3, "sync", limit_keys=keys(account="a"), overrides=own(priority=60))
    site.start_many(9)
    site.advance(SEARCH_EVERY_MS)

    site.report(leased(site, "sync")[0])
    site.report(leased(site, "f")[0])

    assert (recalled(site), allocation_sizes(site)) == ([], [2, 2])


def test_a_search_continues_past_allocations_that_are_stuck_in_long_calls() -> None:
    site = site_with(4, f=SHORT_US)
    site.start_many(8)
    for call in [call for call in site.running() if not call.is_prefetched][:2]:
        site.report(call, None)

    site.call("g", priority=100)

    assert len(recalled(site)) == 3


def test_a_search_does_not_compare_each_allocation_with_work_that_waits_for_other_executors() -> None:
    site = site_with(40, f=MEDIUM_US)
    site.start(items=80)

    with mock.patch.object(fit, "mismatch", wraps=fit.mismatch) as mismatch:
        site.call("g", priority=100, selectors=(Selector("zone", "eq", ("eu",)),))

    assert mismatch.call_count < 5


@pytest.mark.parametrize(("run_us", "expected"), [(1_000, False), (30_000, True)])
def test_calls_that_turn_out_slow_are_taken_back_although_nothing_is_queued(run_us: int, expected: bool) -> None:
    site = site_with(1, f=1_000)
    site.start_many(30)
    site.finish(1, every_ms=PREFETCH_QUANTUM_MS // 2, run_us=run_us)
    assert not recalled(site)

    site.finish(1, every_ms=PREFETCH_QUANTUM_MS, run_us=run_us)

    assert bool(recalled(site)) == expected


# ---- scarce limits


@pytest.mark.parametrize("flood", [0, 30])
@pytest.mark.parametrize("elsewhere", ["a", "aa", "aabb"])
def test_functions_take_turns_at_a_key_although_they_hold_slots_elsewhere(elsewhere: str, flood: int) -> None:
    site = site_with(8)
    for name in "ab":
        site.function(name, limits=(limit("account", 1, key="account"),))
    for name in elsewhere:
        site.start(name, limit_keys=keys(account=name))
    for name in "ba":
        site.start_many(9, name, limit_keys=keys(account="shared"))
    site.start_many(flood, "f")

    order = ""
    for _ in range(8):
        (call,) = [call for call in site.running() if call.holds and call.holds[0][1] == "shared"]
        order += call.request.function
        site.report(call)

    assert "ababab" in order


def test_the_round_robin_at_a_limit_takes_no_slot_from_a_function_that_holds_fewer() -> None:
    site = site_with(5)
    for name in ("rich", "poor"):
        site.start_many(9, site.function(name, limits=(limit("api", 4),)))
    site.start_many(9, "f")

    site.report(leased(site, "rich")[0])

    assert len(leased(site, "rich")) == 3
