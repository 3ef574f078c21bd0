"""Turns call options into a template, which describes what these calls have in common. This needs no network."""

import glob
import os
import sys
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, TypeVar

from msgspec.structs import replace

from tiflow.client.shipping import program
from tiflow.client.shipping.blobs import Blobs
from tiflow.client.shipping.refs import Attachments, Packer
from tiflow.client.shipping.ship import ship, with_modules
from tiflow.client.shipping.uploads import Upload
from tiflow.client.submission import warn_about
from tiflow.python import calls, running, versions
from tiflow.python.commands import CommandLine
from tiflow.python.specs import current_directory, dependent_group, group_spec
from tiflow.spec.data.items import items_encode
from tiflow.spec.limit_option import with_keys
from tiflow.spec.model import Attachment, GroupSpec, Program, Python
from tiflow.spec.options import with_call_options
from tiflow.spec.validate import check_group

T = TypeVar("T")

CACHED_MAX = 256
_SHIPPED = ("working_dir", "inputs", "packages", "image")  #: options that send files, or replace `packages`


@dataclass(frozen=True, eq=False)
class Template:
    """Calls with the same template can share a part of a message."""

    name: str  #: name of the function
    group: GroupSpec  #: its work is attached, and has no pickled functions
    upload: Upload | None  #: holds the blobs of `group`, and must be flushed before the first call is sent
    shows_output: bool


@dataclass
class Templates:
    """The recently used templates of a connection or an executor. Threads may make the same template twice."""

    blobs: Blobs
    path: tuple[str, ...] | None = None  #: import path of the workers; None: the path of this process
    initializer: Any = None  #: the executor's initializer for worker processes, with its arguments
    _shipped: dict[object, tuple[GroupSpec, Upload | None]] = field(default_factory=dict)
    _complete: dict[object, Template] = field(default_factory=dict)
    _paths: dict[object, tuple[str, ...]] = field(default_factory=dict)

    def get(self, name: str, project: str, options: Mapping[str, Any]) -> Template:
        """Return the template for checked options. Raises InvalidArgument, and the errors of pickling."""
        owner = running.app_group()
        if owner is not None and project == os.environ.get("TIFLOW_PROJECT"):
            return self._of_app(owner, name, project, options)
        files = {key: options[key] for key in _SHIPPED if key in options}
        place = current_directory(), *sys.path
        own_path = self._paths.get(place) or _remember(self._paths, place, program.import_path())
        current = program.current(own_path)
        path = own_path if self.path is None else self.path
        modules = b"" if files.get("working_dir") else program.packed_modules(path)
        versions_of_files = repr((files, _versions_of(files.get("inputs", ())))) if files else ""
        files_key = project, place, current.id, modules, versions_of_files
        key = name, files_key, repr(options)
        template = self._complete.get(key)
        if template is not None and _is_usable(template.upload, files):
            return template
        shipped = self._shipped.get(files_key)
        if shipped is None or not _is_usable(shipped[1], files):
            shipped = _remember(self._shipped, files_key, self._ship(path, current, project, files, modules))
        base, upload = shipped
        others = {key: value for key, value in options.items() if key not in _SHIPPED}
        group = with_call_options(base, others, current_directory())
        if "selectors" in others:  # the user's selectors have replaced the selector for the Python version
            group = replace(group, selectors=group.selectors + base.selectors)
        return _remember(self._complete, key, _checked(name, group, upload, options))

    def of_command(self, line: CommandLine, project: str, options: Mapping[str, Any]) -> Template:
        """Like `get`, for a command."""
        directory = current_directory()
        patterns = [*options.get("inputs", ()), glob.escape(os.path.expanduser(line.stdin_file))]
        key = line, project, directory, repr(options), repr(_versions_of(patterns))
        template = self._complete.get(key)
        if template is not None and _is_usable(template.upload, options):
            return template
        work = replace(line.work(directory), attached=True)
        group = group_spec("any", work, options, directory=directory, files=line.files(directory))
        upload = Upload(self.blobs, project, is_deferred=True)
        group = ship(group, upload)
        warn_about(work, has_items=True)
        template = _checked(line.__name__, group, upload if group.attachments else None, options)
        return _remember(self._complete, key, template)

    def clear(self) -> None:
        self._shipped.clear()
        self._complete.clear()

    def _of_app(self, owner: GroupSpec, name: str, project: str, options: Mapping[str, Any]) -> Template:
        """The calls that a task of an app submits run in the task's version, like the steps of a workflow."""
        key = name, repr(options)
        template = self._complete.get(key)
        if template is not None and _is_usable(template.upload, {}):
            return template
        assert isinstance(owner.work, Python)
        upload = Upload(self.blobs, project, is_deferred=True)
        work, attachments = self._work(owner.work.path, owner.work.program, upload)
        work = replace(work, function=name)  # the leader counts the calls for the app's function with this name
        group = dependent_group(owner, work, options)
        group = replace(group, name="any", work=work, attachments=(*attachments, *group.attachments))
        return _remember(self._complete, key, _checked(name, group, upload if attachments else None, options))

    def _ship(
        self, path: tuple[str, ...], current: Program, project: str, files: Mapping[str, Any], modules: bytes
    ) -> tuple[GroupSpec, Upload | None]:
        upload = Upload(self.blobs, project, is_deferred=True)
        work, attachments = self._work(path, current, upload)
        group = group_spec("any", work, files, directory=current_directory(), attachments=attachments)
        group = ship(with_modules(group, modules, upload), upload)
        return group, upload if group.attachments else None

    def _work(self, path: tuple[str, ...], current: Program, upload: Upload) -> tuple[Python, tuple[Attachment, ...]]:
        work = Python("", path, attached=True, program=current, cloudpickle=calls.CLOUDPICKLE, python=versions.PYTHON)
        attachments = Attachments()
        if self.initializer is not None:  # as in a process pool, other calls must not see the initializer's effects
            pickled = calls.dump_item(self.initializer, Packer(upload), "the initializer")
            work = replace(work, program=replace(current, id=""), initializer=attachments.encode(pickled))
        return work, attachments.result()


def _checked(name: str, group: GroupSpec, upload: Upload | None, options: Mapping[str, Any]) -> Template:
    any_call = Python("a:b", attached=True) if isinstance(group.work, Python) else group.work
    any_keys = [("",) * len(group.limits)]
    check_group(with_keys(replace(group, work=any_call, items=items_encode([None])), any_keys))
    return Template(name, group, upload, options.get("output") != "log")


def _is_usable(upload: Upload | None, files: Mapping[str, Any]) -> bool:
    """A working directory is never re-sent as a precaution, because its files may have been edited since."""
    if upload is None:
        return True
    if upload.error is not None:
        return False
    return bool(files.get("working_dir")) or not upload.may_have_expired()


def _versions_of(patterns: Any) -> list[tuple[str, int, int]]:
    """Describe the input files, so that a file is sent again after it has changed."""
    found = []
    for pattern in patterns:
        for name in glob.iglob(str(pattern), recursive=True):
            with suppress(OSError):
                status = os.stat(name)
                found.append((name, status.st_mtime_ns, status.st_size))
    return found


def _remember(cache: dict[Any, T], key: object, value: T) -> T:
    cache[key] = value
    for oldest in list(cache)[:-CACHED_MAX]:
        cache.pop(oldest, None)
    return value
