"""The specs of the tasks and jobs that a workflow starts. They get its code, files, packages and secrets."""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from msgspec import msgpack
from msgspec.structs import replace

from tiflow.python import calls
from tiflow.python.encoding import ARGUMENTS, encode_plain
from tiflow.python.pickling import pickler
from tiflow.python.runner import Function, callable_of
from tiflow.python.running import Attempt
from tiflow.python.specs import dependent_group
from tiflow.python.workflows import PLAIN_BYTES_MAX, Arguments, name_of, with_items, with_jobs
from tiflow.spec.data.items import items_encode
from tiflow.spec.deployed.call_options import recorded
from tiflow.spec.field_errors import InvalidField
from tiflow.spec.job_file import job_spec
from tiflow.spec.model import MASTER_GROUP, Call, GroupSpec, JobSpec, Python
from tiflow.spec.validate import check_starts_at_once


def work_of(attempt: Attempt, function: Callable[..., Any]) -> Python:
    """Name a function if the code of the job has it, and otherwise pickle it. Raises the errors of pickling."""
    module, name = getattr(function, "__module__", ""), getattr(function, "__qualname__", name_of(function))
    is_in_code = calls.has_name(function) or (module == "__main__" and attempt.definitions.get(name) is function)
    functions = () if is_in_code else (pickler.dump_for_call(function)[0],)
    if attempt.functions is not None:
        attempt.functions[f"{module}:{name}", functions] = function
    assert isinstance(attempt.spec.work, Python)
    return replace(attempt.spec.work, function=f"{module}:{name}", functions=functions)


def group_of_steps(master: GroupSpec, work: Python, options: Mapping[str, Any]) -> GroupSpec:
    """Return a group without tasks for checked options. Raises InvalidArgument."""
    group = dependent_group(master, replace(work, code=b""), options)  # the leader adds the code
    return replace(group, scheduled=master.scheduled)


def child(attempt: Attempt, workflow: Function, item: Arguments, id: str = "") -> JobSpec:
    """Return the job of a workflow; `id` is its default id. Raises InvalidArgument, and the errors of pickling."""
    function = callable_of(workflow)
    given = _job_options(attempt, workflow, id)
    work = work_of(attempt, function)
    call = None
    is_detached = bool(id) and not item.is_child
    if work.deployed and not is_detached:  # a retry may move the child to another version of the app
        own = {name: given[name] for name in workflow.caller_options if name in given}
        call = recorded(Call(), workflow.caller_options, own)
    group = dependent_group(attempt.spec, replace(work, deployed=""), given)
    group = replace(group, scheduled=attempt.spec.scheduled)
    spec = job_spec((with_items(group, MASTER_GROUP, [item]),), given, open=True, call=call)
    if item.is_child:
        check_starts_at_once(spec, "a child workflow", "call tiflow.sleep first, or use `start`")
    return spec


def started_call(attempt: Attempt, task: Function, args: Any, kwargs: Any, id: str) -> JobSpec:
    """Return the job of a task that a workflow starts. Raises InvalidArgument, and the errors of pickling."""
    function, given = callable_of(task), _job_options(attempt, task, id)
    work = replace(work_of(attempt, function), durable=False, deployed="")
    plain = encode_plain([list(args), kwargs])
    if plain is None or len(plain) > PLAIN_BYTES_MAX:
        function, plain = partial(function, *args, **kwargs), msgpack.encode([[], {}])
    if not calls.has_name(function):
        work = replace(work, functions=(pickler.dump_for_call(function)[0],))
    if attempt.functions is not None:
        attempt.functions[work.function, work.functions] = function
    group = replace(dependent_group(attempt.spec, work, given), scheduled=attempt.spec.scheduled)
    group = replace(group, name="main", count=1, items=items_encode([msgpack.Ext(ARGUMENTS, plain)]))
    return job_spec((group,), given, is_call=True)


def _job_options(attempt: Attempt, function: Function, id: str) -> dict[str, Any]:
    given = with_jobs(function, lambda follow_up: child(attempt, follow_up, Arguments()))
    if given.get("project", attempt.project) != attempt.project:
        reason = f"a child belongs to the project of its parent, {attempt.project}; remove it, or start it in a task"
        raise InvalidField("project", reason, given["project"])
    if id:
        given.setdefault("id", id)
    name = name_of(callable_of(function))
    given["labels"] = {"function": name, **given.get("labels", {})}  # the leader adds the version
    return given
