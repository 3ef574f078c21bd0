"""Reads the items of a job from the file names that match a pattern, or from the lines of a file.

The client reads them when it submits a job. For a schedule, an executor reads them at each run.
"""

import glob
import sysconfig

from msgspec.structs import replace

from tiflow.errors import InvalidArgument
from tiflow.spec.items import items_count, items_encode
from tiflow.spec.model import SPEC_BYTES_MAX, GroupSpec, JobSpec

STDLIB = "{python-stdlib}"  #: placeholder in patterns for the directory of Python's standard library


def read_items(pattern: str, file: str) -> list[str]:
    """Return the sorted names of the files that match `pattern` or, if that is "", the non-blank lines of `file`.

    Both are absolute paths. Raises InvalidArgument if the file cannot be read.
    """
    if pattern:
        names, chars = [], 0
        for name in glob.iglob(pattern.replace(STDLIB, sysconfig.get_path("stdlib")), recursive=True):
            names.append(name)
            chars += len(name)
            _check_size(chars, f"items-glob = {pattern}")
        return sorted(names)
    try:
        with open(file, encoding="utf-8-sig") as source:
            text = source.read(SPEC_BYTES_MAX + 1)
    except OSError as error:
        raise InvalidArgument(
            f"items-file = {file}: cannot be read ({error.strerror}); name an existing file"
        ) from None
    except UnicodeDecodeError:
        raise InvalidArgument(f"items-file = {file}: is not UTF-8 text") from None
    _check_size(len(text), f"items-file = {file}")
    return lines(text)


def _check_size(chars: int, key: str) -> None:
    """Raise InvalidArgument if the items are too large for a job: a pattern may match all files of a disk."""
    if chars > SPEC_BYTES_MAX:
        raise InvalidArgument(
            f"{key}: must have at most {SPEC_BYTES_MAX} characters; use directories as items, or split the list"
        )


def lines(text: str) -> list[str]:
    return [line for line in text.splitlines() if line.strip()]


def with_items(spec: JobSpec) -> JobSpec:
    """Return a job with the items that its groups read from files. Raises InvalidArgument if one cannot be read."""
    return replace(spec, groups=tuple(_with_items(group) if group.items_from else group for group in spec.groups))


def check_not_after(group: GroupSpec) -> None:
    """Raise InvalidArgument if the items of a group would be read before the groups that it waits for have run."""
    if group.items_from and group.after:
        key = "items-glob" if group.items_glob else "items-file"
        raise InvalidArgument(
            f"group {group.name}: {key} cannot be used with after, because it is read when the job is submitted, "
            f"before group {group.after[0].group} runs; move {key} and its work to a job file of their own, and run "
            'that in this group: argv = ["tiflow", "job", "run", "FILE"]'
        )


def _with_items(group: GroupSpec) -> GroupSpec:
    check_not_after(group)
    items = items_encode(read_items(group.items_glob, group.items_file))
    return replace(group, count=items_count(items), items=items, items_glob="", items_file="")
