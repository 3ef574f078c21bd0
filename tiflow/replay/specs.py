"""The specs of the tasks and jobs that a workflow starts. They get its code, files, packages and secrets."""

import os
import sys
from collections.abc import Callable, Mapping
from typing import Any

from msgspec.structs import replace

from tiflow.errors import InvalidArgument
from tiflow.python import calls, pickler
from tiflow.python.runner import Function, callable_of
from tiflow.python.specs import group_spec
from tiflow.python.workflows import Arguments, name_of, with_items, with_jobs
from tiflow.spec.job_file import job_spec
from tiflow.spec.model import MASTER_GROUP, GroupSpec, JobSpec, Python
from tiflow.spec.options import STEP, check_options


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
