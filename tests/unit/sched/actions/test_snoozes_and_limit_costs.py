"""Snoozes, costs and the settings of single keys. The simulation checks that no rate or pause is ever broken."""

from collections import Counter
from random import Random

import pytest

from tests.unit.sched.planning import Site, keys, limit
from tests.unit.sched.support import own
from tiflow.errors import FailedPrecondition, InvalidArgument, ResourceExhausted
from tiflow.sched.actions import limits
from tiflow.sched.actions.attempts import ATTEMPTS_KEPT
from tiflow.sched.plan.obstacles import Reason
from tiflow.sched.state.calls import Code, Phase
from tiflow.sched.state.cluster import Template
from tiflow.sched.state.options import CallOptions
from tiflow.spec.limits import LimitSpec, Rate

MODEL = LimitSpec("default:model", rate=Rate(100, 1_000), cost="tokens")
CUSTOMERS = limit("customers", 2, key="customer")


@pytest.fixture
def site() -> Site:
    site = Site(set_keys_max=2)
    site.join(slots=50)
    return site


def change(site: Site, spec: LimitSpec, **values) -> None:
    site.run(lambda state: limits.set_limit(state, "default", spec.name, **values))


def run_for(site: Site, duration_ms: int) -> list:
    """Let each call succeed at once, and return these calls."""
    finished = []
    for _ in range(duration_ms // 50):
        finished += site.drain_work()
        site.advance(50)
    return finished


def test_a_call_snoozes_with_a_bounded_history_until_its_deadline(site: Site):
    site.function(at_most_once=True)
    uid = site.call(deadline_ms=3_050)
    for _ in range(31):
        site.report(uid, Code.SNOOZED, retry_after_ms=100)
        assert not site[uid].is_retrying
        site.advance(100)

    assert site[uid].outcome.code is Code.DEADLINE_PASSED
    assert (site[uid].failures, len(site[uid].attempts)) == (0, ATTEMPTS_KEPT)


def test_a_snooze_pauses_only_its_own_key_and_never_ends_the_pause_of_an_operator(site: Site):
    site.function(limits=(CUSTOMERS,))
    site.function("other", limits=(limit("other", 1),))
    first = site.start(limit_keys=keys(customer="ann"))
    site.report(first, Code.SNOOZED, retry_after_ms=500, paused_limits=(CUSTOMERS.name, "default:other"))
    second, of_bob = (site.start(limit_keys=keys(customer=name)) for name in ("ann", "bob"))
    assert site.is_running(of_bob)
    assert site.is_running(site.start("other"))
    assert site.reasons(second) == {Reason.LIMIT_PAUSED}

    change(site, CUSTOMERS, key="ann", is_paused=True)
    site.advance(1_000)
    assert site.reasons(first) == {Reason.LIMIT_PAUSED}
    change(site, CUSTOMERS, key="ann", is_paused=False)
    assert site.is_running(first)
    assert not site.state.limit_keys


def test_the_settings_of_keys_survive_deploys_and_are_bounded(site: Site):
    site.deploy("v1", Template("app/f", options=CallOptions(limits=(CUSTOMERS,))))
    change(site, CUSTOMERS, key="ann", concurrency=4)
    change(site, CUSTOMERS, key="bob", rate=Rate(1, 1_000))
    with pytest.raises(ResourceExhausted, match="at most 2 keys"):
        change(site, CUSTOMERS, key="eve", is_paused=True)
    site.deploy("v2", Template("app/f", options=CallOptions(limits=(limit("customers", 3, key="customer"),))))

    for name in ("ann", "bob", "eve"):
        site.start_many(5, "app/f", limit_keys=keys(customer=name))

    assert Counter(call.holds[0][1] for call in site.running()) == {"ann": 4, "bob": 1, "eve": 3}


@pytest.mark.parametrize("costly_function", ["f", "other"])
def test_cheap_and_costly_calls_do_not_starve_each_other(site: Site, costly_function: str):
    for name in ("f", "other"):
        site.function(name, limits=(MODEL, CUSTOMERS))
    for number in range(20):  # the tokens become free one call at a time
        site.start(limit_keys=keys(customer=number, tokens=5))
        run_for(site, 50)
    for name in ("ann", "bob", "eve"):
        site.start_many(100, limit_keys=keys(customer=name, tokens=5))
    site.start_many(20, costly_function, limit_keys=keys(customer="big", tokens=100))

    served = Counter(call.holds[1][1] for call in run_for(site, 10_000))

    assert min(served[name] for name in ("ann", "bob", "eve", "big")) >= 4, served


def test_the_claim_of_a_call_that_cannot_be_placed_ends(site: Site):
    site.function(limits=(MODEL,))
    site.start(limit_keys=keys(tokens=50))
    site.start(limit_keys=keys(tokens=100), overrides=own(resources=(("gpu", 1_000),)))
    cheap = site.start(limit_keys=keys(tokens=1))
    assert site.reasons(cheap) == {Reason.RATE}

    run_for(site, 4_000)

    assert site[cheap].phase is Phase.SUCCEEDED


def test_a_call_above_a_lowered_rate_waits_and_holds_up_nobody(site: Site):
    site.function(limits=(MODEL,))
    change(site, MODEL, is_paused=True)
    site.start(items=4, limit_keys=limits.encode_keys({"tokens": ["90", "60", "1.5", "0"]}))
    change(site, MODEL, rate=Rate(10, 1_000), is_paused=False)
    with pytest.raises(InvalidArgument, match="tokens = 101: can never fit"):
        site.start(limit_keys=keys(tokens=101))

    assert [call.lease.costs for call in run_for(site, 2_000)] == [(2,), (0,)]
    change(site, MODEL, rate=Rate(60, 1_000))
    assert [call.position for call in run_for(site, 2_000)] == [1]
    change(site, MODEL, reset=True)
    assert [call.position for call in run_for(site, 2_000)] == [0]


def test_a_reference_cannot_evade_the_cost(site: Site):
    site.function(limits=(MODEL,))

    with pytest.raises(FailedPrecondition, match="counts tokens, but here it counts starts"):
        site.function("other", limits=(LimitSpec(MODEL.name),))


def test_a_paused_customer_keeps_no_claim(site: Site):
    site.function(limits=(MODEL, CUSTOMERS))
    site.start(limit_keys=keys(customer="ann", tokens=20))
    site.start(limit_keys=keys(customer="big", tokens=90))
    cheap = site.start(limit_keys=keys(customer="ann", tokens=15))
    assert not site.is_running(cheap)

    change(site, CUSTOMERS, key="big", is_paused=True)

    assert site.is_running(cheap)


def test_a_new_cost_neither_releases_older_calls_nor_changes_the_unit_of_an_override(site: Site):
    site.function("old", limits=(limit("model", per_second=5),))
    change(site, MODEL, rate=Rate(2, 1_000), is_paused=True)
    site.start_many(20, "old")
    with pytest.raises(FailedPrecondition, match="would change their unit"):
        site.function(limits=(MODEL,))

    change(site, MODEL, reset=True)
    site.function(limits=(MODEL,))
    change(site, MODEL, is_paused=False)

    assert len(site.running()) == 5
    change(site, MODEL, rate=Rate(20, 1_000))
    site.function("old step", limits=(limit("model", per_second=5),))
    assert site.state.limits[MODEL.name].declared == MODEL


@pytest.mark.parametrize("spec", [limit("api", 2), limit("api", per_second=2), CUSTOMERS, MODEL], ids=repr)
@pytest.mark.parametrize("other_items", [0, 1_000])
def test_a_limited_map_gives_its_only_process_to_a_single_call(spec: LimitSpec, other_items: int):
    site = Site()
    site.join(slots=1)
    site.function(limits=(spec,), calls_per_worker=10)
    site.start(items=1_000, limit_keys=keys(customer="ann", tokens=50))
    site.function("other")
    site.start("other", items=other_items)
    single = site.start(limit_keys=keys(customer="bob", tokens=50))

    for _ in range(30):
        site.advance(1_500)
        site.finish(1)

    assert site[single].phase is Phase.SUCCEEDED


def test_maps_in_threads_share_their_limit_and_the_slots_with_another_function():
    site = Site()
    site.join(slots=2)
    site.function(limits=(limit("api", 3),), calls_per_worker=10)
    site.function("other", limits=(limit("api", 3),))
    jobs = [site.start(function, items=1_000) for function in ("f", "f", "other")]

    served = Counter(call.owner for call in site.finish(90, every_ms=700))

    assert min(served[job] for job in jobs) >= 15, served


def test_a_script_without_the_cost_still_sets_its_concurrency(site: Site):
    site.function("old", limits=(MODEL,))
    site.function(limits=(limit("model", 2),))

    site.start_many(5)

    assert len(site.running()) == 2


def test_an_older_script_does_not_remove_the_cost_of_waiting_calls(site: Site):
    site.function(limits=(MODEL,))
    site.start_many(30, limit_keys=keys(tokens=100))

    site.function("old", limits=(limit("model", per_second=20),))

    assert len(site.running()) == 1


@pytest.mark.parametrize("key", ["customer", ""])
def test_the_snoozes_of_cheap_calls_do_not_starve_a_costly_call(site: Site, key: str):
    model = LimitSpec(MODEL.name, rate=MODEL.rate, key=key, cost="tokens")
    site.function(limits=(model,))
    site.function("report", limits=(model,))
    for _ in range(20):  # the tokens then become free in small amounts
        site.start(limit_keys=keys(customer="ann", tokens=5))
        run_for(site, 50)
    site.start_many(200, limit_keys=keys(customer="ann", tokens=5))
    costly = site.start("report", limit_keys=keys(customer="ann", tokens=90))

    for _ in range(25):
        running = site.running()
        site.advance(200)
        if site.is_running(costly):
            break
        for call in running:
            site.report(call.uid, Code.SNOOZED, retry_after_ms=20, paused_limits=(model.name,))

    assert site.is_running(costly)


def test_a_paused_key_gives_up_its_claim_on_the_tokens_of_all_keys(site: Site):
    renamed = limit("tenants", 2, key="customer")
    site.deploy("v1", Template("app/f", options=CallOptions(limits=(MODEL, CUSTOMERS))))
    site.start("app/f", limit_keys=keys(customer="ann", tokens=20))
    site.start("app/f", limit_keys=keys(customer="bob", tokens=90))
    cheap = site.start("app/f", limit_keys=keys(customer="ann", tokens=15))
    site.deploy("v2", Template("app/f", options=CallOptions(limits=(MODEL, renamed))))
    assert not site.is_running(cheap)

    change(site, renamed, key="bob", is_paused=True)

    assert site.is_running(cheap)


def serve_under_two_rates(customers: int) -> tuple[float, Counter[str]]:
    """Return the planner's visits for each call, and the calls of each function, while two rates are scarce."""
    site, rng = Site(), Random(1)
    site.join(slots=50)
    output = LimitSpec("default:output", rate=Rate(100, 1_000), cost="written")
    site.function("both", limits=(MODEL, output, CUSTOMERS))
    site.function("one", limits=(MODEL,))
    for number in range(400):
        costs = {name: str(rng.randrange(5, 45)) for name in ("tokens", "written")}
        site.start("both", limit_keys=keys(customer=str(number % customers), **costs))
    visits = site.leader.planner.visits
    count = len(run_for(site, 20_000))
    visits = site.leader.planner.visits - visits
    for _ in range(100):
        site.start("one", limit_keys=keys(tokens="25"))
    return visits / count, Counter(call.request.function for call in run_for(site, 20_000))


def test_two_rates_with_costs_do_not_visit_every_key_and_starve_no_function():
    few, _ = serve_under_two_rates(20)
    many, served = serve_under_two_rates(400)

    assert many <= 1.5 * few
    assert min(served["both"], served["one"]) >= 10
