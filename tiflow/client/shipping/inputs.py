"""Finds the files that `inputs` and `stdin` name on this machine. Functions raise InvalidArgument and OSError."""

import glob
import io
import os
import pickle
import posixpath
import stat
from collections.abc import Iterator, Sequence
from typing import Any

from msgspec import Raw, msgpack

from tiflow.base import globs
from tiflow.base.paths import for_executors, with_slashes
from tiflow.client.shipping.packing import SentFile, file_source
from tiflow.python.encoding import CALL, call_parts
from tiflow.spec import placeholders
from tiflow.spec.data import packs
from tiflow.spec.data.items import item_text
from tiflow.spec.field_errors import InvalidField
from tiflow.spec.model import TASK_FILES_MAX, Files, TaskSpec

FILES_MAX = 1_000_000  #: maximum number of per-task input files in a job


def shared_inputs(files: Files, start: str) -> list[SentFile]:
    """Return the inputs that all tasks share. `start` is where tasks start, relative to their own directory."""
    patterns = [_expanded(one, files.base) for one in files.inputs if not placeholders.has_any(one)]
    found = _matches(patterns, files.base, start)
    if files.stdin_data:
        found.append(SentFile(packs.STDIN, "", size_bytes=len(files.stdin_data), data=files.stdin_data))
    elif files.stdin_file and not placeholders.has_any(files.stdin_file):
        found.append(_stdin(files.stdin_file, files.base))
    return found


def own_inputs(task: TaskSpec, files: Files, start: str) -> list[list[SentFile]]:
    """Return the additional inputs of each task, or [] if no input depends on the task."""
    patterns = [_expanded(one, files.base) for one in files.inputs if placeholders.has_any(one)]
    has_stdin = placeholders.has_any(files.stdin_file)
    if not (patterns or has_stdin):
        return []
    key = "inputs" if patterns else "stdin"
    if task.items_from:
        raise InvalidField(
            key,
            "cannot have placeholders if a schedule reads its items at each run; let tasks read these files in place",
        )
    tasks: list[list[SentFile]] = []
    count = 0
    for index, item in enumerate(_items(task, [*patterns, files.stdin_file])):
        values = placeholders.Values.of(task, item, index)
        found = _matches([values.fill(one, glob.escape) for one in patterns], files.base, start)
        if has_stdin:
            found.append(_stdin(values.fill(files.stdin_file), files.base))
        tasks.append(found)
        count += len(found)
        if count > FILES_MAX or task.count > FILES_MAX:
            raise InvalidField(key, f"must be at most {FILES_MAX} files for all tasks together; split the job")
    return tasks


def _expanded(pattern: str, base: str) -> str:
    """Expand `~`. Tasks refer to their files only by relative names."""
    if not pattern.startswith("~") or "\0" in pattern:
        return pattern
    path = os.path.expanduser(pattern)
    return pattern if path == pattern else path.removeprefix(os.path.join(base, ""))


def _items(task: TaskSpec, templates: Sequence[str]) -> Iterator[str]:
    if not (task.items and (task.has_rows or any(map(placeholders.has_item, templates)))):
        yield from map(str, range(task.count))
        return
    for block in task.items:
        for item in msgpack.decode(block, type=list[Raw]):
            try:
                yield _text(item)
            except (ValueError, TypeError, pickle.UnpicklingError):
                raise InvalidField(
                    "items", "must be strings, paths or numbers, because inputs contain {item}"
                ) from None


def _text(item: Raw) -> str:
    value = msgpack.decode(item)
    if isinstance(value, msgpack.Ext) and value.code == CALL:
        (path,), _ = _PathLoader(io.BytesIO(call_parts(value.data)[2])).load()
        return str(os.fspath(path))
    return item_text(item)


class _PathLoader(pickle.Unpickler):
    """Loads only paths, because loading other items could run the user's code."""

    def find_class(self, module: str, name: str) -> Any:
        if (module, name) == ("tiflow.python.pickling.singletons", "_import"):  # names a path's class in Python 3.13
            return self.find_class
        if module.partition(".")[0] != "pathlib":
            raise pickle.UnpicklingError(name)
        return super().find_class(module, name)


def _stdin(file: str, base: str) -> SentFile:
    path = os.path.join(base, os.path.expanduser(file))
    status = os.stat(path)
    if not stat.S_ISREG(status.st_mode):
        raise InvalidField("stdin_file", "must be a regular file", path)
    return SentFile(packs.STDIN, "", path, status.st_size)


def _matches(patterns: Sequence[str], base: str, start: str) -> list[SentFile]:
    found: dict[str, SentFile] = {}
    for pattern in map(with_slashes, patterns):
        if not pattern or for_executors(pattern).startswith("/") or ".." in pattern.split("/") or "\0" in pattern:
            raise InvalidField("inputs", f"must be a relative name below {base}, which tasks use, too", pattern)
        is_found = False
        for name in globs.matches(pattern, "inputs", base):
            is_found = True
            sent_name = posixpath.normpath(posixpath.join(start, with_slashes(name)))
            for source in _below(sent_name, os.path.join(base, name)):
                found[source.name] = source
                if len(found) > TASK_FILES_MAX:
                    reason = f"must be at most {TASK_FILES_MAX} files for a task; send an archive of them"
                    raise InvalidField("inputs", reason, pattern)
        if not is_found:
            raise InvalidField("inputs", f"matches no file in {base}; correct or remove it", pattern)
    return [found[name] for name in sorted(found) if name != "."]


def _below(name: str, path: str) -> Iterator[SentFile]:
    """Yield a file, or a directory and everything in it. Links are followed."""
    pending: list[tuple[str, str, tuple[tuple[int, int], ...]]] = [(name, path, ())]
    while pending:
        name, path, parents = pending.pop()
        status = os.stat(path)
        if stat.S_ISREG(status.st_mode):
            yield file_source(name, path, status)
        elif not stat.S_ISDIR(status.st_mode):
            raise InvalidField("inputs", "must be a regular file or a directory", path)
        elif (identity := (status.st_dev, status.st_ino)) in parents:
            raise InvalidField("inputs", "is a link to a directory that contains it; list the files instead", path)
        else:
            yield SentFile(packs.DIRECTORY, name)
            parents = (*parents, identity)
            pending += [(posixpath.normpath(f"{name}/{one}"), f"{path}/{one}", parents) for one in os.listdir(path)]
