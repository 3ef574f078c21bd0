"""Builds the groups that Python code submits, in a client or in a task."""

import os
from collections.abc import Mapping
from typing import Any

from msgspec.structs import replace

from tiflow.errors import InvalidArgument
from tiflow.python import running, versions
from tiflow.spec.model import Command, Files, GroupSpec, Work
from tiflow.spec.options import with_call_options


def group_spec(name: str, work: Work, given: Mapping[str, Any], stdin: Any = None, **fields: Any) -> GroupSpec:
    """Create a group of tasks. Functions that a task submits inherit the task's files and packages.

    Args:
        given: Options that `check_options` has returned.
        stdin: The input of a command: text, bytes, or the path of a file.
        fields: Further fields of the group.

    Raises:
        InvalidArgument: `stdin` or `packages` is invalid.
    """
    directory = current_directory()
    group = GroupSpec(name, work, **fields)
    if stdin is not None:
        group = replace(group, files=_with_stdin(Files(directory), stdin))
    if not isinstance(work, Command):
        if running.working_dir:
            given = {"working_dir": running.working_dir, **given}
        if running.inherited and "packages" not in given:
            packages, files = running.inherited
            group = replace(group, packages=packages, attachments=(*group.attachments, *files))
    group = with_call_options(group, given, directory)
    return replace(group, selectors=(*group.selectors, *versions.fitting(work)))


def current_directory() -> str:
    """Return the current directory; "" if it was removed."""
    try:
        return os.getcwd()
    except FileNotFoundError:
        return ""


def _with_stdin(files: Files, stdin: Any) -> Files | None:
    if isinstance(stdin, os.PathLike):
        return replace(files, stdin_file=os.fspath(stdin))
    if not isinstance(stdin, str | bytes):
        raise InvalidArgument(f"stdin = {stdin!r:.80}: must be a string, bytes, or a pathlib.Path")
    if not stdin:
        return None
    if isinstance(stdin, str):
        return replace(files, stdin=stdin)
    return replace(files, stdin_data=stdin)
