"""The specs of the tasks and jobs that a durable job starts. They get its code, files, packages and secrets."""

import os
import re
import sys
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from msgspec.structs import replace

from tiflow.client.durable.data import Arguments
from tiflow.client.options import JobOptions, PoolOptions, checked, group_spec, job_spec
from tiflow.errors import InvalidArgument
from tiflow.spec.items import items_encode
from tiflow.spec.model import MASTER_GROUP, GroupSpec, JobSpec, Python
from tiflow.spec.python import calls, pickler

NAME_CHARS_MAX = 60


def name_of(function: Callable[..., Any]) -> str:
    """Return a name that can be part of an id."""
    name = getattr(function, "__name__", None) or type(function).__name__
    return re.sub(r"[^A-Za-z0-9_]", "", name).lstrip("_")[:NAME_CHARS_MAX] or "step"


def group_of_steps(master: GroupSpec, function: Callable[..., Any], options: Mapping[str, Any]) -> GroupSpec:
    """Return a group without tasks. `options`: `PoolOptions`. Raises InvalidArgument, and the errors of pickling."""
    group = _group(master, function, checked(options, PoolOptions))
    return replace(group, work=replace(group.work, code=b""))  # the leader adds it to assignments


def with_items(group: GroupSpec, name: str, items: Sequence[Arguments]) -> GroupSpec:
    blobs = tuple(one for index, item in enumerate(items) for one in item.attachments(index))
    return replace(
        group, name=name, count=len(items), items=items_encode(items), attachments=group.attachments + blobs
    )


def child(master: GroupSpec, function: Callable[..., Any], options: Mapping[str, Any], item: Arguments) -> JobSpec:
    """`options`: `JobOptions`, with an id. Raises as `group_of_steps`."""
    given = checked(options, JobOptions)
    return job_spec((with_items(_group(master, function, given), MASTER_GROUP, [item]),), given, open=True)


def _name_in_script(function: Callable[..., Any]) -> str:
    name = getattr(function, "__qualname__", "")
    return name if vars(sys.modules["__main__"]).get(name) is function else ""


def _group(master: GroupSpec, function: Callable[..., Any], options: Mapping[str, Any]) -> GroupSpec:
    name = f"{getattr(function, '__module__', '')}:{getattr(function, '__qualname__', name_of(function))}"
    assert isinstance(master.work, Python)
    is_in_code = calls.has_name(function) or name == f"__main__:{_name_in_script(function)}"
    pickled = b"" if is_in_code else pickler.dump_for_call(function)[0]
    work = replace(master.work, function=name, pickled=pickled)
    group = group_spec(MASTER_GROUP, work, {**options, "working_dir": ""})
    packages = group.packages or master.packages
    if options.get("working_dir") and master.files is None:
        raise InvalidArgument(
            f"working_dir of {name_of(function)}: steps get the files of their job; give it to that"
        )
    if packages is not None and packages.file:
        if os.path.basename(packages.file) != os.path.basename(master.packages.file if master.packages else ""):
            raise InvalidArgument(f"env of {name_of(function)}: give this file to the job, or list the packages")
        packages = master.packages
    roles = ("value", "pack", "file", *["packages"] * (packages == master.packages))
    return replace(
        group,
        files=master.files,
        directory=master.directory,
        packages=packages,
        secrets=master.secrets | group.secrets,
        attachments=tuple(one for one in master.attachments if not one.stop and one.role in roles),
    )
