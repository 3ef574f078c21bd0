"""Where queued calls run, in which order, and what waiting costs."""

from collections import Counter
from random import Random
from typing import Any

import pytest
from msgspec.structs import replace

from tests.unit.sched import invariants
from tests.unit.sched.planning import Site, cpu, keys, limit
from tests.unit.sched.support import Cluster, own
from tiflow.sched.actions import cancel_and_pause, executors, grants, limits
from tiflow.sched.actions.limits import encode_keys
from tiflow.sched.actions.templates import put_template
from tiflow.sched.leader import SchedulerLeader
from tiflow.sched.plan import placing, planner, wait_channels, warmth
from tiflow.sched.plan.obstacles import Reason
from tiflow.sched.state.calls import Code, Phase
from tiflow.sched.state.cluster import Faults, Template
from tiflow.sched.state.options import CallOptions, FollowUp, Overrides
from tiflow.spec.model import Blob, Selector

EU = Selector("zone", "eq", ("eu",))


@pytest.fixture
def site() -> Site:
    site = Site()
    site.function()
    return site


def functions_of(calls: list[Any]) -> str:
    return "".join(call.request.function for call in calls)


# ---- which queue is next


def test_a_higher_priority_goes_first_and_equal_calls_go_in_order(site: Site) -> None:
    low, first, high, second = (site.call(priority=priority) for priority in (10, 50, 90, 50))
    site.join()

    assert [call.uid for call in site.drain_work()] == [high, first, second, low]


@pytest.mark.parametrize("slots", [1, 4])
def test_projects_share_the_slots_by_their_weights(site: Site, slots: int) -> None:
    site.project("research", weight=3)
    site.function("r", project="research")
    site.start("f", items=100)
    site.start("r", items=100, project="research")
    site.join(slots=slots)

    assert Counter(functions_of(site.finish(24))) == {"r": 18, "f": 6}


def test_a_project_at_its_quota_leaves_the_slots_to_others_until_the_quota_is_raised(site: Site) -> None:
    site.project("default", slots_max=1)
    site.join(slots=3)
    site.start()
    second = site.start()
    assert site.reasons(second) == {Reason.PROJECT_SLOTS}

    site.project("default", slots_max=2)

    assert site.is_running(second)


def test_functions_take_turns_and_so_do_the_maps_of_a_function(site: Site) -> None:
    first, second = site.start(items=50), site.start(items=50)
    site.start_many(5, site.function("g"))
    site.join()

    finished = site.finish(8)

    assert [call.owner for call in finished] == [first, 0, second, 0] * 2


def test_a_function_with_several_maps_takes_turns_for_room_with_a_function_that_has_one(site: Site) -> None:
    for name in "ffg":
        site.start(site.function(name), items=10, overrides=own(resources=cpu(4)))
    site.machine_with()

    assert functions_of(site.finish(6)) == "fgfgfg"


def test_calls_of_one_function_take_turns_although_they_wait_for_different_amounts(site: Site) -> None:
    site.start_many(6, overrides=own(resources=cpu(3)))
    site.start_many(6, overrides=own(resources=cpu(4)))
    site.machine_with()

    assert [call.lease.seat.resources for call in site.finish(6)] == [cpu(3), cpu(4)] * 3


@pytest.mark.parametrize("shared", [limit("total", 1), limit("total", per_second=1)])
def test_keys_take_turns_under_a_shared_limit(site: Site, shared: Any) -> None:
    site.function("sync", limits=(shared, limit("account", 2, key="account")))
    site.join(slots=4)
    site.start_many(40, "sync", limit_keys=keys(account="busy"))
    quiet = site.start("sync", limit_keys=keys(account="quiet"))

    assert quiet in [call.uid for call in site.finish(3, every_ms=1_001)]


@pytest.mark.parametrize("shared", [limit("total", 1), limit("total", per_second=1)])
def test_the_keys_of_one_map_take_turns_within_a_bounded_number_of_rows(
    site: Site, shared: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(grants, "SORTED_ITEMS_MAX", 20)
    site.function("sync", limits=(shared, limit("account", 2, key="account")))
    site.join(slots=4)
    accounts = ["busy"] * 12 + ["quiet"] * 2 + ["busy"] * 100
    uid = site.start("sync", items=len(accounts), limit_keys=encode_keys({"account": accounts}))

    assert {12, 13} <= {call.position for call in site.finish(5, every_ms=1_001)}
    assert site.state.index.owned_calls[uid] <= 25


def test_a_rate_counts_from_the_reported_start_and_wakes_the_leader_when_it_allows_more(site: Site) -> None:
    site.function("ping", limits=(limit("api", per_second=2),))
    site.join(slots=9)
    site.start_many(5, "ping")
    site.advance(5_000)
    assert len(site.running()) == 2

    for call in site.running():
        site.report(call, None)
    site.advance(1_000)
    assert len(site.running()) == 2
    site.advance(1)
    assert len(site.running()) == 4


def test_resuming_a_limit_wakes_all_its_keys(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(wait_channels, "WAKES_MAX", 2)
    site.function("sync", limits=(limit("account", 1, key="account"),))
    site.join(slots=30)
    site.start_all([site.starting("sync", limit_keys=keys(account=number % 7)) for number in range(21)])

    site.run(limits.set_limit, "default", "default:account", concurrency=2)
    assert len(site.running()) == 14
    site.run(limits.set_limit, "default", "default:account", concurrency=3, is_paused=True)
    assert len(site.running()) == 14
    site.run(limits.set_limit, "default", "default:account", is_paused=False)
    assert len(site.running()) == 21


def test_a_new_leader_finds_all_queues_and_begins_with_the_highest_priority(site: Site, monkeypatch: Any) -> None:
    monkeypatch.setattr(planner, "FOUND_QUEUES_MAX", 2)
    site.join()
    site.connected.clear()
    uids = [site.call(priority=priority) for priority in (1, 2, 3, 9, 4, 5, 6)]

    site.connected.add("e0")
    site.elect()

    assert [call.priority for call in site.drain_work()] == [9, 6, 5, 4, 3, 2, 1]
    assert {site[uid].phase for uid in uids} == {Phase.SUCCEEDED}


def test_a_bug_pauses_only_its_class(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    site.join(slots=2)
    with monkeypatch.context() as patch:
        patch.setattr(placing, "_place_calls", None)
        with pytest.raises(TypeError):
            site.start()
    site.start_many(1, site.function("g"))
    site.start()
    site.advance(planner.BUG_PAUSE_MS)

    assert functions_of(site.running()) == "gf"


# ---- where calls run


def test_calls_that_come_one_at_a_time_find_the_same_warm_executor(site: Site) -> None:
    site.join("e0")
    site.join("e1")

    used = set()
    for _ in range(4):
        site.start()
        (call,) = site.drain_work()
        used.add(call.lease.seat.executor)

    assert len(used) == 1


@pytest.mark.parametrize(
    ("has_worker", "is_freed", "expected"), [(True, True, "e1"), (True, False, "e0"), (False, False, "e0")]
)
def test_a_function_that_runs_one_call_at_a_time_waits_a_moment_for_its_warm_executor(
    site: Site, has_worker: bool, is_freed: bool, expected: str
) -> None:
    site.conditions = replace(site.conditions, has_worker=lambda call: has_worker)
    site.elect()
    site.function("model", limits=(limit("model", 1),))
    site.join("e1")
    site.report(site.start("model"))
    other = site.start()
    site.join("e0")

    call = site.start("model")
    assert site.is_running(call) != has_worker
    if is_freed:
        site.report(other)
    else:
        site.advance(warmth.WAIT_MS)

    assert site.executor_of(call) == expected


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, {"a": 2, "b": 2, "c": 2}),
        ({"strategy": "binpack"}, {"a": 4, "b": 2}),
        ({"spread_over": "zone"}, {"a": 2, "b": 1, "c": 3}),
        ({"selectors": (EU,)}, {"a": 3, "b": 3}),
        ({"max_per_executor": 1}, {"a": 1, "b": 1, "c": 1}),
        ({"resources": (("license", 2),)}, {"c": 2}),
        ({"resources": (("gpu", 400),)}, {"b": 4}),
        ({"resources": (("gpu", 600),)}, {"b": 2}),
        ({"resources": (("gpu", 2_000),)}, {"b": 1}),
        ({"gang": True}, {"a": 2, "b": 2, "c": 2}),
        ({"gang": True, "max_per_executor": 1}, {}),
    ],
)
def test_options_decide_where_the_items_of_a_map_run(site: Site, options: Any, expected: dict[str, int]) -> None:
    site.join("a", 4, labels={"zone": "eu"})
    site.join("b", 4, labels={"zone": "eu"}, capacity={"gpu": 2_000})
    site.join("c", 4, labels={"zone": "us"}, capacity={"license": 5})

    site.start(items=6, overrides=own(**options))

    assert site.spread() == expected


def test_a_call_says_why_each_executor_cannot_run_it_and_starts_when_one_can(site: Site) -> None:
    site.machine_with("elsewhere")
    site.machine_with("small", cores=1, labels={"zone": "eu"})
    for name in ("offline", "drained"):
        site.machine_with(name, labels={"zone": "eu"})
    site.connected.remove("offline")
    site.run(executors.drain, "drained")
    uid = site.call(selectors=(EU,), resources=cpu(4))
    other = site.call(selectors=(EU,), resources=cpu(4))
    assert site.reasons(uid) == {Reason.SELECTOR, Reason.CAPACITY, Reason.OFFLINE, Reason.DRAINED}

    site.run(executors.undrain, "drained")
    site.connected.add("offline")
    site.leader.planner.wake_all()
    site.settle()

    assert (site.executor_of(uid), site.executor_of(other)) == ("drained", "offline")


def test_a_call_prefers_the_executor_that_has_its_data(site: Site) -> None:
    site.conditions = replace(site.conditions, local_bytes=lambda call: {"near": 50 << 20})
    site.leader = SchedulerLeader(site.state, site.conditions)
    site.join("far", 4)
    site.join("near", 1)

    site.start_many(2, blobs=(Blob("0" * 64, 50 << 20),))

    assert [call.lease.seat.executor for call in site.running()] == ["near", "far"]


def test_a_lost_call_waits_a_while_for_another_executor(site: Site) -> None:
    site.join("flaky")
    uid = site.start()
    site.join("busy")
    site.start()
    site.join("flaky")  # it has restarted
    assert site.reasons(uid) == {Reason.SHUNNED, Reason.SLOTS}

    site.advance(10_000)

    assert site.executor_of(uid) == "flaky"


def test_an_excluded_executor_is_the_last_resort(site: Site) -> None:
    site.join("faulty", 4)
    site.join("healthy", 1)
    site.run(lambda state: state.faults.put(Faults("faulty", excluded_until_ms=60_000)))
    site.start_many(2)
    assert site.spread() == {"healthy": 1}

    site.lose("healthy")

    assert site.spread() == {"faulty": 2}


# ---- short and async calls


def measure(site: Site, function: str = "f") -> None:
    """Let the cluster learn that the calls of a function are short."""
    site.report(site.start(function), run_us=1_000)


def test_short_calls_are_prefetched_only_once_they_are_known_to_be_short(site: Site) -> None:
    site.join(slots=2)
    site.start_many(10)
    assert len(site.running()) == 2

    site.finish(1, run_us=1_000)

    assert len(site.running()) == 9


@pytest.mark.parametrize(("run_us", "calls", "batches"), [(100, 10, [10]), (200, 60, [15] * 4), (500, 10, [4, 4, 2])])
def test_short_calls_take_further_allocations_only_for_batches_that_are_worth_it(
    site: Site, run_us: int, calls: int, batches: list[int]
) -> None:
    site.join("a", 2)
    site.join("b", 2)
    site.report(site.start(), run_us=run_us)

    site.start_many(calls)

    assert list(Counter(call.lease.seat.id for call in site.running()).values()) == batches


@pytest.mark.parametrize("lower_classes", [0, 70])
@pytest.mark.parametrize("priority", [50, 60])
def test_a_stream_of_short_calls_gives_up_its_slot(site: Site, priority: int, lower_classes: int) -> None:
    site.join()
    measure(site)
    site.start_many(2)
    site.start_all([site.starting(overrides=own(priority=1, secrets=(str(n),))) for n in range(lower_classes)])
    site.start()
    assert len(site.running()) == 3
    other = site.call(site.function("g"), priority=priority)

    for _ in range(3):
        site.start()
        site.finish(1, run_us=1_000)

    assert site.is_running(other)


def test_items_that_were_given_back_behind_a_slow_item_go_to_idle_slots(site: Site) -> None:
    site.join(slots=4)
    measure(site)
    site.start(items=12)
    slow, *quick = site.running()
    site.report(slow, None, items=0b001)
    for call in quick:
        site.report(call, run_us=1_000)

    site.report(slow.uid, Code.GIVEN_BACK, items=0b110)

    assert len({call.lease.seat.id for call in site.running()}) == 3


def test_no_call_is_sent_behind_a_call_that_lasts(site: Site) -> None:
    site.join()
    measure(site)
    site.report(site.start(), None)

    assert not site.is_running(site.start())


def test_async_follow_ups_do_not_share_a_process(site: Site) -> None:
    site.function("alarm", calls_per_worker=3)
    site.join(slots=2)
    for _ in range(2):
        site.report(site.call(on_success=FollowUp("alarm")))

    assert len({call.lease.seat.id for call in site.running()}) == 2


def test_async_calls_fill_one_process_before_they_take_another_slot(site: Site) -> None:
    site.function("fetch", calls_per_worker=3)
    site.join(slots=2)
    for _ in range(7):
        site.start("fetch")

    allocations = [call.lease.seat.id for call in site.running()]

    assert allocations == [allocations[0]] * 3 + [allocations[-1]] * 3


@pytest.mark.parametrize(
    ("other", "is_refilled"),
    [({"priority": 50}, False), ({"priority": 49}, True), ({"selectors": (EU,)}, True)],
)
def test_an_async_process_yields_only_for_work_that_wants_its_slot(site: Site, other: Any, is_refilled: bool) -> None:
    site.function("fetch", calls_per_worker=10)
    site.join()
    site.start("fetch")
    site.call(**other)
    site.advance(4_999)
    assert site.is_running(site.start("fetch"))

    site.advance(1)

    assert site.is_running(site.start("fetch")) == is_refilled


# ---- what waiting costs

ACCOUNT, REGION = limit("account", 1, key="account"), limit("region", 2, key="region")
BACKLOGS = {
    "many keys behind a shared limit": lambda n: {
        "overrides": own(limits=(limit("total", 2), ACCOUNT)),
        "limit_keys": keys(account=n),
    },
    "many keys behind one busy key": lambda n: {
        "overrides": own(limits=(ACCOUNT, REGION)),
        "limit_keys": keys(account=n, region="eu"),
    },
    "two keyed limits": lambda n: {
        "overrides": own(limits=(ACCOUNT, REGION)),
        "limit_keys": keys(account=n % 2, region=n),
    },
    "own variables behind one busy key": lambda n: {
        "overrides": replace(own(limits=(ACCOUNT,)), payload=b"%d" % n),
        "limit_keys": keys(account="busy"),
    },
    "own amounts of memory": lambda n: {"overrides": own(resources=(("memory", (1 << 30) + n),))},
    "own variables of async calls": lambda n: {
        "overrides": replace(own(calls_per_worker=5, resources=(("memory", 1 << 30),)), payload=b"%d" % n)
    },
    "own selectors that nothing matches": lambda n: {
        "overrides": own(selectors=(Selector("host", "eq", (str(n),)),)) if n > 9 else Overrides()
    },
}


@pytest.mark.parametrize("backlog", BACKLOGS)
def test_blocked_queues_are_not_visited(site: Site, backlog: str) -> None:
    site.join(slots=20, capacity={"memory": 5 << 29})
    site.start_all([site.starting(**BACKLOGS[backlog](number)) for number in range(40)])
    before = site.leader.planner.visits

    site.advance(60_000)
    assert site.leader.planner.visits == before
    site.finish(5)
    assert site.leader.planner.visits - before <= 5 * 3


def test_one_plan_matches_only_a_few_regular_expressions(site: Site) -> None:
    site.join(labels={"host": "a"})
    options = [own(selectors=(Selector("host", "regex", (f"b{number}.*",)),)) for number in range(40)]
    before = site.leader.planner.visits

    site.commit(*(site.starting(overrides=one) for one in options), site.starting(id="plain"))
    assert site.leader.planner.visits - before <= 5

    site.settle()
    assert [call.request.id for call in site.running()] == ["plain"]


@pytest.mark.parametrize("options", [{"limits": (limit("total", 1),)}, {"resources": cpu(4)}])
def test_functions_that_wait_for_the_same_thing_are_not_visited_either(site: Site, options: Any) -> None:
    site.machine_with()
    for number in range(20):
        site.start(site.function(f"g{number}", **options))
    before = site.leader.planner.visits

    assert functions_of(site.finish(3)) == "g0g1g2"
    assert site.leader.planner.visits - before <= 3 * 2


def test_a_new_executor_wakes_no_queue_that_waits_for_a_limit(site: Site) -> None:
    site.function("sync", limits=(ACCOUNT,))
    site.join(slots=30)
    site.start_all([site.starting("sync", limit_keys=keys(account=number // 2)) for number in range(40)])
    before = site.leader.planner.visits

    site.join("e1")

    assert site.leader.planner.visits == before


# ---- everything together

OPTIONS = [
    {"priority": 20},
    {"priority": 80},
    {"preemptible": True},
    {"preemptible": True, "priority": 20},
    {"timeout_ms": 1_000},
    {"timeout_ms": 60_000},
    {"resources": cpu(1)},
    {"resources": cpu(2)},
    {"resources": cpu(4)},
    {"resources": (("gpu", 400),)},
    {"resources": (("gpu", 1_000),)},
    {"selectors": (EU,)},
    {"max_per_executor": 1},
    {"calls_per_worker": 3},
    {"limits": (ACCOUNT,)},
    {"limits": (limit("api", per_second=1), ACCOUNT)},
]


def change_at_random(site: Site, random: Random) -> None:
    running = site.running()
    event = random.choices(["start", "gang", "end", "wait", "cancel", "restart", "elect"], [8, 1, 10, 3, 1, 0.3, 0.2])
    options = random.choice(OPTIONS) | random.choice(OPTIONS)
    project = random.choice(["default", "team"])
    if project == "team" or event == ["gang"]:
        options.pop("limits", None)
    fields = {"project": project, "limit_keys": keys(account=random.randrange(3))}
    function = "t" if project == "team" else random.choice("fg")
    match event[0]:
        case "start":
            site.start(function, items=random.choice([None, None, 3]), overrides=own(**options), **fields)
        case "gang":
            site.start(function, items=random.choice([2, 4]), overrides=own(gang=True, **options), **fields)
        case "end" if running:
            call = random.choice(running)
            site.report(call, Code.STOPPED if call.lease.stop else Code.SUCCEEDED, run_us=random.choice([0, 900]))
        case "wait":
            site.advance(random.choice([1, 1_000, 6_000]))
        case "cancel" if site.state.index.jobs:
            site.run(cancel_and_pause.cancel, random.choice(list(site.state.index.jobs)))
        case "restart":
            site.machine_with("b", slots=2)
        case "elect":
            site.elect()


@pytest.mark.parametrize("seed", range(2))
def test_no_backlog_starves_another_backlog_of_its_priority(site: Site, seed: int) -> None:
    site.function("g")
    site.function("h")
    site.join("a", 5, labels={"zone": "eu"}, capacity={"cpu": 4_000, "gpu": 2_000})
    site.machine_with("b", slots=2)
    random = Random(seed)
    choices = [options for options in OPTIONS if not options.keys() & {"priority", "limits"}]
    unserved = set()
    for _ in range(6):
        options, items = random.choice(choices) | random.choice(choices), 10_000
        if random.random() < 0.2:
            options, items = {"gang": True}, 6
        unserved.add(site.start(random.choice("fgh"), items=items, overrides=own(**options)))

    for _ in range(150):
        unserved = {uid for uid in unserved if not site[uid].started_at_ms}
        if not unserved:
            return
        site.advance(1_000)
        for call in random.sample(site.running(), min(1, len(site.running()))):
            site.report(call, Code.STOPPED if call.lease.stop else Code.SUCCEEDED)
    raise AssertionError([site[uid].request.overrides.values for uid in unserved])


def check_nothing_waits_beside_room(site: Site) -> None:
    for load in site.state.index.loads.values():
        assert load.free_slots >= 0
        assert load.resources["cpu"] <= 4_000
    for queues in site.state.index.sched_classes.values():
        for queue in queues.values():
            why = site.why(queue.head)
            assert why.obstacle is not None or why.room < why.slots, site[queue.head]


@pytest.mark.parametrize("seed", [3, 234])
def test_no_call_waits_beside_room_and_the_planner_forgets_calls_that_have_ended(site: Site, seed: int) -> None:
    site.project("team", slots_max=4, weight=2)
    site.function("g")
    site.function("t", project="team")
    site.join("a", 5, labels={"zone": "eu"}, capacity={"cpu": 4_000, "gpu": 2_000})
    site.machine_with("b", slots=2)
    random = Random(seed)
    for _ in range(100):
        change_at_random(site, random)
        check_nothing_waits_beside_room(site)
    invariants.check(site.state)

    for job_id in list(site.state.index.jobs):
        site.run(cancel_and_pause.cancel, job_id)
    site.drain_work()
    site.advance(2_000)
    entries = site.planner_entries()
    site.elect()
    assert entries <= site.planner_entries() + len(site.state.projects) + 1  # each project may have a debt


@pytest.mark.parametrize("is_deployed", [False, True])
def test_different_functions_share_no_process_although_their_stored_keys_are_equal(is_deployed: bool) -> None:
    cluster = Cluster()
    cluster.join(slots=2)
    functions = [
        Template(name, options=CallOptions(calls_per_worker=5), process_key="same") for name in ("app/f", "app/g")
    ]
    if is_deployed:
        cluster.deploy("v1", *functions)
    else:
        for function in functions:
            cluster.run(put_template, function)
    uids = [cluster.start(name) for name in ("app/f", "app/g", "app/f")]

    first, other, second = (cluster[uid].lease.seat.id for uid in uids)
    assert first == second != other
