"""Planted bugs in the scheduler; see tests.sim.raft.planted."""

from tests.sim.raft.planted import Edit, Plant
from tests.sim.sched import catalog
from tiflow.master.executors.lease_deadlines import Leases
from tiflow.sched import entries
from tiflow.sched.actions import (
    attempts,
    calls,
    cancel_and_pause,
    executors,
    gangs,
    jobs,
    limits,
    quotas,
    retries,
    settling,
)
from tiflow.sched.actions.busy import grace, held_workflows, spare_quantum
from tiflow.sched.actions.data import results
from tiflow.sched.actions.duplicates import newest_arguments, repeated_starts, unique_jobs
from tiflow.sched.actions.recovery import long_leases, outages
from tiflow.sched.actions.repairs import manual_retries, upgrading
from tiflow.sched.actions.schedules import backfills, due_runs, runs
from tiflow.sched.actions.workflows import history, moved_calls, rounds
from tiflow.sched.plan import (
    cost_claims,
    executor_choice,
    fit,
    gpus,
    limit_admission,
    project_shares,
    spare_processes,
)
from tiflow.sched.plan.contenders import Contenders
from tiflow.sched.plan.planner import Planner
from tiflow.sched.state.callees import Callee

_CALLS = {"activities": ("start_call", "start_map")}
APIS = _CALLS | {"functions": (), "has_apis": True, "activity_rate": 0.05}
_WORKFLOWS = {"activities": ("start_workflow", "signal"), "functions": ("plain", "short")}
_SCHEDULES = {"activities": ("schedule", "retry"), "failure_rate": 0.3}
_OUTAGES = _CALLS | {"faults": ("outage", "elect"), "fault_rate": 0.015, "activity_rate": 0.05}
CROWDED = {
    "activities": ("start_call", "start_workflow", "start_workflow", "signal", "cancel", "cancel", "cancel"),
    "functions": ("plain",),
    "activity_rate": 0.05,
    "is_crowded": True,
}
EXPIRING = {"activities": ("start_call",), "functions": ("short",), "activity_rate": 0.2, "is_crowded": True}
TIGHT = {
    "activities": ("start_burst", "signal"),
    "functions": ("plain",),
    "activity_rate": 0.005,
    "faults": (),
    "has_tight_quotas": True,
}
BUSY = _CALLS | {"functions": ("plain", "medium", "wide"), "faults": (), "is_busy": True, "is_crowded": False}
LONG_LEASES = _CALLS | {
    "functions": ("plain", "async"),
    "faults": (),
    "fault_rate": 0.02,
    "activity_rate": 0.05,
    "has_long_leases": True,
}
ONCE = {
    "activities": ("start_call", "start_map", "start_workflow", "submit", "retry", "recompute"),
    "functions": (catalog.ONCE,),
    "faults": ("crash", "elect"),
    "fault_rate": 0.03,
}
MOVES = {"activities": ("signal",), "functions": (), "activity_rate": 0.05, "has_moves": True}
PLANTS = {
    # requests and reports
    "receipt-ignored": Plant(
        (Edit(repeated_starts, "check_not_forgotten", "token.number < receipt.number", "False"),),
        changes={"activities": ("start_call", "delete"), "functions": ("short",), "loss_rate": 0.3},
    ),
    "old-report-accepted": Plant(
        (Edit(attempts, "record", "leased_call(state, report.uid, report.fence)", "state.calls.get(report.uid)"),),
        changes=_CALLS | {"loss_rate": 0.3, "failure_rate": 0.3},
        seeds=(13,),
    ),
    "one-retry-too-many": Plant(
        (Edit(retries, "retry_or_close", "call.failures > options.retries", "call.failures > options.retries + 1"),),
        changes=_CALLS | {"failure_rate": 0.3},
        seeds=(1,),
    ),
    "lost-call-runs-twice": Plant(
        (Edit(retries, "retry_or_close", "options.at_most_once", "options.at_most_once and code is not Code.LOST"),),
        changes=ONCE,
    ),
    "at-most-once-is-prefetched": Plant(
        (Edit(executor_choice, "capacity", "options.at_most_once", "False"),), changes=ONCE
    ),
    "items-share-a-result": Plant(
        (Edit(results, "outcome_of_item", "position - result.position", "0"),),
        changes={"activities": ("start_map",), "functions": ("short",)},
    ),
    "retry-forgets-inputs": Plant(
        (Edit(manual_retries, "reopen", "jobs.with_inputs(state, job, inputs.relink_failures(state, job))", "job"),),
        changes={"activities": ("start_call", "retry", "cancel"), "failure_rate": 0.3},
        seeds=(0,),
    ),
    "queue-joins-a-running-job": Plant(
        (Edit(newest_arguments, "update", "if job.started_at_ms:", "if False:"),),
        changes={"activities": ("start_duplicates",)},
    ),
    "queue-keeps-old-arguments": Plant(
        (Edit(newest_arguments, "update", "state.calls.put(updated)", "job"),),
        changes={"activities": ("start_duplicates",)},
    ),
    "default-joins-other-arguments": Plant(
        (Edit(unique_jobs, "_join_last_if_equal", "newest_arguments.has_same_input(job.request, request)", "True"),),
        changes={"activities": ("start_duplicates",)},
    ),
    "default-joins-a-canceled-job": Plant(
        (Edit(unique_jobs, "_join_last_if_equal", "calls.is_given_up(job) or ", ""),),
        changes={"activities": ("start_duplicates", "cancel")},
    ),
    "joins-another-function": Plant(
        (Edit(Callee, "is_same", "self.function == other.function", "True"),),
        changes={"activities": ("start_duplicates",)},
    ),
    "retry-is-overtaken": Plant(
        (Edit(calls, "wait", " or call.uid in state.places", ""),),
        changes=_CALLS | {"functions": ("ordered",), "failure_rate": 0.3},
    ),
    "running-job-withdrawn": Plant(
        (
            Edit(
                cancel_and_pause, "withdraw", "lease is None and not job.attempt", "lease is None or not lease.begun"
            ),
        ),
        changes={"activities": ("withdraw",)},
    ),
    # chores
    "drain-reassigns-at-once": Plant(
        (Edit(executors, "_review_lease", "if executor is None or", "if state.drains or executor is None or"),),
        changes={"activities": ("start_call", "start_map", "drain")},
        seeds=(1,),
    ),
    "last-inputs-not-released": Plant(
        (Edit(settling, "release_slice", "state.chores.put(chore)", "pass"),),
        changes=_WORKFLOWS,
    ),
    "peers-not-stopped": Plant(
        (Edit(gangs, "review", "progress.gang.breaker is not None:", "not member.lease.begun:"),),
        changes={"activities": ("start_gang",), "failure_rate": 0.3},
    ),
    # workflows
    "suspended-after-last-step": Plant(
        (Edit(history, "is_wait_over", "state.workflows[uid].order <= after", "True"),),
        changes=_WORKFLOWS,
        seeds=(2,),
    ),
    "unclaimed-signal-lost": Plant(
        (Edit(rounds, "next_round_slice", "if step.number in unclaimed:", "if False:"),),
        changes=_WORKFLOWS,
    ),
    "grace-ignores-queued-steps": Plant(
        (Edit(grace, "_is_held_up", "uid in index.owned_in_line", "False"),),
        changes=CROWDED,
        seeds=(1,),
    ),
    "grace-begins-again": Plant(
        (Edit(grace, "run", "left_ms(state, job)", "options_of(state, job).grace_ms"),),
        changes=CROWDED,
    ),
    "grace-counts-outages": Plant(
        (Edit(calls, "stop_if_overdue", "grace.left_ms(state, job)", "False"),),
        changes=CROWDED | {"faults": ("outage", "elect"), "fault_rate": 0.015},
    ),
    "new-run-in-spare": Plant(
        (Edit(spare_quantum, "allowed_from_ms", "return 0", "return int(not workflow.attempt)"),),
        changes=CROWDED,
    ),
    "spare-granted-twice": Plant(
        (Edit(spare_processes, "_with_free_spare", " and not load.spare_allocations", ""),),
        changes=CROWDED,
    ),
    "freed-spare-wakes-nothing": Plant(
        (Edit(Planner, "_follow_call", "old.lease.seat.is_spare or ", ""),),
        changes=CROWDED,
    ),
    "move-reorders-calls": Plant(
        (
            Edit(
                upgrading,
                "upgrade",
                "state.workflows.put(progress)",
                "workflow_retries.begin_rewind(state, job.uid, move.rewind)",
            ),
        ),
        changes=MOVES | {"failure_rate": 0.03},
    ),
    "move-ends-a-snooze": Plant(
        (
            Edit(
                moved_calls,
                "replace_code",
                "calls.wait(state, call)",
                "calls.wait(state, replace(call, retry_at_ms=0))",
            ),
        ),
        changes=MOVES | {"has_apis": True},
        seeds=(9,),
    ),
    "moved-call-runs-old-code": Plant(
        (Edit(calls, "is_held_by_owner", "progress.moved_order and", "False and"),), changes=MOVES, seeds=(4,)
    ),
    # schedules
    "run-ignores-its-turn": Plant(
        (Edit(runs, "_is_next", "first_active(state, name) is None", "True"),),
        changes=_SCHEDULES,
    ),
    "backfill-ignores-other-runs": Plant(
        (Edit(backfills, "_has_room", "state.calls[uid].role is Role.BACKFILL", "True"),),
        changes=_SCHEDULES,
        seeds=(26,),
    ),
    "manual-run-replaced": Plant(
        (Edit(due_runs, "_overlapping_runs", "Role.REGULAR", "Role.MANUAL"),),
        changes=_SCHEDULES,
        seeds=(1,),
    ),
    # the planner
    "rate-ignores-grants": Plant(
        (Edit(limit_admission, "bucket_obstacle", " - index.unbegun[bucket]", ""),),
        changes=_CALLS | {"functions": ("rated",)},
    ),
    "plain-call-ignores-dedication": Plant(
        (Edit(fit, "mismatch", " or executor.dedication is not None", ""),),
        changes=_CALLS | {"functions": ("plain",), "has_dedications": True},
    ),
    "fraction-spans-devices": Plant(
        (Edit(gpus, "choose", " if free[device] >= share", " if free[device]"),),
        changes=_CALLS | {"functions": ("fraction",)},
        seeds=(3,),
    ),
    "freed-limit-wakes-nothing": Plant(
        (Edit(Planner, "_follow_call", "in old.holds:", "in ():"),),
        changes=_CALLS | {"functions": ("keyed", "capped")},
    ),
    # snoozes, pauses and costs
    "snooze-uses-a-retry": Plant(
        (Edit(retries, "retry_or_close", "lost_on=())", "lost_on=(), failures=call.failures + 1)"),),
        changes=APIS | {"failure_rate": 0.3},
    ),
    "snooze-does-not-wait": Plant(
        (Edit(retries, "retry_or_close", "lost_on=()), outcome.retry_after_ms", "lost_on=()), 0"),),
        changes=APIS,
    ),
    "snooze-shortens-a-pause": Plant(
        (Edit(limits, "pause_held", "until_ms <= ", "until_ms == "),), changes=APIS, seeds=(8,)
    ),
    "start-forgets-its-cost": Plant((Edit(limits, "count_start", "starts.cost + cost", "0"),), changes=APIS),
    "cost-ignores-grants": Plant(
        (Edit(cost_claims, "_free_at_ms", " + index.unbegun_cost[bucket]", ""),),
        changes=APIS,
    ),
    # full projects
    "new-runs-not-held": Plant(
        (Edit(quotas, "has_room_for_run", "used_bytes <= quota_bytes * Level.BEGIN // 16", "True"),),
        changes=TIGHT,
    ),
    "parents-block-children": Plant(
        (
            Edit(jobs, "create", "is_only_call(state, call)", "False"),
            Edit(quotas, "_with_reserve", "quota + reserve // 2", "quota"),
        ),
        changes=TIGHT | {"activities": ("start_workflow",), "activity_rate": 0.05},
        seeds=(5,),
    ),
    "child-held-back": Plant(
        (Edit(held_workflows, "is_new_run", " or call.owner", ""),),
        changes=TIGHT,
    ),
    # priorities and shares
    "lowest-priority-first": Plant(
        (Edit(Planner, "_visit_next", "max(priorities)", "min(priorities)"),),
        changes=BUSY,
    ),
    "prefetch-ignores-priorities": Plant(
        (Edit(Contenders, "first_contender", ".priority < holder.priority", ".priority != holder.priority"),),
        changes=BUSY,
        seeds=(1,),
    ),
    "prefetch-ignores-shares": Plant(
        (Edit(project_shares, "is_owed_slot", " or held < kept", ""),),
        changes=BUSY,
        seeds=(1,),
    ),
    "projects-take-plain-turns": Plant(
        (Edit(Planner, "_project_rank", "slots_per_weight(self._state, project)", "0"),),
        changes=BUSY,
    ),
    "functions-take-plain-turns": Plant(
        (Edit(Planner, "_slots_at", "slots_of(self._state, function)", "0"),),
        changes=BUSY,
    ),
    "keys-take-plain-turns": Plant(
        (Edit(Planner, "_slots_at", "slots_of(self._state, (function, keys))", "0"),),
        changes=BUSY,
    ),
    # leases
    "new-leader-forgets-long-leases": Plant(
        (Edit(Leases, "begin_term", "self.grant(uid, incarnation, now_s)", "self.grant(uid, incarnation, -1e3)"),),
        changes=LONG_LEASES,
        seeds=(1,),
    ),
    "shortest-lease-ends-the-executor": Plant(
        (Edit(long_leases, "end_expired", "if max(durations", "if min(durations"),),
        changes=LONG_LEASES,
        seeds=(20,),
    ),
    "shared-process-has-several-leases": Plant(
        (Edit(long_leases, "durations_ms", "uid: by_allocation[allocation]", "uid: state.calls[uid].lease.ttl_ms"),),
        changes=LONG_LEASES | {"functions": ("async",)},
        seeds=(240,),
    ),
    # time
    "expiry-lost-with-the-lease": Plant(
        (Edit(attempts, "_with_expiry", "expires_at_ms=lease.expires_at_ms", "expires_at_ms=0"),),
        changes=EXPIRING | {"faults": ("crash",), "fault_rate": 0.015},
        seeds=(7,),
    ),
    "outage-counted-in-part": Plant(
        (Edit(outages, "measure_gap", "Gap(confirmed_ms)", "Gap(min(confirmed_ms, 60_000))"),),
        changes=_OUTAGES,
    ),
    "one-clock-believed": Plant(
        (Edit(outages, "_confirmed_growth", "growths_ms[-readings.majority]", "growths_ms[-1]"),),
        changes=_OUTAGES,
        seeds=(1,),
    ),
    "disputed-outage-forgotten": Plant(
        (Edit(outages, "begin_term", "disputed_outage=gap.dispute", "disputed_outage=None"),),
        changes=_OUTAGES,
        seeds=(8,),
    ),
    # the masters
    "snapshot-not-captured": Plant(
        (
            Edit(entries, "encode_snapshot", "rows = [(table,", "rows = ((table,"),
            Edit(entries, "encode_snapshot", "in state.tables.values()]", "in state.tables.values())"),
        ),
        changes={"faults": ("take_snapshot", "restart_master", "elect"), "fault_rate": 0.05},
        seeds=(1,),
    ),
}
