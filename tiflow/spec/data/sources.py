"""Reads the items of a job from the file names that match a pattern, or from the lines or rows of a file.

The client reads them when it submits a job. For a schedule, an executor reads them at each run.
"""

import glob
import math
import os
import re
import sysconfig
from collections.abc import Callable, Iterable
from contextlib import suppress
from itertools import takewhile
from typing import Any

from msgspec.structs import replace

from tiflow.base import globs
from tiflow.base.paths import with_slashes
from tiflow.base.user_text import decode_text
from tiflow.errors import MASK, InvalidArgument
from tiflow.spec import placeholders
from tiflow.spec.data.items import items_count, items_encode
from tiflow.spec.limit_option import with_item_keys
from tiflow.spec.model import SPEC_BYTES_MAX, STDLIB, Files, JobSpec, ScheduledTime, TaskSpec

CHARS_MAX = 512 << 20  #: total length of the items that a client reads
TOO_MANY_ITEMS = "split the list, or let a function read it and call `start_map` for each part"
_ESCAPED = re.compile(r"\[([^\]!])\]")


def read_items(
    pattern: str,
    file: str,
    limit_s: float = math.inf,
    opener: Callable[[str, int], int] | None = None,
    chars_max: int = SPEC_BYTES_MAX,
    *,
    has_rows: bool = False,
) -> Iterable[Any]:
    """Return the sorted names of the files that match `pattern` or, if that is "", the lines or rows of `file`.

    Both are absolute paths. Raises InvalidArgument if the file cannot be read, or the search takes over `limit_s`.
    """
    if pattern:
        pattern = pattern.replace(STDLIB, sysconfig.get_path("stdlib"))
        _check_directory(pattern)
        names, chars = set(), 0
        for name in globs.matches(pattern, "items-glob", limit_s=limit_s):
            names.add(with_slashes(name))
            chars += len(name)
            _check_size(chars, chars_max, f"items-glob = {pattern}")
            if re.search("[\ud800-\udfff]", name):
                raise InvalidArgument(
                    f"items-glob = {pattern}: the name {os.fsencode(name)!r} is not UTF-8; rename the file, or use "
                    "a pattern that does not match it"
                )
        return sorted(names)
    name = f"items-{'table' if has_rows else 'file'} = {file}"
    try:
        with open(file, "rb", opener=opener) as source:
            data = source.read(chars_max + 1)
    except OSError as error:
        remedy = "allow its user to read it" if isinstance(error, PermissionError) else "specify an existing file"
        raise InvalidArgument(f"{name}: cannot be read ({error.strerror}); {remedy}") from None
    _check_size(len(data), chars_max, name)
    return items_in(data, name, has_rows=has_rows, is_of_schedule=opener is not None)


def items_in(data: bytes, name: str, *, has_rows: bool, is_of_schedule: bool = False) -> Iterable[Any]:
    """Return the lines of a list, or the rows of a table. Raises InvalidArgument, also during the iteration."""
    text = decode_text(data, name)
    if "\ufeff" in text:  # files that were joined have several marks
        text = re.sub("(?<![^\r\n])\ufeff", "", text)
    if not is_of_schedule and (MASK in text or "\ufeff" in text):
        _check_lines(text, name)
    if has_rows:
        from tiflow.spec.data.tables import rows  # most programs read no table

        return rows(text, name)
    lines = re.split("[\r\n]", text)  # `splitlines` would also split at form feeds and Unicode separators
    return [line for line in map(str.strip, lines) if line.strip(',;"\t \xa0')]  # an empty row may be ;; or ""


def _check_lines(text: str, name: str) -> None:
    """Raise InvalidArgument for a line that joins two files, or has a value that tiflow has masked in a result."""
    from tiflow.base.secret_patterns import masked_text  # most lists need no check

    secret = "x" * 40
    for number, line in enumerate(re.split(r"\r\n?|\n", text), 1):
        if "\ufeff" in line:
            raise InvalidArgument(f"{name}: line {number} has an invisible byte order mark; type the line again")
        if MASK in line:
            restored = line.replace(MASK, secret).replace('""', '"')
            if masked_text(restored).count(secret) < restored.count(secret):
                raise InvalidArgument(f"{name}: line {number} has a value that tiflow has masked; restore it")


def check_fits_schedule(task: TaskSpec) -> None:
    """Raise InvalidArgument if this machine has a schedule's file of items, and a run could not read that many."""
    path = task.items_file
    if not os.path.isfile(path):
        return
    size = os.path.getsize(path)
    if size <= SPEC_BYTES_MAX:
        with suppress(InvalidArgument):  # the executors may see another file, and report their own errors
            size = sum(map(len, items_encode(read_items("", path, has_rows=task.has_rows))))
    if size > SPEC_BYTES_MAX:
        raise too_many_for_schedule(path, size)


def too_many_for_schedule(source: str, size: int) -> InvalidArgument:
    return InvalidArgument(
        f"{source}: a schedule can read at most {SPEC_BYTES_MAX >> 20} MiB of items, got {size} bytes, including "
        f"the names of any columns for each row; {TOO_MANY_ITEMS}"
    )


def source_at(task: TaskSpec, scheduled: ScheduledTime | None) -> tuple[str, str]:
    """Return the pattern and the file of a task's items, for the time of a run. Raises InvalidArgument."""
    try:
        return placeholders.fill_time(task.items_glob, scheduled), placeholders.fill_time(task.items_file, scheduled)
    except ValueError as error:
        raise InvalidArgument(f"{task.items_from}: {error}") from None


def _check_directory(pattern: str) -> None:
    """Raise InvalidArgument unless the directory in which a search begins can be read. It may not be mounted."""
    drive, below = os.path.splitdrive(with_slashes(pattern))
    fixed = takewhile(lambda part: not glob.has_magic(_ESCAPED.sub("", part)), re.split("/+", below)[:-1])
    directory = drive + "".join(_ESCAPED.sub(r"\1", part) + "/" for part in fixed)
    try:
        os.scandir(directory or ".").close()
    except OSError as error:
        raise InvalidArgument(
            f"items-glob = {pattern}: the directory {directory} cannot be read ({error.strerror}); create or mount it"
        ) from None


def _check_size(chars: int, chars_max: int, key: str) -> None:
    """Raise InvalidArgument if the items are too large for a job: a pattern may match all files of a disk."""
    if chars > chars_max:
        raise InvalidArgument(f"{key}: must have at most {chars_max} bytes; {TOO_MANY_ITEMS}")


def with_items(spec: JobSpec) -> JobSpec:
    """Read the items that a job takes from files. Raises InvalidArgument if a file cannot be read."""
    if not spec.task.items_from:
        return spec
    return replace(spec, task=_with_items(spec.task))


def _with_items(task: TaskSpec) -> TaskSpec:
    found = read_items(*source_at(task, task.scheduled), chars_max=CHARS_MAX, has_rows=task.has_rows)
    items = items_encode(_as_sent(found, task.files) if task.items_glob and task.files else found)
    return with_item_keys(replace(task, count=items_count(items), items=items, items_glob="", items_file=""))


def _as_sent(paths: Iterable[str], files: Files) -> Iterable[str]:
    """Return the relative names under which tasks find their copies of files. Other paths stay absolute."""
    if not files.has_directory:
        return paths
    base, top = os.path.join(files.base, ""), os.path.join(files.working_dir or files.base, "")
    if any(map(placeholders.has_item, files.inputs)):
        top = base
    start = base if base.startswith(top) else top
    names = (
        with_slashes(os.path.relpath(one, start)) if os.path.normpath(one).startswith(top) else one for one in paths
    )
    return [f"./{name}" if name.startswith("-") else name for name in names]  # a command would take it for an option
