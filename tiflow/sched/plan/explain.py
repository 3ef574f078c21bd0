"""Explains why a queued or prefetched call has not started, with the same checks that the planner makes."""

from collections import Counter

from msgspec import Struct
from msgspec.structs import replace

from tiflow.sched.actions import limits
from tiflow.sched.actions.lookup import options_of, template_of
from tiflow.sched.plan import fit, limit_admission
from tiflow.sched.plan.demands import Conditions, Demand
from tiflow.sched.plan.obstacles import Obstacle
from tiflow.sched.plan.reservations import Reservation
from tiflow.sched.state.calls import Call, Phase
from tiflow.sched.state.queues import sched_class_of
from tiflow.sched.state.state import State


class WaitAnalysis(Struct, frozen=True):
    """Why a call waits. With no obstacle and enough `room` for its `slots`, it waits only for the planner."""

    obstacle: Obstacle | None  #: what holds the call back on every executor
    executors: Counter[Obstacle]  #: how many live executors have each obstacle
    room: int  #: the allocations that fit now
    slots: int  #: the slots that the call needs at once
    reservation: Reservation | None  #: the room that is held back for the head of the call's scheduling class


def explain(state: State, conditions: Conditions, call: Call) -> WaitAnalysis | None:
    """Return why a call waits; None if its phase says why, or if the planner is about to end it."""
    template, options = template_of(state, call), options_of(state, call)
    if not (call.phase is Phase.QUEUED or call.is_prefetched) or template is None:
        return None
    sched_class = sched_class_of(call)
    keys = limits.keys_of(state, call, template, options)  # a deploy may have changed them
    demand = Demand(sched_class, replace(call, keys=keys or ()), template, options)
    obstacle = fit.class_obstacle(state, conditions, demand) or limit_admission.queue_obstacle(
        state, demand.call, options
    )

    shunned = fit.shunned_executors(state, conditions, demand)
    executors, total_room = Counter[Obstacle](), 0
    for uid in state.index.executors.values():
        room = fit.room_on(state, conditions, state.index.loads[uid], demand, shunned)
        if isinstance(room, int):
            total_room += room
        else:
            executors[room] += 1
    obstacle = obstacle or limit_admission.reserved_limit_obstacle(state, conditions, demand)
    obstacle = obstacle or limit_admission.cost_obstacle(state, conditions, demand)
    obstacle = obstacle or fit.project_obstacle(state, conditions, demand)
    reservation = conditions.reservations.by_class.get(sched_class)
    return WaitAnalysis(obstacle, executors, total_room, demand.slots, reservation)
