"""The work that the leader does without being asked: it handles timers that are due, and does chores."""

from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from tiflow.sched.actions import (
    app_versions,
    archive,
    calls,
    delays,
    executor_exclusion,
    executors,
    gangs,
    limits,
    maps,
    settling,
    templates,
    workflows,
)
from tiflow.sched.actions.busy import held_workflows, spare_quantum
from tiflow.sched.actions.recovery import long_leases, outages
from tiflow.sched.actions.schedules import backfills, due_runs, runs
from tiflow.sched.state.index import ChoreKey, Timer
from tiflow.sched.state.parts import Work
from tiflow.sched.state.state import State


def do_chore(state: State, key: ChoreKey) -> None:
    """Do a chore, or one slice of it. A chore that is not finished stores itself again, behind the other chores."""
    chore = state.chores[key]
    state.chores.delete(key)
    match chore.work:
        case Work.SETTLE:
            settling.settle(state, chore.uid)
        case Work.REVIEW_OWNED:
            settling.review_owned_slice(state, chore)
        case Work.RELEASE:
            settling.release_slice(state, chore)
        case Work.REQUEUE_ITEMS:
            maps.requeue_slice(state, chore.uid)
        case Work.REVIEW_GANG:
            gangs.review(state, chore.uid)
        case Work.NEXT_ROUND:
            workflows.next_round_slice(state, chore.uid)
        case Work.REWIND:
            workflows.rewind_slice(state, chore)
        case Work.PASS_ON_SIGNALS:
            workflows.pass_on_slice(state, chore.uid)
            maps.end_if_done(state, state.calls[chore.uid])
        case Work.PURGE:
            archive.purge_slice(state, chore.uid)
        case Work.REVIEW_EXECUTOR:
            executors.review_slice(state, chore)
        case Work.PASS_TURN:
            runs.pass_turn(state, state.calls[chore.uid].request.schedule)
        case Work.PROCEED:
            calls.proceed(state, chore.uid)
        case Work.MARK_AWAITED:
            held_workflows.mark_awaited(state, chore.uid)
        case Work.REWIND_SCHEDULES:
            due_runs.rewind_slice(state)
        case Work.END_BACKOFFS:
            delays.end_backoffs_slice(state, chore)
        case Work.COUNT_OUTAGE:
            outages.count_outage_slice(state, chore)


def _end_avoidance(state: State, uid: int) -> None:
    state.calls.put(replace(state.calls[uid], avoid_until_ms=0))


#: Each handler receives the key of a row, and must change or delete the row so that its timer is no longer due.
TIMER_HANDLERS: dict[int, Callable[[State, Any], object]] = {
    Timer.DELAY: delays.end_delay,
    Timer.RETRY: delays.end_backoff,
    Timer.AVOIDANCE: _end_avoidance,
    Timer.DEADLINE: calls.stop_if_overdue,
    Timer.EXPIRY: calls.stop_if_overdue,
    Timer.SLEEP: workflows.end_sleep,
    Timer.SPARE_QUANTUM: spare_quantum.end_quantum,
    Timer.LONG_LEASE: long_leases.extend,
    Timer.TEMPLATE: templates.delete_template_if_unused,
    Timer.RELEASE: app_versions.delete_release_if_unused,
    Timer.LIMIT: limits.delete_if_unused,
    Timer.STARTS: limits.delete_if_expired,
    Timer.KEY_PAUSE: limits.end_pause_of_key,
    Timer.DRAIN: executors.pass_drain_deadline,
    Timer.UNARCHIVING: archive.abandon_unarchiving,
    Timer.EXCLUSION: executor_exclusion.end_exclusion,
    Timer.SCHEDULE: due_runs.fire,
    Timer.BACKFILL: backfills.start_next_run,
    Timer.DELETED_SCHEDULE: lambda state, name: state.deleted_schedules.delete(name),
    Timer.EXECUTOR: lambda state, uid: state.executors.delete(uid),
    Timer.FAULTS: lambda state, name: state.faults.delete(name),
    Timer.TAKEN_ID: lambda state, job_id: state.taken_ids.delete(job_id),
    Timer.RECEIPT: lambda state, client: state.receipts.delete(client),
}
