"""Handlers that register, expire and drain executors, and the handler for holds."""

from msgspec.structs import replace

from tiflow.errors import AlreadyExists, NotFound, ResourceExhausted
from tiflow.sched.apply.executor_exclusion import record_crash
from tiflow.sched.apply.tasks import hold_end, lose_placement
from tiflow.sched.state.commands import (
    DrainExecutor,
    ExpireExecutor,
    RegisterExecutor,
    SetHold,
    TaskEvent,
    UndrainExecutor,
)
from tiflow.sched.state.draft import Draft
from tiflow.sched.state.model import (
    Drain,
    Executor,
    Hold,
)
from tiflow.sched.state.tables import Tables

REPLACED = "its process was replaced by another one"


def register_executor(draft: Draft, command: RegisterExecutor) -> Executor:
    """Register an executor, and return it. Its incarnation is the fencing token of its placements."""
    state = draft.state
    old = state.executors.get(command.uid)
    if old is not None and old.alive and old.boot_id == command.boot_id:
        return old
    if old is not None and old.alive and command.location and old.location not in ("", command.location):
        raise copy_error(old, command)
    holder = state.names.get(command.name)
    if holder not in (None, command.uid):
        raise AlreadyExists(
            f"executor {command.name} already exists: it is alive on {state.executors[holder].address}, with another"
            " data directory; stop it, or use another name"
        )
    newly_alive = old is None or not old.alive
    if newly_alive and len(state.executors) - len(state.dead) >= state.bounds.executors_max:
        raise ResourceExhausted(f"at most {state.bounds.executors_max} executors can be alive; stop some")
    if old is not None:
        if old.alive:
            record_crash(draft, old, REPLACED)
        _lose_all(draft, old, REPLACED)
    executor = Executor(
        command.uid,
        command.name,
        command.address,
        command.slots,
        incarnation=state.revision,
        labels=command.labels,
        version=command.version,
        registered_at_ms=state.wall_ms,
        mod_revision=state.revision,
        boot_id=command.boot_id,
        capacity=command.capacity,
        location=command.location,
        key_id=command.key_id,
    )
    draft.executors[executor.uid] = executor
    return executor


def copy_error(alive: Executor, command: RegisterExecutor) -> AlreadyExists:
    """Return the error for an executor that registers with the uid of another live executor."""
    return AlreadyExists(
        f"the executor at {command.address} has the data directory of executor {alive.name}, or a copy of it, which "
        f"is alive at {alive.address}; stop one of them, or start this one with an empty data directory"
    )


def expire_executor(draft: Draft, command: ExpireExecutor) -> int:
    """End an incarnation of an executor. Return the number of tasks that were lost with it."""
    executor = draft.state.executors.get(command.uid)
    if executor is None or not executor.alive or executor.incarnation != command.incarnation:
        return 0
    draft.executors[executor.uid] = replace(executor, alive=False, ended_at_ms=draft.state.wall_ms)
    lost = draft.state.running(executor.uid)
    if not command.goodbye:
        record_crash(draft, executor, command.reason)
    _lose_all(draft, executor, command.reason)
    return lost


def drain_executor(draft: Draft, command: DrainExecutor) -> Drain:
    """Drain an executor. Return the drain, new or updated."""
    state = draft.state
    find_executor(state, command.name)
    old = state.drains.get(command.name)
    if old is None and len(state.drains) >= state.bounds.drains_max:
        raise ResourceExhausted(
            f"at most {state.bounds.drains_max} executors can be drained; undrain those that no longer exist"
        )
    deadlines = [] if old is None or not old.deadline_at_ms else [old.deadline_at_ms]
    if command.deadline_ms is not None:
        deadlines.append(max(1, state.now_ms + command.deadline_ms))
    since_ms = state.wall_ms if old is None else old.since_ms
    draft.drains[command.name] = drain = Drain(command.name, since_ms, min(deadlines, default=0), state.revision)
    return drain


def undrain_executor(draft: Draft, command: UndrainExecutor) -> None:
    if command.name not in draft.state.drains:
        find_executor(draft.state, command.name)
    draft.drains[command.name] = None


def set_hold(draft: Draft, command: SetHold) -> None:
    """Begin, extend or count down a hold, during which executors keep their tasks without a leader."""
    old = draft.hold or Hold(0, 0)
    if not command.counts_down:
        # never shorten a hold: executors have already received leases for its full length
        draft.hold = Hold(draft.state.revision, max(old.left_ms, command.left_ms), command.masters or old.masters)
    elif command.counts_down == old.revision:
        if command.left_ms:
            draft.hold = replace(old, left_ms=min(old.left_ms, command.left_ms))
        else:
            draft.hold = None


def find_executor(state: Tables, name: str) -> Executor:
    """Return the executor that has this name now, or had it last. Raises NotFound."""
    if name in state.names:
        return state.executors[state.names[name]]
    for uid in reversed(state.dead):
        if state.executors[uid].name == name:
            return state.executors[uid]
    raise NotFound(f"executor {name[:200]} not found; `tiflow executor list` lists the executors")


def _lose_all(draft: Draft, executor: Executor, reason: str) -> None:
    for placement in draft.state.placements_on(executor.uid):
        if (placement.uid, placement.group) in draft.state.rounds:
            lost = TaskEvent(placement.id, placement.start, placement.stop, "lost", error=reason)
            hold_end(draft, placement, placement.left, lost)
        else:
            lose_placement(draft, placement, reason)
