"""Planted bugs in workflows; see tests.sim.raft.planted."""

from tests.sim.raft.planted import Edit, Plant
from tiflow.master.admission import starting
from tiflow.master.translation import published as batches
from tiflow.master.workflows import step_requests
from tiflow.replay import perform
from tiflow.replay.awaits import Awaits
from tiflow.replay.clock import Clock
from tiflow.replay.futures import Waiter
from tiflow.replay.history import WorkflowHistory
from tiflow.replay.loop import EventLoop
from tiflow.replay.replay import Replay
from tiflow.replay.upgrade_check import CheckedHistory
from tiflow.sched.actions import attempts, calls, cancel_and_pause, jobs
from tiflow.sched.actions.data import published
from tiflow.sched.actions.recovery import rebuild, unarchiving
from tiflow.sched.actions.repairs import upgrading, workflow_retries
from tiflow.sched.actions.repairs.repeated_steps import Selection
from tiflow.sched.actions.workflows import (
    children,
    deadlocks,
    history,
    process,
    rewinding,
    signals,
    steps,
    successors,
)
from tiflow.sched.state.state import State

_KILLS = {"kill": 0.03}
_RETRIES = {"retry": 0.06, "cancel": 0.004}
_RESTORES = {"back_up": 0.02, "restore": 0.01}
_REBUILDS = {"rebuild": 0.01}
_PARKS = {"parks": True, "retry": 0.06, "failures": 0.5}
_LIMITS = {"limits": True}
_REPEATS = {"repeats": 3, "last": [["fail"]], "archive": 0}
_UPGRADES = {"upgrades": True, "pause": 0.02, "retry": 0, "archive": 0}
_CANCELS = {"cancel": 0.002, "kill": 0.02, "guards": True}
_WAITING = _UPGRADES | {"signal": 0}
_INBOXES = {"inboxes": True}
_CALL = ["call", {}, [], 0]
_HANDLED = ["attempt", [_CALL], [["sleep", 0]], [], False]
_CHAIN = [
    ["submit", {}, [], 0],
    ["submit", {}, [0], 0],
    ["attempt", [["result", 0, None]], [["sleep", 0]], [], False],
]
_FAILURES = {"retry": 0.06, "failures": 0.5}
_VALUES = {"values": True}
#: a step that has failed, and so has kept its checkpoint, has the same number as a step of the next round
_ROUNDS = _VALUES | {"failures": 0.5, "first": [_HANDLED, _HANDLED, ["renew", [_HANDLED] * 3, None]]}
_RESENDS = {"reconnect": 0.02, "repeat_request": 0.05}
_FAILS_LAST = {"failures": 0.5, "first": [_HANDLED] * 3}
_PUBLISHES_KNOWN_STEP = Edit(
    process,
    "publish",
    "workflow = _admit_step(state, holder, spec)",
    """if _workflow_of(state, holder) and (holder.uid, spec.number) in state.steps:
        return published.publish(state, Published(holder.uid, spec.name, 0, (value,), 0))
    workflow = _admit_step(state, holder, spec)""",
)
_NEWEST_ATTEMPT = (
    "call_with_fence(state, author.fence) "
    "or next((one for one in state.calls.values() if one.request.key == author.key), None)"
)
_ASYNC = _KILLS | {"async": True}
_TIMES_OUT = [["timeout", 0.001, [["sleep", 5]]], ["call", {}], ["fail"]]
_ASYNC_CANCELS = _ASYNC | _CANCELS | {"failures": 0.5, "cleanups": True}
_GROUP_FAILS = _ASYNC | _FAILURES | {"async_first": [["branches", "group", [[["own"]], [["child", [["sleep", 5]]]]]]]}
_BRANCHES = [[["call", {}], ["call", {}]]] * 3


def _joined(join):
    return [["branches", join, _BRANCHES]]


def _plant(owner, function, before, after, changes=None, seed=0):
    return Plant((Edit(owner, function, before, after),), (seed,), changes or {})


PLANTS = {
    # the replay
    "step-before-confirmation": _plant(Replay, "_call_here", "self.history.confirm()", "pass"),
    "canceled-not-recorded": _plant(
        WorkflowHistory, "record_cancellation", "self.record(spec, JOB_CANCELED)", "pass", _CANCELS
    ),
    "canceled-too-early": _plant(WorkflowHistory, "check_canceled", "self.count < self._recorded", "False", _CANCELS),
    "canceled-swallowed": _plant(Replay, "finish", "if self.history.has_raised:", "if False:", _CANCELS),
    "cleanup-beside-calls": _plant(Replay, "begin", "if history.cancel_order:", "if False:", _CANCELS),
    "round-repeats-keys": _plant(Replay, "begin", "1, first.spec.round", "1, 0", _KILLS),
    "ends-by-number": _plant(Waiter, "completed", "key=history.order_of", "key=int", _KILLS),
    "replay-not-compared": _plant(WorkflowHistory, "next", "known is not None and", "False and", {"strays": 1}),
    "retry-repeats-handled-failures": _plant(
        Replay,
        "_kept_failures",
        "met_at.get(number, count) < count",
        "False",
        _FAILURES | {"first": [_HANDLED, _CALL] * 2},
    ),
    "retry-repeats-causes": _plant(
        Replay, "_kept_failures", "if number in kept", "if False", _FAILURES | {"first": [*_CHAIN, _CALL] * 2}
    ),
    "check-accepts-a-difference": _plant(
        CheckedHistory,
        "diverge",
        "difference(recorded.spec, instead)",
        "",
        _WAITING | {"first": [["call", {}, [], 0], ["signal", "a", None]] * 6},
        seed=6,
    ),
    "key-from-step-number": Plant((Edit(perform, "perform", "attempt.job_key, path", "attempt.job_key, number"),)),
    "fence-from-attempt": _plant(perform, "perform", "key, attempt.fence", "key, attempt.number", _RESTORES),
    # async workflows
    "branches-wake-by-number": _plant(
        Awaits,
        "_note_if_ended",
        "self._history.rank_of(number)",
        "number",
        _ASYNC | {"async_last": _joined("gather")},
    ),
    "branches-start-by-address": _plant(
        EventLoop,
        "_start_in_order",
        "dict.fromkeys(given)",
        "set(given)",
        _ASYNC | {"async_last": _joined("as_completed")},
    ),
    "clock-depends-on-the-replay": _plant(
        Clock,
        "read",
        "= history.steps[number].ended_at_ms -",
        "= max(one.ended_at_ms for one in history.steps.values()) -",
        _ASYNC,
    ),
    "cancel-hides-successes": _plant(
        Awaits,
        "_is_held",
        "self._history.is_late(number)",
        "self._history.count >= self._history._recorded",
        _ASYNC | _CANCELS,
    ),
    "lost-wait-takes-a-signal": _plant(
        Awaits, "remove_callback", "if not callbacks:", "if False:", _ASYNC | {"signal": 0.05}
    ),
    "retry-repeats-handled-timeouts": _plant(
        Awaits, "_expire", "if not timer.is_sleep:", "if False:", _ASYNC | _FAILURES | {"async_last": _TIMES_OUT}
    ),
    # the rule of cancellation
    "cancel-ignores-shields": _plant(
        calls, "stop_by_owner", " and not _is_left_to_function(state, call)", "", _ASYNC_CANCELS
    ),
    "steps-start-after-the-cancel": _plant(
        cancel_and_pause, "cancel_call", "holds_steps=True", "holds_steps=False", _ASYNC_CANCELS | {"crowded": True}
    ),
    "await-resumes-early": _plant(Awaits, "_stop", "if future.number in self._stopping", "if False", _ASYNC_CANCELS),
    "await-hides-failed-cleanup": _plant(Awaits, "_stop", "future.result()", "pass", _ASYNC_CANCELS, seed=26),
    "job-hides-failed-cleanup": _plant(
        calls, "close", "replace(outcome, caused_by=Code.CANCELED)", "Outcome(Code.CANCELED)", _ASYNC_CANCELS, seed=26
    ),
    "retry-keeps-canceled-siblings": _plant(
        Selection, "repeats", "self._may_lose_its_cause(step)", "False", _GROUP_FAILS
    ),
    # steps and signals
    "begun-twice": Plant(
        (
            Edit(process, "_admit_step", " or (holder.uid, spec.number) in state.steps", ""),
            Edit(step_requests, "_try_to_begin", "(holder.uid, spec.number) in state.steps", "False"),
        ),
        (0,),
        {"reconnect": 0.02, "repeat_request": 0.05},
    ),
    "needs-ignored": _plant(step_requests, "_sources_of", "in spec.needs", "in ()"),
    "suspended-too-late": _plant(history, "is_wait_over", "step is None or step.outcome is not None", "False"),
    "any-does-not-wake": _plant(steps, "end_step", "(ANY, step.number)", "(step.number,)", {"pass_time": 0.1}),
    "signal-taken-twice": _plant(signals, "deliver", 'value=b"", is_received=True, ', "", {"signal": 0.02}),
    "signal-accepted-twice": _plant(
        signals, "send_signal", "(job.uid, token) in state.signals", "False", {"signal": 0.05}
    ),
    "round-loses-signals": _plant(
        signals, "return_signal", "if step.signal and", "if False and", {"signal": 0.1}, seed=12
    ),
    "attempts-share-a-log": _plant(
        steps, "note_attempts", "call.attempt > progress.highest_attempt", "False", _RETRIES
    ),
    "children-not-canceled": _plant(calls, "stop_by_owner", "call.uid < owner.cleanup_from", "False", _CANCELS),
    "old-replay-goes-on": _plant(
        history, "is_outdated", "workflow.lease.fence < workflow.cleanup_from", "False", _CANCELS, seed=10
    ),
    "overtaken-process-resumes": _plant(
        history, "may_resume", "0 < fence == progress.suspended_fence", "fence > 0", _PARKS
    ),
    "canceled-process-resumes": _plant(history, "may_resume", "progress.cancel_order or", "", _PARKS | _CANCELS),
    "deadlock-not-found": _plant(deadlocks, "_reduce", "<= count", "< count", _LIMITS),
    # requests, late signals and the signals of starts
    "late-signal-lost": _plant(process, "record_step", "if may_continue and", "if False and", _INBOXES),
    "signal-after-the-end": _plant(
        signals, "_has_recorded_end", "newest.spec.kind == END", "False", _INBOXES, seed=4
    ),
    "reply-not-stored": _plant(signals, "store_reply", "if not signal.reply:", "if False:", _INBOXES, seed=4),
    "request-given-up-early": _plant(signals, "find_reply", "signal.is_received and", "", _INBOXES, seed=4),
    "start-signal-left-behind": _plant(
        calls, "close", "state.workflows[call.uid].has_start_signals", "False", _INBOXES
    ),
    "waiting-run-overtakes": _plant(successors, "pass_on_slice", "_waiting_run(state, run) or", "", _INBOXES),
    "start-signal-only-for-new-jobs": _plant(
        starting, "start", "if admitted.signal is not None:", "if admitted.signal and receipt.is_new:", _INBOXES
    ),
    # timed steps
    "timeout-fails-the-workflow": _plant(attempts, "_blame_step", "Code.TIMED_OUT, ", "None, ", {"timed": True}),
    "timeout-is-forgotten": _plant(Replay, "_call_here", " or self._crash_of(spec)", "", {"timed": True}),
    # retries and upgrades
    "switch-after-a-stale-check": _plant(
        workflow_retries,
        "check_digest",
        "move.digest != checked",
        "False",
        _UPGRADES | {"first": [_CALL, ["sleep", 5]] * 8},
        seed=15,
    ),
    "upgrade-while-running": _plant(
        upgrading,
        "_move_of",
        "job.phase is Phase.RUNNING or job.uid in state.index.owned_running",
        "False",
        _UPGRADES,
        seed=6,
    ),
    "upgrade-keeps-waiting-calls": _plant(
        calls,
        "is_held_by_owner",
        "progress.moved_order and",
        "False and",
        _WAITING | {"first": [["forward", "a"]] * 3},
        seed=5,
    ),
    "from-keeps-the-keys": _plant(Selection, "renews", "step.spec.kind in (CALL, SEND) and", "False and", _REPEATS),
    "signals-not-unarchived": _plant(
        unarchiving,
        "_store_parts",
        "else:",
        'elif table != "signals":',
        _RETRIES | {"archive": 0.1, "signal": 0.05},
    ),
    # checkpoints and published values
    "outdated-attempt-saves": _plant(
        batches, "_own_checkpoint", "call_with_fence(state, author.fence)", _NEWEST_ATTEMPT, _VALUES | _KILLS, seed=1
    ),
    "recorded-step-saves": _plant(
        batches, "_own_checkpoint", "(call.uid, task) in state.steps", "False", _VALUES, seed=2
    ),
    "older-save-wins": _plant(published, "save", "old.serial >= row.serial", "old.serial == row.serial", _VALUES),
    "batch-published-twice": _plant(published, "publish", "if row.key and", "if False and", _VALUES),
    "request-publishes-twice": Plant((_PUBLISHES_KNOWN_STEP,), (1,), _VALUES | _RESENDS),
    "replay-publishes-again": Plant(
        (_PUBLISHES_KNOWN_STEP, Edit(Replay, "publish", "spec.number not in self.history.steps", "True")),
        (1,),
        _VALUES | {"reconnect": 0, "repeat_request": 0, "change_leader": 0},
    ),
    "restart-not-marked": _plant(published, "publish", "restarts=restarts", "restarts=False", _VALUES | _KILLS),
    "checkpoint-leaks-into-next-round": Plant(
        (
            Edit(batches, "checkpoint_of", " or (row.key, row.digest) != (own.key, own.digest)", ""),
            Edit(published, "forget_old_values", "forget_checkpoints(state, uid)", "False"),
        ),
        (2,),
        _ROUNDS,
    ),
    "round-drops-newest-values": _plant(published, "forget_old_values", " - VALUES_KEPT", "", _ROUNDS),
    "from-keeps-checkpoints": _plant(
        rewinding, "rewind_slice", "if rewind.from_step and", "if False and", _VALUES | _REPEATS | _FAILS_LAST, seed=2
    ),
    "failure-deletes-checkpoint": _plant(
        process, "record_step", " and outcome.code is Code.SUCCEEDED", "", _VALUES | _FAILURES, seed=3
    ),
    "values-not-unarchived": _plant(
        unarchiving, "_store_parts", "else:", 'elif table != "published":', _VALUES | _FAILURES | {"archive": 0.1}
    ),
    # restores
    "child-key-from-revision": _plant(
        process, "_request_of_step", "workflow), spec.path", "workflow), state.revision", _RESTORES
    ),
    "key-from-uid": _plant(jobs, "start", "if token.is_idempotency_key:", "if False:", _RESTORES),
    "key-without-origin": _plant(jobs, "start", "state.cluster_row.origin,", '"",', {"start_empty": 0.01}),
    "rebuild-drops-keys": _plant(
        rebuild, "_at_beginning", " lost.request,", ' replace(lost.request, key=""),', _REBUILDS
    ),
    "child-not-adopted": _plant(children, "find_earlier", "job.request.key != request.key", "True", _REBUILDS),
    "fence-without-clock": _plant(State, "set_clock", "first_fence(clock.wall_ms)", "0", _RESTORES),
}
