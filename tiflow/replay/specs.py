"""The specs of the tasks and jobs that a workflow starts. They get its code, files, packages and secrets."""

from collections.abc import Callable, Mapping
from typing import Any

from msgspec.structs import replace

from tiflow.python import calls
from tiflow.python.pickling import pickler
from tiflow.python.runner import Function, callable_of
from tiflow.python.running import Attempt
from tiflow.python.specs import dependent_group
from tiflow.python.workflows import Arguments, name_of, with_items, with_jobs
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
    given = with_jobs(workflow, lambda follow_up: child(attempt, follow_up, Arguments()))
    if given.get("project", attempt.project) != attempt.project:
        reason = f"a child belongs to the project of its parent, {attempt.project}; remove it, or start it in a task"
        raise InvalidField("project", reason, given["project"])
    if id:
        given.setdefault("id", id)
    given["labels"] = {"function": name_of(function), **given.get("labels", {})}  # the leader adds the version
    work = work_of(attempt, function)
    call = None
    if work.deployed:  # a retry may move the child to another version; the leader looks up its name in the app
        own = {name: given[name] for name in workflow.caller_options if name in given}
        call = recorded(Call(), workflow.caller_options, own)
    group = dependent_group(attempt.spec, replace(work, deployed=""), given)
    group = replace(group, scheduled=attempt.spec.scheduled)
    spec = job_spec((with_items(group, MASTER_GROUP, [item]),), given, open=True, call=call)
    if id:
        check_starts_at_once(spec, "a child workflow", "call tiflow.sleep first, or start the workflow in a task")
    return spec
