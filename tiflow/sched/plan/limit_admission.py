"""Decides whether the concurrency and the rate of its limits let a call start.

A **bucket** is a limit together with one of its keys. For example, `Limit("api", concurrency=2, key="customer")` has
a bucket with two places for each customer. A limit without keys has a single bucket, whose key is empty.
"""

from bisect import bisect_left
from itertools import repeat

from tiflow.sched.actions import limit_costs
from tiflow.sched.actions.limits import limit_of
from tiflow.sched.plan.demands import Conditions, Demand
from tiflow.sched.plan.obstacles import UNLIMITED, Obstacle, Reason
from tiflow.sched.state.calls import Call
from tiflow.sched.state.index import Bucket
from tiflow.sched.state.options import CallOptions
from tiflow.sched.state.state import State
from tiflow.spec.limits import RATE_COUNT_MAX

USED_UP = 0.9  #: this part of a rate; the rest may be too small for the next call's cost


def class_obstacle(state: State, options: CallOptions) -> Obstacle | None:
    """Return the limit that stops these calls whatever their keys are: it is paused, or has no keys and is full."""
    for limit in options.limits:
        if limit.key and not state.limits[limit.name].is_paused:
            continue
        obstacle = bucket_obstacle(state, (limit.name, ""))
        if obstacle is not None:
            return obstacle
    return None


def queue_obstacle(state: State, call: Call, options: CallOptions) -> Obstacle | None:
    """Return the limit that is full for the key of this call, such as its customer."""
    for limit, key in zip(options.limits, call.keys, strict=False):
        obstacle = bucket_obstacle(state, (limit.name, key))
        if obstacle is not None:
            return obstacle
    return None


def reserved_limit_obstacle(state: State, conditions: Conditions, demand: Demand) -> Obstacle | None:
    """Return the bucket whose free places a call must leave to calls that have a reservation."""
    reservations, sched_class = conditions.reservations, demand.sched_class
    for bucket in demand.buckets:
        holders = [one for one in reservations.by_class.values() if bucket in one.buckets]
        reserved = sum(reservations.binds(state, one, sched_class) for one in holders)
        obstacle = bucket_obstacle(state, bucket, reserved)
        if obstacle is not None:
            return Obstacle(Reason.LIMIT_RESERVED, bucket, obstacle.until_ms)

        holder = conditions.limit_reservations.holder_of(bucket, state.clock.now_ms)
        if holder is None or holder.sched_class == sched_class or holder.sched_class.priority < sched_class.priority:
            continue
        obstacle = bucket_obstacle(state, bucket, reserved + 1)
        if obstacle is not None:
            return Obstacle(Reason.LIMIT_RESERVED, bucket, min(holder.until_ms, obstacle.until_ms or UNLIMITED))
    return None


def bucket_obstacle(state: State, bucket: Bucket, reserved: int = 0) -> Obstacle | None:
    """Return why a bucket of a limit allows no further attempt, if `reserved` of its places are held back."""
    limit, index, clock = state.limits[bucket[0]], state.index, state.clock
    if bucket in state.limit_keys:
        limit = limit_of(state, bucket)
    if limit.is_paused:
        return Obstacle(Reason.LIMIT_PAUSED, bucket)
    if limit.paused_until_ms > clock.now_ms:
        return Obstacle(Reason.LIMIT_PAUSED, bucket, limit.paused_until_ms)
    if 0 < limit.concurrency <= index.held[bucket] + reserved:
        return Obstacle(Reason.CONCURRENCY, bucket)
    rate = limit.rate
    if rate is None:
        return None
    starts_max = RATE_COUNT_MAX if limit.declared.cost else min(rate.count, RATE_COUNT_MAX)
    places = starts_max - index.unbegun[bucket] - reserved
    if places <= 0:
        return Obstacle(Reason.RATE, bucket)
    times_ms = index.starts.get(bucket, [])
    if len(times_ms) - bisect_left(times_ms, clock.measured_ms - rate.window_ms) < places:
        return None
    left_ms = times_ms[-places] + rate.window_ms + 1 - clock.measured_ms
    return Obstacle(Reason.RATE, bucket, clock.now_ms + left_ms)


def cost_obstacle(state: State, conditions: Conditions, demand: Demand) -> Obstacle | None:
    """Return the bucket whose rate has no room for the cost of a call."""
    for charge in limit_costs.misfits(state, demand.call, demand.template, demand.options):
        return Obstacle(Reason.TOO_COSTLY, charge.bucket)
    return conditions.cost_claims.obstacle(state, (demand.sched_class, demand.call.keys), demand.costs(state))


def rate_waste(state: State, call: Call) -> float:
    """Return the part of a window that a granted call wastes in each second until it begins, if its rate is used up.

    For example, each call under a rate of 50 per second holds one of 50 places, so the result is 0.02.
    """
    assert call.lease is not None
    index, waste = state.index, 0.0
    for bucket, cost in zip(call.holds, call.lease.costs or repeat(0), strict=False):
        rate = limit_of(state, bucket).rate
        if rate is None:
            continue
        times_ms = index.starts.get(bucket, [])
        used = index.unbegun[bucket] + len(times_ms) - bisect_left(times_ms, state.clock.measured_ms - rate.window_ms)
        if cost:
            used = index.unbegun_cost[bucket] + index.started_cost[bucket]
        if used >= USED_UP * rate.count and (not bucket[1] or _has_queue(state, call)):
            waste = max(waste, max(cost, 1) / rate.count * 1_000 / rate.window_ms)
    return waste


def _has_queue(state: State, call: Call) -> bool:
    """Whether calls with the same keys wait. One call can use up the rate of its key, and hold none back."""
    keys = tuple(key for _, key in call.holds)
    return any(keys in queues for queues in state.index.sched_classes.values())


def bucket_room(state: State, bucket: Bucket, cost: int = 1) -> int:
    """Return how many more attempts of this cost a bucket allows at once, when its rate's window has passed."""
    limit = limit_of(state, bucket)
    if limit.is_paused or limit.paused_until_ms > state.clock.now_ms:
        return 0
    room = UNLIMITED
    if limit.concurrency:
        room = limit.concurrency - state.index.held[bucket]
    if limit.rate is not None:
        room = min(room, limit.rate.count // max(1, cost) - state.index.unbegun[bucket])
    return max(0, room)
