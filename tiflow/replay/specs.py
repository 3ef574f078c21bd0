"""The specs of the tasks and jobs that a workflow starts. They get its code, files, packages and secrets."""

import os
import re
import sys
from collections.abc import Callable, Mapping, Sequence
from typing import Any, TypeGuard

from msgspec.structs import replace

from tiflow.errors import InvalidArgument
from tiflow.python import calls, pickler
from tiflow.python.runner import Function, callable_of
from tiflow.python.specs import group_spec
from tiflow.replay.data import Arguments
from tiflow.spec.items import items_encode
from tiflow.spec.job_file import job_spec
from tiflow.spec.model import MASTER_GROUP, GroupSpec, JobSpec, Python
from tiflow.spec.options import SCHEDULE_KINDS, STEP, WORKFLOW, check_options

NAME_CHARS_MAX = 60


def name_of(function: Callable[..., Any]) -> str:
    """Return a name that can be part of an id."""
    name = getattr(function, "__name__", None) or type(function).__name__
    return re.sub(r"[^A-Za-z0-9_]", "", name).lstrip("_")[:NAME_CHARS_MAX] or "step"


def work_of(master: GroupSpec, function: Callable[..., Any]) -> Python:
    """Name a function if the code of the job has it, and otherwise pickle it. Raises the errors of pickling."""
    module, name = getattr(function, "__module__", ""), getattr(function, "__qualname__", name_of(function))
    is_in_code = calls.has_name(function) or (
        module == "__main__" and vars(sys.modules[module]).get(name) is function
    )
    functions = () if is_in_code else (pickler.dump_for_call(function)[0],)
    assert isinstance(master.work, Python)
    return replace(master.work, function=f"{module}:{name}", functions=functions)


def group_of_steps(master: GroupSpec, work: Python, options: Mapping[str, Any]) -> GroupSpec:
    """Return a group without tasks. `options`: `Options`. Raises InvalidArgument."""
    return _group(master, replace(work, code=b""), check_options(options, STEP))  # the leader adds the code


def with_items(group: GroupSpec, name: str, items: Sequence[Arguments]) -> GroupSpec:
    blobs = tuple(one for index, item in enumerate(items) for one in item.attachments(index))
    return replace(
        group, name=name, count=len(items), items=items_encode(items), attachments=group.attachments + blobs
    )


def child(master: GroupSpec, workflow: Function, item: Arguments, id: str = "") -> JobSpec:
    """Return the job of a workflow; `id` is its default id. Raises InvalidArgument, and the errors of pickling."""
    function = callable_of(workflow)
    given = with_jobs(workflow, lambda follow_up: child(master, follow_up, Arguments()))
    if id:
        given.setdefault("id", id)
    given["labels"] = {"function": name_of(function), **given.get("labels", {})}  # the leader adds the version
    return job_spec(
        (with_items(_group(master, work_of(master, function), given), MASTER_GROUP, [item]),), given, open=True
    )


def is_workflow(value: object) -> TypeGuard[Function]:
    return isinstance(value, Function) and value.is_workflow


def with_jobs(workflow: Function, spec_of: Callable[[Function], JobSpec]) -> dict[str, Any]:
    """Return the options for the job of a workflow, with specs for the workflows in `on_failure` and `on_success`."""
    options = {name: value for name, value in workflow.explicit_options.items() if name not in SCHEDULE_KINDS}
    jobs = {key: job for key in ("on_failure", "on_success") if is_workflow(job := options.get(key))}
    return check_options({**options, **{key: spec_of(job) for key, job in jobs.items()}}, WORKFLOW)


def _group(master: GroupSpec, work: Python, options: Mapping[str, Any]) -> GroupSpec:
    group = group_spec(MASTER_GROUP, work, {**options, "working_dir": ""})
    packages = group.packages or master.packages
    if options.get("working_dir") and master.files is None:
        raise InvalidArgument(f"working_dir of {work.function}: steps get the files of their job; give it to that")
    if packages is not None and packages.file:
        if os.path.basename(packages.file) != os.path.basename(master.packages.file if master.packages else ""):
            raise InvalidArgument(f"packages of {work.function}: give this file to the job, or list the packages")
        packages = master.packages
    roles = ("value", "pack", "file", *["packages"] * (packages == master.packages))
    return replace(
        group,
        files=master.files,
        directory=master.directory,
        packages=packages,
        secrets=master.secrets | group.secrets,
        env=master.env | group.env,
        setup=group.setup or master.setup,
        keep_warm_ms=group.keep_warm_ms if "keep_warm" in options else master.keep_warm_ms,
        attachments=tuple(one for one in master.attachments if not one.stop and one.role in roles),
    )
