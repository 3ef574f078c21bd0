"""Sends calls that a limit runs one at a time back to the executor of the previous call.

The worker process there is warm, and may have loaded a model. A call therefore waits a moment for that executor, even
if another executor has a free slot.
"""

from tiflow.sched.plan import fit
from tiflow.sched.plan.demands import Conditions, Demand, Warmth
from tiflow.sched.plan.obstacles import Obstacle, Reason
from tiflow.sched.state.index import Bucket
from tiflow.sched.state.loads import Load
from tiflow.sched.state.state import State

BUCKETS_MAX = 10_000  #: buckets whose executors are remembered
WAIT_MS = 2_000


def serial_bucket(state: State, demand: Demand) -> Bucket | None:
    """Return the first limit of a call that has `concurrency=1`, together with the call's key."""
    if demand.sched_class.has_limits_already:
        return None
    for number, limit in enumerate(demand.options.limits):
        if state.limits[limit.name].concurrency == 1:
            return demand.buckets[number]
    return None


def obstacle_of(state: State, conditions: Conditions, demand: Demand, bucket: Bucket) -> Obstacle | None:
    """Return an obstacle if a call should briefly wait for the busy executor of the previous call under its limit."""
    warmth = conditions.warmth.get(bucket)
    _, key = bucket
    if warmth is None or key or not state.index.free:  # a function with keys runs in many processes anyway
        return None
    load = state.index.loads.get(warmth.executor)
    if load is None or load.executor is None or not fit.idle_room(state, conditions, load.executor, demand):
        return None
    shunned = fit.shunned_executors(state, conditions, demand)
    if warmth.executor in shunned or isinstance(fit.room_on(state, conditions, load, demand, shunned), int):
        return None
    if not conditions.has_worker(demand.call):
        return None

    if not warmth.until_ms:
        warmth.until_ms = state.clock.now_ms + WAIT_MS
    if state.clock.now_ms >= warmth.until_ms:
        return None
    return Obstacle(Reason.WARM_EXECUTOR, warmth.executor, warmth.until_ms)


def prefer(conditions: Conditions, loads: list[Load], bucket: Bucket) -> None:
    """Move the executor that has run the previous call under a limit to the front of `loads`."""
    warmth = conditions.warmth.get(bucket)
    if warmth is not None:
        loads.sort(key=lambda load: load.executor is None or load.executor.uid != warmth.executor)


def remember(conditions: Conditions, bucket: Bucket, executor: str) -> None:
    known = conditions.warmth
    known.pop(bucket, None)
    known[bucket] = Warmth(executor)
    if len(known) > BUCKETS_MAX:
        del known[next(iter(known))]
