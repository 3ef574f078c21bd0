"""Lets decoded rows share the objects of equal values, which saves hundreds of bytes for each call or step."""

from functools import lru_cache

from msgspec.structs import force_setattr

from tiflow.sched.state.calls import Call, Code, Kind, PastAttempt
from tiflow.sched.state.index import shared_step_key
from tiflow.sched.state.queues import sched_class_of
from tiflow.sched.state.state import State
from tiflow.sched.state.table import Change
from tiflow.spec.model import DEFAULT_PROJECT
from tiflow.spec.steps import SIGNAL, SLEEP, StepSpec

# Each cache returns the first object that it has seen of a value. `sys.intern` would never free it in Python 3.12.
_shared_text = lru_cache(maxsize=4_096)(str)
_shared_number = lru_cache(maxsize=1_024)(int)
#: The planner keeps the keys from the leader's transaction, so they are shared before they are encoded too.
shared_keys = lru_cache(maxsize=1_024)(tuple[str, ...])


@lru_cache(maxsize=256)
def _shared_spec(spec: StepSpec) -> StepSpec:
    return spec


def _keys_of_queue(state: State, call: Call) -> tuple[str, ...]:
    """Return a call's limit keys as the tuple that its queue already uses. A cache could not hold all queues."""
    queue = state.index.sched_classes.get(sched_class_of(call), {}).get(call.keys)
    if queue is None:
        return shared_keys(call.keys)
    return state.calls[queue.head].keys


def share_values(state: State, changes: dict[str, list[Change]]) -> None:
    """Replace values in newly decoded rows with equal objects that other rows already use."""
    attempts: list[PastAttempt] = []
    new_workflows: dict[int, Call] = {}
    for _, old, call in changes.get("calls", ()):
        if call is None:
            continue
        if old is None:
            request = call.request
            force_setattr(request, "function", _shared_text(request.function))
            force_setattr(request, "by", _shared_text(request.by))
            force_setattr(request, "author", _shared_text(request.author))
            force_setattr(call, "submitted_at_ms", _shared_number(call.submitted_at_ms))
            if call.kind is Kind.WORKFLOW:
                new_workflows[call.uid] = call
            if request.project is not DEFAULT_PROJECT:
                force_setattr(request, "project", _shared_text(request.project))
            if request.delay_ms:
                force_setattr(request, "delay_ms", _shared_number(request.delay_ms))
                force_setattr(call, "start_at_ms", _shared_number(call.start_at_ms))
        if call.author:
            force_setattr(call, "author", _shared_text(call.author))
        if call.keys:
            force_setattr(call, "keys", _keys_of_queue(state, call))
        if call.attempts:
            force_setattr(call, "version", _shared_text(call.version))
            force_setattr(call, "started_at_ms", _shared_number(call.started_at_ms))
            attempts += call.attempts

    for position, (_, old, step) in enumerate(changes.get("steps", ())):
        if step is None:
            continue
        attempts += step.attempts
        force_setattr(step, "ended_at_ms", _shared_number(step.ended_at_ms))
        if old is not None:
            continue
        if step.uid in state.calls:
            force_setattr(step, "uid", state.calls[step.uid].uid)
            changes["steps"][position] = shared_step_key((step.uid, step.number)), None, step
        force_setattr(step, "size_bytes", _shared_number(step.size_bytes))
        force_setattr(step, "project", _shared_text(step.project))
        force_setattr(step, "began_at_ms", _shared_number(step.began_at_ms))
        spec = step.spec
        force_setattr(spec, "kind", _shared_text(spec.kind))
        force_setattr(spec, "name", _shared_text(spec.name))
        force_setattr(spec, "line", _shared_text(spec.line))
        if spec.kind in (SIGNAL, SLEEP):  # a wait has no arguments, so it is usually the same in each workflow
            force_setattr(step, "spec", _shared_spec(spec))

    for position, (_, old, workflow) in enumerate(changes.get("workflows", ())):
        if workflow is not None and (call := state.calls.get(workflow.uid) or new_workflows.get(workflow.uid)):
            force_setattr(workflow, "uid", call.uid)
            force_setattr(workflow, "size_bytes", _shared_number(workflow.size_bytes))
            changes["workflows"][position] = workflow.uid, old, workflow

    for attempt in attempts:
        force_setattr(attempt, "executor", _shared_text(attempt.executor))
        force_setattr(attempt, "incarnation", _shared_number(attempt.incarnation))
        force_setattr(attempt, "granted_at_ms", _shared_number(attempt.granted_at_ms))
        force_setattr(attempt, "ended_at_ms", _shared_number(attempt.ended_at_ms))
        force_setattr(attempt, "memory_bytes", _shared_number(attempt.memory_bytes))
        force_setattr(attempt, "version", _shared_text(attempt.version))
        force_setattr(attempt, "message", _shared_text(attempt.message))
        if attempt.code is Code.GIVEN_BACK:  # a suspended workflow's time is measured in milliseconds
            force_setattr(attempt, "run_us", _shared_number(attempt.run_us))
