"""The specs of the tasks and jobs that a workflow starts. They get its code, files, packages and secrets."""

import os
from collections.abc import Callable, Mapping
from typing import Any

from msgspec.structs import replace

from tiflow.errors import InvalidArgument
from tiflow.python import calls, pickler, running
from tiflow.python.runner import Function, callable_of
from tiflow.python.running import Attempt
from tiflow.python.specs import group_spec
from tiflow.python.workflows import Arguments, name_of, with_items, with_jobs
from tiflow.spec.call_options import recorded
from tiflow.spec.field_errors import InvalidField
from tiflow.spec.job_file import job_spec
from tiflow.spec.model import MASTER_GROUP, Call, Files, GroupSpec, JobSpec, Python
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
    return _group(master, replace(work, code=b""), options)  # the leader adds the code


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
    group = _group(attempt.spec, replace(work, deployed=""), given)
    spec = job_spec((with_items(group, MASTER_GROUP, [item]),), given, open=True, call=call)
    if id:
        check_starts_at_once(spec, "a child workflow", "call tiflow.sleep first, or start the workflow in a task")
    return spec


def _group(master: GroupSpec, work: Python, options: Mapping[str, Any]) -> GroupSpec:
    _check_files(master.files or Files(""), work.function, options)
    group = group_spec(MASTER_GROUP, work, {**options, "working_dir": ""})
    packages = group.packages or master.packages
    if packages is not None and packages.file:
        if os.path.basename(packages.file) != os.path.basename(master.packages.file if master.packages else ""):
            raise InvalidArgument(f"packages of {work.function}: give this file to the job, or list the packages")
        packages = master.packages
    roles = ["value", "pack", "file"]
    if packages == master.packages:
        roles.append("packages")
    return replace(
        group,
        files=master.files,
        directory=master.directory,
        packages=packages,
        secrets=master.secrets | group.secrets,
        env=master.env | group.env,
        setup=group.setup or master.setup,
        keep_warm_ms=group.keep_warm_ms if "keep_warm" in options else master.keep_warm_ms,
        isolated=options.get("isolated", master.isolated),
        attachments=tuple(one for one in master.attachments if not one.stop and one.role in roles),
    )


def _check_files(sent: Files, function: str, options: Mapping[str, Any]) -> None:
    """Only the client that has started the workflow could send files, so the options must name the same ones."""
    reason = f"{function} can only get the files that were sent with its workflow; give the workflow this option"
    if directory := options.get("working_dir"):
        # a path such as `Path(__file__).parent` names the copy in this process
        candidates = {os.path.normpath(os.path.join(base, directory)) for base in (sent.base, os.getcwd())}
        if directory.startswith("~"):  # only the client knows its home directory
            below_home = os.path.normpath("/" + directory.partition("/")[2]).rstrip("/")
            if sent.working_dir.endswith(below_home):
                candidates.add(sent.working_dir)
        if not sent.working_dir or candidates.isdisjoint((sent.working_dir, running.working_dir)):
            raise InvalidField("working_dir", reason, directory)
    if any(pattern not in sent.inputs for pattern in options.get("inputs", ())):
        raise InvalidField("inputs", reason, options["inputs"])
