"""What a call costs under the limits that count a cost, and what happens to a call that can never fit a rate.

A start with such a call is refused. Steps and submitted calls are checked only when they reach the head of their
queue, so that one bad call does not fail the others in its batch. A call that fits the rate in the code, but not
an operator's lower rate, neither fails nor is refused. It waits in a separate queue, where it blocks no other call.
"""

from collections.abc import Iterator
from typing import NamedTuple

from tiflow.errors import InvalidArgument
from tiflow.sched.actions.limits import columns_of, find_column, find_keys, keys_of, limit_of
from tiflow.sched.state.calls import Call
from tiflow.sched.state.cluster import LimitRow, Template
from tiflow.sched.state.index import Bucket
from tiflow.sched.state.options import CallOptions
from tiflow.sched.state.state import State
from tiflow.spec.limits import Rate, not_a_cost, parse_cost
from tiflow.spec.names import bare

CHECKED_ITEMS_MAX = 20_000  #: of a new map, because the leader does nothing else meanwhile


class Charge(NamedTuple):
    """The cost of one call or item in one bucket."""

    bucket: Bucket
    parameter: str
    cost: int | None  #: None if the argument is missing or is not a valid cost

    def exceeds(self, rate: Rate | None) -> bool:
        return self.cost is None or (rate is not None and self.cost > rate.count)

    def error(self, rate: Rate | None) -> str:
        name = bare(self.bucket[0])
        if self.cost is None:
            return not_a_cost(self.parameter, name)
        return (
            f"argument {self.parameter} = {self.cost}: can never fit the rate of the limit {name}, which is {rate}; "
            "divide the work, or raise the rate"
        )


def _charges(state: State, call: Call, template: Template, options: CallOptions, items: int = 1) -> Iterator[Charge]:
    """Yield what each of the first items of a call costs under each of its limits that counts a cost."""
    specs = [spec for spec in options.limits if spec.name in state.index.limits_with_cost]
    if call.holds or not specs:
        return
    columns, first = columns_of(state, call)
    for spec in specs:
        keys, costs = find_keys(columns, template, spec), find_column(columns, template, spec.cost)
        distinct = max(1 if column is None else column.count for column in (keys, costs))
        for index in range(first, first + min(items, distinct)):
            key, cost = "", None
            if spec.key and keys is not None:
                key = keys.key(index % keys.count)
            if not spec.cost:
                cost = _assumed_cost(spec.rate, limit_of(state, (spec.name, key)))
            elif costs is not None:
                cost = parse_cost(costs.key(index % costs.count))
            yield Charge((spec.name, key), spec.cost, cost)


def _assumed_cost(own: Rate | None, limit: LimitRow) -> int:
    """Return the cost to charge a call whose older code counts starts, although its limit now counts a cost.

    `own` is the rate in that code. If it is 10 starts per minute, and the limit now declares 1,000 tokens per minute,
    the call costs 100 tokens.
    """
    if own is None or limit.rate is None:
        return 1
    usual = limit.declared.rate or limit.rate
    cost = usual.count * own.window_ms // (own.count * usual.window_ms)
    return min(max(cost, 1), limit.rate.count)


def costs_of(state: State, call: Call, template: Template, options: CallOptions) -> dict[Bucket, int]:
    """Return the costs of the first item of a call. Limits without a cost are left out."""
    return {charge.bucket: charge.cost or 0 for charge in _charges(state, call, template, options)}


def check_fits(state: State, job: Call, template: Template, options: CallOptions) -> None:
    """Raise InvalidArgument if a new job, or one of its first items, costs too much ever to start under a limit.

    The cost must exceed both the limit's current rate and the rate that the code declares.
    """
    for charge in _charges(state, job, template, options, min(job.count, CHECKED_ITEMS_MAX)):
        limit = limit_of(state, charge.bucket)
        if charge.exceeds(limit.rate) and charge.exceeds(limit.declared.rate or limit.rate):
            raise InvalidArgument(charge.error(limit.rate))


def misfits(state: State, call: Call, template: Template, options: CallOptions) -> list[Charge]:
    """Return the costs of a call's first item that exceed what their limit allows in a whole window of its rate."""
    charges = _charges(state, call, template, options)
    return [charge for charge in charges if charge.exceeds(limit_of(state, charge.bucket).rate)]


def final_error(state: State, charges: list[Charge]) -> str:
    """Return the error for a cost that exceeds even the rate declared in the code; "" if all these costs fit."""
    for charge in charges:
        limit = limit_of(state, charge.bucket)
        if charge.exceeds(limit.declared.rate):
            return charge.error(limit.rate)
    return ""


def queue_keys(state: State, call: Call, template: Template, options: CallOptions) -> tuple[str, ...] | None:
    """Return the keys of the queue in which a call must wait; None if its arguments lack a limit key.

    These are normally the call's limit keys, such as its customer. A call that is too costly to start, such as 900
    tokens under a rate of 500 per minute, gets an extra key. It then waits in a separate queue, where it blocks no
    cheaper call.
    """
    keys = keys_of(state, call, template, options)
    if keys is None or call.count > 1:
        return keys
    charges = misfits(state, call, template, options)
    if not charges:
        return keys
    keys = keys or ("",) * len(options.limits)
    return keys + tuple(f"{charge.bucket[0]}={charge.cost}" for charge in charges)
