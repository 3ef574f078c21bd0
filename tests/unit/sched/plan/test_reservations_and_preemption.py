"""Reservations, backfilling and preemption, as docs/concepts/placement.md describes them."""

from typing import Any

import pytest

from tests.unit.sched.planning import Site, cpu, limit
from tests.unit.sched.support import own
from tiflow.sched.actions import attempts, cancel_and_pause, limits
from tiflow.sched.plan import reservations
from tiflow.sched.plan.obstacles import Reason
from tiflow.sched.plan.reservations import PATIENCE_MS
from tiflow.sched.state.calls import Code, Phase


@pytest.fixture
def site() -> Site:
    site = Site()
    site.function("f")
    site.function("small", resources=cpu(1))
    site.function("large", resources=cpu(4))
    site.function("spare", resources=cpu(1), priority=10, preemptible=True)
    return site


def ends_until_start(site: Site, uid: int, forever: tuple[int, ...] = (), **fields: Any) -> int:
    """End the oldest call each second, and replace it, until a call runs. Return how many calls had to end."""
    for ends in range(60):
        if site.is_running(uid):
            return ends
        site.advance(1_000)
        call = next(call for call in site.running() if call.uid not in forever)
        site.start(call.request.function, overrides=call.request.overrides)
        site.report(call, Code.STOPPED if call.lease.stop else Code.SUCCEEDED, **fields)
    raise AssertionError("the call starves")


def stop_preempted(site: Site) -> None:
    for uid in site.preempted():
        site.report(uid, Code.STOPPED)


# ---- reservations


@pytest.mark.parametrize(
    ("stream", "run_us"),
    [({}, 0), ({}, 500), ({"calls_per_worker": 2}, 0), ({"preemptible": True}, 0), ({"timeout_ms": 5_000}, 0)],
    ids=["plain", "short", "async", "preemptible", "timeout"],
)
@pytest.mark.parametrize(
    ("items", "options"),
    [
        (None, {"resources": cpu(4)}),
        (None, {"resources": cpu(4), "priority": 60}),
        (6, {"resources": cpu(1), "gang": True}),
    ],
    ids=["large", "urgent", "gang"],
)
def test_small_calls_never_starve_a_larger_call(
    site: Site, stream: Any, run_us: int, items: Any, options: Any
) -> None:
    site.machine_with("a", slots=5)
    site.machine_with("b", slots=4)
    site.start_many(9, "small", overrides=own(**stream))

    ends_until_start(site, site.start(items=items, overrides=own(**options)), run_us=run_us)


def test_fractions_of_a_gpu_never_starve_a_call_that_needs_the_device(site: Site) -> None:
    site.join(slots=8, capacity={"gpu": 2_000})
    site.start_many(5, overrides=own(resources=(("gpu", 500),)))

    ends_until_start(site, site.call(resources=(("gpu", 1_000),)))


def test_a_fraction_keeps_off_the_reserved_gpu(site: Site) -> None:
    site.join(slots=8, capacity={"gpu": 2_000})
    site.call(resources=(("gpu", 600),), timeout_ms=1_000)
    site.call(resources=(("gpu", 500),), timeout_ms=90_000)
    site.call(resources=(("gpu", 1_000),), priority=60)

    assert site[site.call(resources=(("gpu", 300),))].lease.seat.devices == (1,)


def test_calls_of_its_project_never_starve_a_gang_that_needs_the_whole_quota(site: Site) -> None:
    site.project("default", slots_max=3)
    site.join(slots=20)
    site.start_many(4)

    ends_until_start(site, site.start(items=3, overrides=own(gang=True)))


@pytest.mark.parametrize("shared", [limit("api", 1), limit("api", per_second=1)])
def test_a_reservation_holds_back_a_place_in_the_limit_of_its_call(site: Site, shared: Any) -> None:
    site.machine_with()
    site.start("small")
    large = site.call("large", limits=(shared,))
    site.advance(PATIENCE_MS)
    assert site.reasons(site.call(limits=(shared,))) == {Reason.LIMIT_RESERVED}

    site.finish(1)

    assert site.is_running(large)


@pytest.mark.parametrize("other_need", [{"limits": (limit("b", 1),)}, {"resources": cpu(4)}], ids=["limit", "room"])
def test_calls_that_each_need_one_thing_never_starve_a_call_that_needs_both(site: Site, other_need: Any) -> None:
    site.machine_with()
    limits = (limit("a", 1),)
    site.start(site.function("first"), items=1_000, overrides=own(limits=limits))
    site.start(site.function("second"), items=1_000, overrides=own(**other_need))
    both = site.call(**other_need | {"limits": limits + other_need.get("limits", ())})

    for _ in range(10):
        site.finish(1, every_ms=1_000)

    assert site[both].started_at_ms


def test_a_limit_reservation_ends_if_its_call_cannot_start_and_is_not_renewed_while_a_limit_stays_taken(
    site: Site,
) -> None:
    site.machine_with()
    a, b = limit("a", 1), limit("b", 1)
    first = site.call(limits=(a,))
    site.call(limits=(a, b))
    site.call(limits=(b,))  # it never ends
    site.advance(PATIENCE_MS)
    site.report(first)
    other = site.call(limits=(a,))
    assert site.reasons(other) == {Reason.LIMIT_RESERVED}

    site.advance(PATIENCE_MS)

    for _ in range(3):
        site.report(other)
        site.advance(PATIENCE_MS)
        site.leader.planner.wake_all()
        other = site.call(limits=(a,))
    assert site.is_running(other)


def test_a_limit_reservation_holds_nothing_back_while_the_room_of_its_call_stays_taken(site: Site) -> None:
    site.machine_with()
    limits = (limit("a", 1),)
    site.start("large")  # it never ends
    other = site.call(limits=limits)
    site.call("large", limits=limits)

    for _ in range(3):
        site.advance(PATIENCE_MS)
        site.report(other)
        other = site.call(limits=limits)
        assert site.is_running(other)


def test_a_call_with_a_new_reservation_does_not_wait_in_line_with_a_call_that_it_holds_back(site: Site) -> None:
    site.machine_with(slots=3)
    site.project("default", slots_max=2)
    site.project("team")
    site.start("f")  # so the function "large" holds fewer slots, and is tried first
    small = site.start("small")
    reserving = site.call("f", resources=cpu(4))
    site.start("large")
    site.start(site.function("t", project="team"), project="team")

    site.project("default")  # this opens the line of both large calls while no slot is free
    site.advance(PATIENCE_MS)
    site.report(small)

    assert site.is_running(reserving)


def test_large_calls_do_not_starve_small_calls_either(site: Site) -> None:
    site.machine_with(cores=5)
    site.start("small")  # it never ends, so the large calls always have a reservation
    first, second, _ = (site.start("large") for _ in range(3))
    small = site.start("small")

    for uid in (first, second):
        site.advance(PATIENCE_MS)
        site.report(uid)

    assert site.is_running(small)


def test_a_class_does_not_stay_first_by_reserving_again_and_again(site: Site) -> None:
    site.join(slots=2, capacity={"cpu": 8_000})
    forever = site.start("small")
    site.start_many(20, "large")
    site.start_many(20, "f")

    functions = []
    for _ in range(10):
        site.advance(100)
        (call,) = (call for call in site.running() if call.uid != forever)
        functions.append(call.request.function)
        site.report(call)

    assert functions.count("f") >= 4


def test_reservations_do_not_override_the_weights_of_projects(site: Site) -> None:
    site.project("research", weight=4)
    site.function("r", project="research", resources=cpu(1))
    site.start("large", items=100)
    site.start("r", items=100, project="research")
    site.machine_with(cores=16, slots=20)

    finished = site.finish(40, every_ms=3_000)

    assert 6 <= sum(call.request.function == "large" for call in finished) <= 10


def test_a_reservation_leaves_an_executor_whose_call_never_ends(site: Site) -> None:
    site.machine_with("a")
    site.start_many(4, "small")
    site.advance(10_000)
    site.machine_with("b")
    service = site.start("small")
    large = site.start("large")
    assert list(site.why(large).reservation.allocations) == ["b"]

    ends_until_start(site, large, forever=(service,))

    assert site.executor_of(large) == "a"


def test_an_urgent_call_gets_a_reservation_although_all_are_taken(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reservations, "RESERVATIONS_MAX", 1)
    site.machine_with("a")
    site.machine_with("b")
    site.start_many(2, "small")

    uids = [site.call("large", priority=priority) for priority in (50, 60, 40)]

    assert [site.why(uid).reservation is not None for uid in uids] == [False, True, False]


def test_two_gangs_do_not_each_hold_a_part_of_the_cluster(site: Site) -> None:
    site.join("a", 2)
    site.join("b", 2)
    site.start_many(5)
    first, second = (site.start(items=3, overrides=own(gang=True)) for _ in range(2))

    ends_until_start(site, first)
    ends_until_start(site, second)


def reserve_for_large(site: Site, **running: Any) -> int:
    """Let a large call wait for one small call, until its reservation binds its own priority."""
    site.machine_with()
    site.call("small", **running)
    large = site.start("large")
    site.advance(PATIENCE_MS)
    return large


@pytest.mark.parametrize(
    ("running", "options", "starts"),
    [
        ({}, {}, False),
        ({}, {"priority": 49}, False),
        ({}, {"priority": 51}, True),
        ({}, {"resources": cpu(0)}, True),  # it needs only a slot, and most slots are not reserved
        ({}, {"preemptible": True}, True),
        ({}, {"timeout_ms": 1}, False),
        ({"timeout_ms": 60_000}, {"timeout_ms": 58_000}, True),
        ({"timeout_ms": 60_000}, {"timeout_ms": 58_001}, False),
    ],
)
def test_who_may_use_reserved_room(site: Site, running: Any, options: Any, starts: bool) -> None:
    large = reserve_for_large(site, **running)

    uid = site.call("small", **options)

    assert site.is_running(uid) == starts
    if not starts:
        assert [(one.reason, one.subject) for one in site.why(uid).executors] == [(Reason.RESERVED, large)]


def test_a_new_reservation_binds_only_lower_priorities(site: Site) -> None:
    site.machine_with()
    site.start("small")
    site.start("large")

    assert not site.is_running(site.call("small", priority=49))
    assert site.is_running(site.start("small"))


def test_room_is_reserved_although_no_slot_is_free(site: Site) -> None:
    site.machine_with(slots=4)
    site.start_many(8, "small")

    assert site.why(site.start("large")).reservation is not None


def test_no_room_is_reserved_because_of_calls_that_need_no_resources(site: Site) -> None:
    site.machine_with()
    site.start("large")
    site.start("f")

    assert site.why(site.start("large")).reservation is None


def test_room_is_reserved_where_timeouts_promise_the_shortest_wait(site: Site) -> None:
    for name, timeout_ms in (("a", 90_000), ("b", 10_000), ("c", 50_000)):
        site.machine_with(name)
        site.call("small", timeout_ms=timeout_ms, grace_ms=0)

    reservation = site.why(site.start("large")).reservation

    assert (list(reservation.allocations), reservation.free_by_ms) == (["b"], site.clock.wall_ms + 10_000)


def test_a_borrower_is_preempted_only_when_the_reserving_call_can_start(site: Site) -> None:
    large = reserve_for_large(site)
    borrower = site.call("small", preemptible=True)
    assert not site.preempted()

    site.finish(1)
    assert site.preempted() == [borrower]
    stop_preempted(site)

    assert site.is_running(large)


def test_reserved_room_is_released_when_its_call_cannot_use_it(site: Site) -> None:
    site.machine_with()
    site.start("small")
    canceled = site.start("large")
    site.call("large", limits=(limit("api", 1),))
    site.advance(PATIENCE_MS)
    small = site.start("small")

    site.run(cancel_and_pause.cancel, site.id_of(canceled))
    assert site.reasons(small) == {Reason.RESERVED}
    site.run(limits.set_limit, "default", "default:api", is_paused=True)

    assert site.is_running(small)


def test_a_reservation_does_not_keep_out_the_call_that_its_occupant_waits_for(site: Site) -> None:
    site.join(slots=4, capacity={"gpu": 2_000})
    parent = site.call(resources=(("gpu", 1_000),))
    site.call(resources=(("gpu", 2_000),), priority=60)
    child = site.call(resources=(("gpu", 1_000),))
    assert not site.is_running(child)

    site.run(attempts.set_blocked, parent, site[parent].lease.fence, 1)

    assert site.is_running(child)


# ---- preemption


@pytest.mark.parametrize(
    ("running", "cores", "victims"),
    [
        ([(10, 1), (10, 1), (10, 1), (10, 1)], 1, [3]),  # the youngest
        ([(10, 1), (5, 1), (20, 1), (10, 1)], 2, [1, 3]),  # the lowest priorities
        ([(10, 2), (10, 1), (10, 1)], 2, [0]),  # as few as possible
        ([(5, 1), (10, 3)], 3, [1]),  # the lowest priority is spared if stopping it gains nothing
        ([(10, 1), (50, 3)], 2, []),  # an equal priority is safe, and then stopping the other call is useless
    ],
)
def test_the_fewest_and_least_urgent_calls_are_preempted(site: Site, running: Any, cores: int, victims: Any) -> None:
    site.machine_with(slots=4)
    uids = [site.call("spare", priority=priority, resources=cpu(amount)) for priority, amount in running]

    urgent = site.call(resources=cpu(cores))

    assert site.preempted() == [uids[number] for number in victims]
    stop_preempted(site)
    assert site.is_running(urgent) == bool(victims)
    assert not site.preempted()


def test_a_preempted_call_runs_again_without_using_a_retry(site: Site) -> None:
    site.join()
    victim = site.start("spare")
    site.start()
    stop_preempted(site)

    site.drain_work()

    assert (site[victim].phase, site[victim].failures) == (Phase.SUCCEEDED, 0)
    assert [attempt.code for attempt in site[victim].attempts] == [Code.PREEMPTED, Code.SUCCEEDED]


@pytest.mark.parametrize("gang", [False, True])
def test_a_map_preempts_for_all_its_items_at_once_and_a_new_leader_preempts_no_more(site: Site, gang: bool) -> None:
    site.join("a", 2)
    site.join("b", 2)
    site.start_many(6, "spare")
    uid = site.start(items=3, overrides=own(gang=gang))
    victims = site.preempted()
    assert len(victims) == 3

    site.report(victims[0], Code.STOPPED)
    site.elect()
    assert site.preempted() == victims[1:]
    stop_preempted(site)

    assert site.state.index.owned_running[uid] == 3


def test_a_preempted_async_process_receives_no_new_calls(site: Site) -> None:
    site.join()
    site.call("spare", calls_per_worker=5)
    site.start()

    assert not site.is_running(site.call("spare", calls_per_worker=5))


def test_a_high_priority_alone_interrupts_nothing(site: Site) -> None:
    site.join()
    site.call(priority=0)
    site.call(priority=100)

    assert not site.preempted()


def test_nothing_is_preempted_for_a_fraction_of_a_gpu(site: Site) -> None:
    site.join(slots=4, capacity={"gpu": 2_000})
    site.start_many(2, "spare", overrides=own(resources=(("gpu", 600),)))

    urgent = site.call(resources=(("gpu", 700),), priority=100)

    assert not site.preempted()
    assert [(one.reason, one.subject) for one in site.why(urgent).executors] == [(Reason.RESOURCE, "gpu")]


def test_nothing_is_preempted_for_a_limit(site: Site) -> None:
    site.join()
    site.call("spare", limits=(limit("api", 1),))

    urgent = site.call(limits=(limit("api", 1),), priority=100)

    assert not site.preempted()
    assert site.reasons(urgent) == {Reason.CONCURRENCY}
