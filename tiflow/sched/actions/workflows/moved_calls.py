"""Gives new code to the waiting calls of a workflow that has moved to another version (decisions/versions.md).

The request of a step holds its function, its options and its pickled arguments, and only the workflow's function can
produce these. So a move leaves the calls where they are, and merely keeps them from starting. The next replay sends
each of these steps again, and the new request replaces the old request in the same row.

A call thus keeps its uid and everything else that it knows, without a list of what to copy: its place in a queue and
under ordered limits, its snooze or backoff, its attempts, its priority and its checkpoint.
"""

from collections.abc import Sequence

from msgspec import msgpack
from msgspec.structs import replace

from tiflow.sched.actions import calls, inputs, jobs
from tiflow.sched.actions.inputs import InputSource
from tiflow.sched.actions.lookup import find_template, options_of
from tiflow.sched.actions.quotas import Level, check_quota
from tiflow.sched.actions.workflows.steps import end_step, put_step
from tiflow.sched.state import sizes
from tiflow.sched.state.calls import Call, CallRequest, Code, Outcome
from tiflow.sched.state.state import State
from tiflow.security.principal import lesser_author
from tiflow.spec.steps import StepSpec

#: The held calls may be what fills their project, and they cannot end without their new code.
LEVEL = Level.DONE


def replace_code(
    state: State, call: Call, spec: StepSpec, request: CallRequest, sources: Sequence[InputSource]
) -> None:
    """Give a step's waiting call the request from its workflow's new version. See `jobs.start` for the errors."""
    workflow, old = state.calls[call.owner], call.request
    request = replace(request, key=old.key)
    request_bytes = len(msgpack.encode(request))
    check_quota(state, request.project, LEVEL, request_bytes - call.request_bytes)
    template = find_template(state, request, workflow.version)
    call = replace(call, request=request, request_bytes=request_bytes, version="", is_pinned=False)
    if template.version == workflow.version:
        call = replace(call, version=workflow.version, is_pinned=True)
    jobs.check_keys(state, call, template, options_of(state, call), workflow)

    step = state.steps[workflow.uid, call.position]
    if spec.needs != step.spec.needs:  # a replay does not compare all arguments, so it may pass other futures
        inputs.unlink(state, call.uid)
        call = jobs.with_inputs(state, call, inputs.link(state, call.uid, request.project, sources))
        if request.author:
            call = replace(call, author=lesser_author(call.author, inputs.author_of(state, sources)))
        step = replace(step, spec=replace(step.spec, needs=spec.needs))
    put_step(state, replace(step, size_bytes=sizes.step_bytes(step)))  # its new order releases the call
    calls.wait(state, call)
    if (old.function, "") not in state.index.template_uses:
        calls.free_template(state, old.function)


def end_without_code(state: State, call: Call, outcome: Outcome, cause: int) -> None:
    """End a step that the new version cannot send, for example because its arguments can no longer be pickled."""
    step = state.steps[call.owner, call.position]
    end_step(state, replace(step, attempts=call.attempts, cause=cause), outcome)
    calls.stop(state, call, Outcome(Code.OWNER_ENDED))
