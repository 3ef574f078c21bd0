"""How functions, keys and projects share the time of the slots, however long their calls take."""

from collections import Counter
from collections.abc import Callable
from typing import Any

import pytest

from tests.unit.sched.planning import Site, keys, limit
from tiflow.sched.plan.fair_queuing import COMPARED_MAX, DEBT_MS_MAX, RoundRobinTree
from tiflow.sched.state.calls import Call
from tiflow.sched.state.cluster import Template
from tiflow.sched.state.options import CallOptions

LONG_MS, SHORT_MS = 3_000, 600


class Shop(Site):
    """The tenants have backlogs. The calls of the tenant `mail` are short, and all other calls are long."""

    def __init__(self, slots: int) -> None:
        super().__init__()
        self.join(slots=slots)
        self.durations_ms = {"mail": SHORT_MS}
        self._starts: dict[str, Callable[[], object]] = {}

    def backlog(self, tenant: str, function: str = "", waiting: int = 3, **fields: Any) -> None:
        """Start some calls. From now on, each call that ends is replaced."""
        function = function or self.function(tenant)
        self._starts[tenant] = lambda: self.start(function, id=f"{tenant}-{next(self._numbers)}", **fields)
        for _ in range(waiting):
            self._starts[tenant]()

    def stop_replacing(self, tenant: str) -> None:
        self._starts[tenant] = lambda: None

    def shares(self, duration_ms: int) -> dict[str, float]:
        """Let time pass, and return each tenant's part of the time that the ended calls have taken."""
        until_ms, used_ms = self.clock.wall_ms + duration_ms, Counter[str]()
        while self.clock.wall_ms < until_ms:
            call = min(self.running(), key=self._end_ms)
            self.advance(max(0, self._end_ms(call) - self.clock.wall_ms))
            time_ms = self.clock.wall_ms - call.lease.granted_at_ms
            used_ms[_tenant_of(call)] += time_ms
            self.report(call, run_us=1_000 * time_ms)
            self._starts[_tenant_of(call)]()
        return {tenant: time_ms / used_ms.total() for tenant, time_ms in used_ms.items()}

    def _end_ms(self, call: Call) -> int:
        return call.lease.granted_at_ms + self.durations_ms.get(_tenant_of(call), LONG_MS)


def _tenant_of(call: Call) -> str:
    return call.request.id.partition("-")[0]


def evenly(*tenants: str) -> Any:
    return pytest.approx(dict.fromkeys(tenants, 1 / len(tenants)), rel=0.3)


@pytest.mark.parametrize(("slots", "exports"), [(1, "a"), (2, "ab"), (2, "abcd"), (3, "a")])
def test_functions_get_equal_time_however_long_their_calls_take(slots: int, exports: str) -> None:
    shop = Shop(slots)
    for tenant in (*exports, "mail"):
        shop.backlog(tenant, waiting=slots + 1)

    assert shop.shares(8 * LONG_MS) == evenly(*exports, "mail")


def test_long_calls_are_charged_although_their_queue_is_empty_while_they_run() -> None:
    shop = Shop(1)
    shop.backlog("mail")
    for tenant in "ab":
        shop.backlog(tenant, waiting=1)

    assert shop.shares(9 * LONG_MS) == evenly("a", "b", "mail")


def test_a_running_call_is_not_counted_twice() -> None:
    shop = Shop(2)
    shop.durations_ms |= {"a": 6_000, "b": 5_000}
    for tenant in ("a", "b", "mail"):
        shop.backlog(tenant)

    assert shop.shares(100_000) == pytest.approx(dict.fromkeys(("a", "b", "mail"), 1 / 3), rel=0.12)


def test_keys_get_equal_time() -> None:
    shop = Shop(1)
    shop.function("sync", limits=(limit("account", 9, key="account"),))
    for tenant in ("a", "mail"):
        shop.backlog(tenant, "sync", limit_keys=keys(account=tenant))

    assert shop.shares(6 * LONG_MS) == evenly("a", "mail")


def test_the_empty_key_is_charged() -> None:
    shop = Shop(1)
    shop.function("sync", limits=(limit("account", 9, key="account"),))
    shop.backlog("a", "sync", limit_keys=keys(account=""))
    shop.backlog("mail", "sync", limit_keys=keys(account="mail"))

    assert shop.shares(6 * LONG_MS) == evenly("a", "mail")


@pytest.mark.parametrize("is_workflow", [False, True])
def test_keys_are_charged_although_a_grant_sets_the_version(is_workflow: bool) -> None:
    shop = Shop(1)
    options = CallOptions(limits=(limit("account", 9, key="account"),))
    shop.deploy("v1", Template("app/sync", "v1", options, is_workflow=is_workflow))
    for tenant in ("a", "mail"):
        shop.backlog(tenant, "app/sync", limit_keys=keys(account=tenant))

    assert shop.shares(6 * LONG_MS) == evenly("a", "mail")


@pytest.mark.parametrize("level", ["project", "function", "key"])
def test_an_endless_call_does_not_disturb_the_shares_of_the_other_slot(level: str) -> None:
    shop = Shop(2)
    shop.durations_ms = {"endless": 1_000 * DEBT_MS_MAX, "a": DEBT_MS_MAX // 2, "mail": DEBT_MS_MAX // 10}
    shop.function("sync", limits=(limit("account", 9, key="account"),))
    tenants: dict[str, dict[str, Any]] = {tenant: {} for tenant in shop.durations_ms}
    for tenant, fields in tenants.items():
        if level == "project":
            shop.project(tenant, weight=2 if tenant == "endless" else 1)
            fields.update(function=shop.function(tenant, project=tenant), project=tenant)
        elif level == "key":
            fields.update(function="sync", limit_keys=keys(account=tenant))
        shop.backlog(tenant, waiting=1 if tenant == "endless" else 3, **fields)
    shop.backlog("endless", waiting=1, **tenants["endless"])
    shop.shares(2 * DEBT_MS_MAX)

    assert shop.shares(3 * DEBT_MS_MAX) == evenly("a", "mail")


def test_short_calls_get_the_largest_debt_for_each_round_of_longer_calls() -> None:
    shop = Shop(1)
    shop.durations_ms = {"a": 6 * DEBT_MS_MAX, "b": 6 * DEBT_MS_MAX, "mail": DEBT_MS_MAX // 10}
    for tenant in shop.durations_ms:
        shop.backlog(tenant)

    assert shop.shares(26 * DEBT_MS_MAX)["mail"] == pytest.approx(1 / 13, rel=0.3)


def test_projects_get_time_in_proportion_to_their_weights() -> None:
    shop = Shop(1)
    for tenant, weight in (("a", 2), ("mail", 1)):
        shop.project(tenant, weight=weight)
        shop.backlog(tenant, shop.function(tenant, project=tenant), project=tenant)

    assert shop.shares(9 * LONG_MS) == pytest.approx({"a": 2 / 3, "mail": 1 / 3}, rel=0.3)


def test_a_function_gains_no_credit_while_it_has_nothing_to_run() -> None:
    shop = Shop(1)
    for tenant in ("a", "b", "mail"):
        shop.backlog(tenant, waiting=2)
    shop.stop_replacing("mail")
    shop.shares(10 * LONG_MS)

    shop.backlog("mail")

    assert shop.shares(6 * LONG_MS) == evenly("a", "b", "mail")


def test_a_call_is_not_charged_for_the_time_in_which_nothing_waited() -> None:
    shop = Shop(1)
    shop.backlog("a", waiting=1)
    shop.advance(100 * LONG_MS)
    shop.backlog("mail")
    shop.shares(1)

    assert shop.shares(4 * LONG_MS) == evenly("a", "mail")


def test_a_new_leader_charges_the_calls_that_were_running() -> None:
    shop = Shop(1)
    for tenant in ("a", "mail"):
        shop.backlog(tenant)
    shop.advance(LONG_MS - 1)

    shop.elect()

    assert shop.shares(LONG_MS) == evenly("a", "mail")


def test_a_call_that_hung_delays_its_function_only_for_a_bounded_time() -> None:
    shop = Shop(1)
    shop.durations_ms = {"a": 100 * DEBT_MS_MAX, "b": DEBT_MS_MAX // 2}
    for tenant in "ab":
        shop.backlog(tenant)
    shop.shares(1)

    assert "a" in shop.shares(2 * DEBT_MS_MAX)


def test_endless_newcomers_neither_starve_a_debtor_nor_fill_the_memory() -> None:
    tree = RoundRobinTree(fixed_levels=0)
    tree.add(("debtor",))
    tree.charge(("debtor",), DEBT_MS_MAX, wall_ms=0)

    served = []
    for number in range(COMPARED_MAX + 1):
        tree.add((number,))
        served.append(tree.first((), lambda _: 0))
        tree.remove((number,))
        tree.charge((number,), 1, wall_ms=0)

    assert served.index(("debtor",)) == COMPARED_MAX
