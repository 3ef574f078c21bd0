"""Reads the items of a job from the file names that match a pattern, or from the lines of a file.

The client reads them when it submits a job. For a schedule, an executor reads them at each run.
"""

import glob
import math
import os
import re
import sysconfig
from collections.abc import Callable, Iterator
from time import monotonic

from msgspec.structs import replace

from tiflow.base.paths import with_slashes
from tiflow.errors import InvalidArgument
from tiflow.spec import placeholders
from tiflow.spec.data.items import items_count, items_encode
from tiflow.spec.limit_option import with_item_keys
from tiflow.spec.model import SPEC_BYTES_MAX, STDLIB, Files, JobSpec, TaskSpec

CHARS_MAX = 512 << 20  #: total length of the items that a client reads


def read_items(
    pattern: str,
    file: str,
    limit_s: float = math.inf,
    opener: Callable[[str, int], int] | None = None,
    chars_max: int = SPEC_BYTES_MAX,
) -> list[str]:
    """Return the sorted names of the files that match `pattern` or, if that is "", the non-blank lines of `file`.

    Both are absolute paths. Raises InvalidArgument if the file cannot be read, or the search takes over `limit_s`.
    """
    if pattern:
        names, chars = set(), 0
        for name in _matches(pattern, limit_s):
            names.add(with_slashes(name))
            chars += len(name)
            _check_size(chars, chars_max, f"items-glob = {pattern}")
            if re.search("[\ud800-\udfff]", name):
                raise InvalidArgument(
                    f"items-glob = {pattern}: the name {os.fsencode(name)!r} is not UTF-8; rename the file, or use "
                    "a pattern that does not match it"
                )
        return sorted(names)
    try:
        with open(file, encoding="utf-8-sig", opener=opener) as source:
            text = source.read(chars_max + 1)
    except OSError as error:
        raise InvalidArgument(
            f"items-file = {file}: cannot be read ({error.strerror}); specify an existing file"
        ) from None
    except UnicodeDecodeError:
        raise InvalidArgument(f"items-file = {file}: is not UTF-8 text") from None
    _check_size(len(text), chars_max, f"items-file = {file}")
    return lines(text)


def _matches(pattern: str, limit_s: float) -> Iterator[str]:
    """Yield the matches of a pattern, one directory at a time.

    A recursive `glob` may search a whole disk, and cannot be interrupted as long as it finds nothing.
    """
    until_s = monotonic() + limit_s
    drive, below = os.path.splitdrive(with_slashes(pattern.replace(STDLIB, sysconfig.get_path("stdlib"))))
    pending = [("", re.split("/+", below))]
    while pending:
        if monotonic() > until_s:
            raise InvalidArgument(
                f"items-glob = {pattern}: the search took more than {limit_s:g} s; search fewer directories"
            )
        directory, (part, *rest) = pending.pop()
        if not part and rest:
            pending.append((f"{drive}/", rest))
        elif not part:
            yield directory
        elif part == "**" and not rest:
            pending += [(directory, [""]), (directory, ["**", "*"])]
        elif part == "**":
            pending.append((directory, rest))
            pending += [(directory + name, [part, *rest]) for name in glob.iglob("*/", root_dir=directory or None)]
        elif rest:
            pending += [(directory + name, rest) for name in glob.iglob(f"{part}/", root_dir=directory or None)]
        else:
            yield from (directory + name for name in glob.iglob(part, root_dir=directory or None))


def _check_size(chars: int, chars_max: int, key: str) -> None:
    """Raise InvalidArgument if the items are too large for a job: a pattern may match all files of a disk."""
    if chars > chars_max:
        raise InvalidArgument(
            f"{key}: must have at most {chars_max} characters; use directories as items, or split the list"
        )


def lines(text: str) -> list[str]:
    """Return the non-blank lines. `splitlines` would also split at form feeds and Unicode separators."""
    return [line for line in re.split("[\r\n]", text) if line.strip()]


def with_items(spec: JobSpec) -> JobSpec:
    """Read the items that a job takes from files. Raises InvalidArgument if a file cannot be read."""
    if not spec.task.items_from:
        return spec
    return replace(spec, task=_with_items(spec.task))


def _with_items(task: TaskSpec) -> TaskSpec:
    names = read_items(task.items_glob, task.items_file, chars_max=CHARS_MAX)
    items = items_encode(_as_sent(names, task.files) if task.items_glob and task.files else names)
    return with_item_keys(replace(task, count=items_count(items), items=items, items_glob="", items_file=""))


def _as_sent(paths: list[str], files: Files) -> list[str]:
    """Return the relative names under which tasks find their copies of files. Other paths stay absolute."""
    if not files.has_directory:
        return paths
    base, top = os.path.join(files.base, ""), os.path.join(files.working_dir or files.base, "")
    if any(map(placeholders.count_items, files.inputs)):
        top = base
    start = base if base.startswith(top) else top
    return [
        with_slashes(os.path.relpath(one, start)) if os.path.normpath(one).startswith(top) else one for one in paths
    ]
