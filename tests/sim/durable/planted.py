"""Planted bugs in workflows; see tests.sim.raft.planted."""

from tests.sim.raft.planted import Edit, Plant
from tiflow.master.archive import takeover
from tiflow.master.leader import dispatch
from tiflow.replay import entry, perform
from tiflow.replay.check import CheckLedger
from tiflow.replay.futures import Waiter
from tiflow.replay.ledger import Ledger
from tiflow.replay.replay import Replay
from tiflow.sched.apply import jobs, repairs, step_retry, steps, tasks
from tiflow.sched.apply.archiving import unarchive
from tiflow.sched.plan import deadlocks
from tiflow.sched.state import snapshot
from tiflow.sched.state.grants import Grants

_KILLS = {"kill": 0.03}
_RETRIES = {"retry": 0.06, "cancel": 0.004}
_RESTORES = {"back_up": 0.02, "restore": 0.01}
_REBUILDS = {"rebuild": 0.01}
_LIMITS = {"limits": True}
_REPEATS = {"repeats": 3, "last": [["fail"]], "archive": 0}
_UPGRADES = {"upgrades": True, "pause": 0.02, "retry": 0, "archive": 0}
_CANCELS = {"cancel": 0.002, "kill": 0.02, "guards": True}
PLANTS = {
    "canceled-not-recorded": Plant(
        (Edit(Ledger, "check_canceled", "if known is None:", "if False:"),), changes=_CANCELS, seeds=(0,)
    ),
    "canceled-too-early": Plant(
        (Edit(Ledger, "check_canceled", "self.count < self._recorded", "False"),), changes=_CANCELS, seeds=(0,)
    ),
    "canceled-swallowed": Plant(
        (Edit(Replay, "finish", "self.ledger.has_raised", "False"),), changes=_CANCELS, seeds=(1,)
    ),
    "cleanup-beside-calls": Plant(
        (Edit(Replay, "begin", "if ledger.cancel_order:", "if False:"),), changes=_CANCELS, seeds=(3,)
    ),
    "children-not-canceled": Plant((Edit(jobs, "cancel", "steps.open_steps()", "()"),), changes=_CANCELS, seeds=(1,)),
    "old-replay-goes-on": Plant((Edit(jobs, "cancel", "state.next_placement", "0"),), changes=_CANCELS, seeds=(1,)),
    "round-repeats-keys": Plant((Edit(Replay, "begin", "1, first.spec.round", "1, 0"),), changes=_KILLS, seeds=(1,)),
    "round-keeps-groups": Plant((Edit(steps, "begin_round", "groups[1:]", "()"),), changes=_KILLS, seeds=(1,)),
    "round-loses-signals": Plant(
        (Edit(steps, "_carry_signals", "steps.steps.get, unreceived", "steps.steps.get, ()"),),
        changes={"signal": 0.1},
        seeds=(1,),
    ),
    "switch-after-a-stale-check": Plant(
        (Edit(repairs, "_require_check", "plan_digest(state, plan) != checked", "False"),),
        changes=_UPGRADES,
        seeds=(26,),
    ),
    "upgrade-while-running": Plant(
        (Edit(repairs, "plan_upgrade", "move.job.uid in state.of_job", "False"),), changes=_UPGRADES, seeds=(3,)
    ),
    "upgrade-forgets-children": Plant(
        (Edit(repairs, "upgrade_job", "for move in plan:", "for move in plan[:1]:"),), changes=_UPGRADES, seeds=(20,)
    ),
    "upgrade-keeps-waiting-calls": Plant(
        (
            Edit(
                repairs,
                "upgrade_job",
                "_upgrade(draft, move, command.token)",
                "draft.jobs[move.job.id] = _moved(draft, move)",
            ),
        ),
        changes=_UPGRADES | {"first": [["forward", "a"]] * 3, "signal": 0},
        seeds=(0,),
    ),
    "from-keeps-the-keys": Plant(
        (Edit(step_retry, "renewed_keys", "has_succeeded or step.child_id", "step.child_id"),),
        changes=_REPEATS,
        seeds=(0,),
    ),
    "check-accepts-a-difference": Plant(
        (Edit(CheckLedger, "diverge", "difference(recorded.spec, instead)", ""),),
        changes=_UPGRADES | {"first": [["call", {}, [], 0], ["signal", "a", None]] * 6, "signal": 0},
        seeds=(1,),
    ),
    "rate-forgets-grants": Plant(
        (Edit(Grants, "_unstarted", "usage.unstarted.get(bucket[1], 0)", "0"),), changes=_LIMITS, seeds=(1,)
    ),
    "limit-not-held": Plant(
        (Edit(Grants, "held", "usage.held.get(bucket[1], 0)", "0"),), changes=_LIMITS, seeds=(0,)
    ),
    "deadlock-not-found": Plant(
        (Edit(deadlocks, "_stuck_buckets", "<= count", "< count"),), changes=_LIMITS, seeds=(0,)
    ),
    "outcome-replaced": Plant(
        (Edit(steps, "_end_steps", "step is None or step.outcome is not None", "step is None"),),
        changes=_KILLS | {"repeat_request": 0.05},
        seeds=(0,),
    ),
    "begun-twice": Plant(
        (Edit(steps, "record_steps", "not any(draft.step(job.uid, spec.number) for spec in command.begin)", "True"),),
        changes={"reconnect": 0.02},
        seeds=(0,),
    ),
    "recorded-task-runs-again": Plant(
        (Edit(entry, "_run_step", "known and known[0].outcome is not None", "False"),), changes=_KILLS, seeds=(20,)
    ),
    "attempt-repeated": Plant(
        (Edit(steps, "_begin_tasks", "master_attempt if command.has_failed else ", ""),),
        changes={"failures": 0.5},
        seeds=(2,),
    ),
    "retry-resets-attempts": Plant(
        (Edit(step_retry, "drop_calls", "removed_attempt=attempt", "removed_attempt=0"),),
        changes=_RETRIES,
        seeds=(4,),
    ),
    "needs-ignored": Plant((Edit(steps, "_release", "met < len(needs) or ", ""),), seeds=(0,)),
    "suspended-too-late": Plant(
        (
            Edit(
                steps, "suspend_job", "has_ended(draft.state, placement.uid, command.awaits, command.after)", "False"
            ),
        ),
        changes={"pass_time": 0.1},
        seeds=(10,),
    ),
    "any-does-not-wake": Plant(
        (Edit(steps, "_end_steps", "(ANY, number)", "(number,)"),), changes={"pass_time": 0.1}, seeds=(11,)
    ),
    "signal-taken-twice": Plant(
        (Edit(steps, "_begin", " and not signal.is_taken", ""),), changes={"signal": 0.02}, seeds=(10,)
    ),
    "signal-accepted-twice": Plant(
        (Edit(steps, "send_signal", "command.token in steps.signals", "False"),),
        changes={"signal": 0.05},
        seeds=(1,),
    ),
    "ends-by-number": Plant(
        (Edit(Waiter, "completed", "key=ledger.order_of", "key=int"),), changes=_KILLS, seeds=(2,)
    ),
    "replay-not-compared": Plant(
        (Edit(Ledger, "next", "known is not None and", "False and"),), changes={"strays": 1}, seeds=(0,)
    ),
    "retry-repeats-handled-failures": Plant(
        (Edit(Replay, "_kept_failures", "met_at.get(number, count) < count", "False"),),
        changes=_RETRIES,
        seeds=(27,),
    ),
    "retry-repeats-causes": Plant(
        (Edit(Replay, "_kept_failures", "if number in kept", "if False"),),
        changes=_RETRIES | {"failures": 0.5},
        seeds=(11,),
    ),
    "cancel-after-retry": Plant(
        (Edit(jobs, "cancel_job", "not command.if_orphan", "True"),), changes={"retry": 0.3}, seeds=(12,)
    ),
    "signals-not-unarchived": Plant(
        (Edit(unarchive, "_parts", "steps.signals.values()", "()"),),
        changes=_RETRIES | {"archive": 0.1, "signal": 0.05},
        seeds=(9,),
    ),
    "snapshot-without-signals": Plant(
        (Edit(snapshot, "_load_signals", "state.steps.write_signal(uid, signal)", "pass"),),
        changes={"snapshot": 0.02, "signal": 0.02},
        seeds=(0,),
    ),
    "child-key-from-revision": Plant(
        (Edit(steps, "_begin_child", "parent.key, step.path", "parent.key, draft.state.revision"),),
        changes=_RESTORES,
        seeds=(3,),
    ),
    "key-from-submission-time": Plant(
        (Edit(jobs, "submit_once", '"job", spec.id, token', '"job", spec.id, token, state.wall_ms'),),
        changes=_RESTORES,
        seeds=(1,),
    ),
    "key-from-step-number": Plant((Edit(perform, "perform", "attempt.job_key, path", "attempt.job_key, number"),)),
    "key-without-token": Plant(
        (Edit(jobs, "submit_once", '"job", spec.id, token', '"job", spec.id'),),
        changes={"reuse_id": 0.1},
        seeds=(0,),
    ),
    "key-without-origin": Plant(
        (Edit(jobs, "submit_once", 'state.origin, spec.project, "job"', 'spec.project, "job"'),),
        changes={"start_empty": 0.01},
        seeds=(1,),
    ),
    "rebuild-drops-keys": Plant(
        (Edit(takeover, "restore_command", "key=row.job_key", "key=row.id"),), changes=_REBUILDS, seeds=(1,)
    ),
    "child-not-adopted": Plant(
        (Edit(steps, "_begin_child", "child.key != key", "True"),), changes=_REBUILDS, seeds=(0,)
    ),
    "fence-from-attempt": Plant(
        (Edit(perform, "perform", "key, attempt.fence", "key, attempt.number"),), changes=_RESTORES, seeds=(1,)
    ),
    "fence-without-clock": Plant(
        (Edit(tasks, "place_tasks", "command.first_id", "0"),), changes=_RESTORES, seeds=(1,)
    ),
    "restored-placement-starts": Plant(
        (Edit(dispatch, "predates_restore", "bool(state.histories)", "False"),), changes=_RESTORES, seeds=(0,)
    ),
}
