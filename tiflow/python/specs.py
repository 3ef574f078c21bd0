"""Builds the task specs that Python code submits, in a client or in a task."""

import os
from collections.abc import Mapping
from typing import Any

from msgspec.structs import replace

from tiflow.compat import wire
from tiflow.errors import InvalidArgument
from tiflow.python import running
from tiflow.python.pickling import versions
from tiflow.spec.field_errors import InvalidField
from tiflow.spec.images import with_inherited_image, with_selector
from tiflow.spec.model import Command, Files, Program, Python, TaskSpec, Work
from tiflow.spec.option_kinds import INHERITED_FIELDS, MERGED
from tiflow.spec.options import COMMAND, with_call_options


def build_task_spec(work: Work, given: Mapping[str, Any], **fields: Any) -> TaskSpec:
    """Create a task spec. Functions that a task submits inherit the task's files and packages.

    Args:
        given: Options that `check_options` has returned.
        fields: Further fields of the task spec.

    Raises:
        InvalidArgument: `packages` is invalid.
    """
    directory = current_directory()
    task = TaskSpec(work, **fields)
    if not isinstance(work, Command):
        if running.working_dir:
            given = {"working_dir": running.working_dir, **given}
        has_environment = "packages" in given or "image" in given
        if running.task_spec is not None and running.task_spec.image and not has_environment:
            task = replace(task, image=running.task_spec.image)
        if running.inherited and not has_environment:
            packages, files = running.inherited
            task = replace(task, packages=packages, attachments=(*task.attachments, *files))
    task = with_call_options(task, given, directory)
    if isinstance(work, Python) and brings_python(work.program):
        return task
    return replace(task, selectors=(*task.selectors, *versions.fitting(work)))


def brings_python(program: Program) -> bool:
    """Whether the calls that this process submits in a program run on its app's Python, and not on the executors'."""
    return running.has_other_python and not program.python


def current_directory() -> str:
    """Return the current directory; "" if it was removed."""
    try:
        return os.getcwd()
    except FileNotFoundError:
        return ""


def dependent_task_spec(owner: TaskSpec, work: Work, options: Mapping[str, Any]) -> TaskSpec:
    """Create a task spec with the files, packages and inherited options of the running task, whose spec is `owner`.
    Nothing has to be uploaded for it. Raises InvalidArgument."""
    assert isinstance(owner.work, Python)
    name = work.function if isinstance(work, Python) else work.argv[0]
    _check_files(owner.files or Files(""), name, options)
    if isinstance(work, Python):
        fork = owner.work.fork if work.program == owner.work.program else "never"
        work = replace(work, input_jobs=(), fork=fork)
    task = build_task_spec(work, {**options, "working_dir": ""})
    task = with_inherited_image(task, owner)
    packages = task.packages
    if not task.image:
        packages = packages or owner.packages
    if packages is not None and packages.file:
        sent = owner.packages.file if owner.packages else ""
        if os.path.basename(packages.file) != os.path.basename(sent):
            raise InvalidArgument(f"packages of {name}: set this file on the job, or list the packages")
        packages = owner.packages
    roles = ["pack", "file"]
    if isinstance(work, Python):
        roles.append("value")
    if packages == owner.packages:
        roles.append("packages")
    task = replace(
        task,
        selectors=(*owner.work.program.selectors, *task.selectors),
        app=owner.app,
        files=owner.files,
        directory="" if task.outputs else owner.directory,
        packages=packages,
        attachments=tuple(one for one in owner.attachments if not one.stop and one.role in roles),
        **_inherited_fields(owner, task, options),
    )
    return wire.task_to_send(with_selector(task))


def _inherited_fields(owner: TaskSpec, task: TaskSpec, options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields that a task with these options takes from its owner."""
    fields = {}
    for name, field in INHERITED_FIELDS.items():
        if isinstance(task.work, Command) and name not in COMMAND.options:
            continue
        if name in MERGED:
            fields[field] = getattr(owner, field) | getattr(task, field)
        elif options.get(name) in (None, ""):
            fields[field] = getattr(owner, field)
    return fields


def _check_files(sent: Files, function: str, options: Mapping[str, Any]) -> None:
    """Only the client that submitted the workflow or app could send files, so the options must match those files."""
    reason = f"{function} can only get the files that were sent with its workflow or app; set this option there"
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
