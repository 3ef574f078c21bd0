"""Checks signals against the types that an app has declared with `tiflow.Signal`."""

from msgspec import MsgspecError, json, msgpack
from msgspec.structs import replace

from tiflow.base.counting import UNSAFE_KEYS, has_unsafe_keys
from tiflow.errors import InvalidArgument
from tiflow.master.work import payloads, steps
from tiflow.python.json_copy import with_named_floats
from tiflow.sched.actions import workflows
from tiflow.sched.actions.lookup import find_job, template_of
from tiflow.sched.state.calls import Call
from tiflow.sched.state.state import State
from tiflow.spec.deployed.json_arguments import convert_arguments, parse_json
from tiflow.spec.deployed.signatures import Parameter

STEPS_MAX = 20_000  #: the budget of one check, which runs in an action


def declared_for(state: State, job: Call) -> tuple[Parameter, ...]:
    """Return the typed signals of the version that a workflow runs, or will run."""
    template = template_of(state, job)
    if template is None or not template.is_workflow:
        return ()
    release = state.releases.get((template.name.partition("/")[0], template.version))
    if release is None:
        return ()
    return payloads.code_of(release).signals


def send(
    state: State, job_id: str, uid: int, token: str, name: str, data: bytes, *, is_of_start: bool = False
) -> None:
    """An action that checks and sends a signal. Raises InvalidArgument, and the errors of `workflows.send_signal`."""
    job = find_job(state, job_id, uid)
    signal = next((one for one in declared_for(state, job) if one.name == name), None)
    if signal is not None and (job.uid, token) not in state.signals:
        _check(signal, data)
    workflows.send_signal(state, job_id, uid, token, name, steps.signal_value(data), is_of_start=is_of_start)


def _check(signal: Parameter, data: bytes) -> None:
    key = f"signal {signal.name}"
    try:
        if has_unsafe_keys(data):
            raise ValueError(f"it {UNSAFE_KEYS}")
        value = msgpack.decode(data)
        if isinstance(value, msgpack.Ext):  # only its sender and the workflow can load a pickle
            return
        text = json.encode(with_named_floats(value))
    except (MsgspecError, ValueError, TypeError, RecursionError) as error:
        raise InvalidArgument(f"{key}: the value cannot be read: {error}") from None
    convert_arguments([replace(signal, name=key)], [parse_json(text)], {}, steps_max=STEPS_MAX)
