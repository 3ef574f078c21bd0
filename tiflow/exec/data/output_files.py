"""Output files of tasks: those that match the job's `outputs` are kept, the others are removed and logged.

Standard library only: worker processes import this.
"""

import os
import shutil
import stat
from collections.abc import Container, Iterable, Iterator, Sequence
from contextlib import suppress
from fnmatch import fnmatchcase
from itertools import accumulate, pairwise
from typing import BinaryIO, TypedDict

from tiflow.errors import InvalidArgument
from tiflow.exec.data import layout
from tiflow.exec.data.unpacking import end_ns, is_unchanged
from tiflow.exec.linux.trees import make_writable, open_regular
from tiflow.spec.data.packs import BYTECODE_DIR

FILES_MAX = 10_000  #: number of files that are kept for one attempt
BYTES_MAX = 100 << 30  #: total size of these files
DEPTH_MAX = 100  #: levels of directories; functions of the standard library recurse for each
NAMED_MAX = 5  #: file names in a log line


def collect(
    directory: str,
    patterns: Sequence[str],
    kept: str,
    start: str | None = None,
    spared: Container[str] = (),
    is_attached: bool = False,
) -> list[str]:
    """Move the matching files from `directory` to the new directory `kept`. The caller removes the remaining files.

    Symbolic links are not moved, because they may point anywhere. If a matching link points into the directory, its
    target is kept under its own name. A process that died may already have moved some of the files. The files are
    synced to disk, because an empty or missing file could not be detected after a power cut.

    If the directory holds files that the client sent, `start` is the subdirectory in which the task started. Patterns
    are then relative to `start`, and unchanged files are skipped. `spared` lists files that the caller will keep.

    Return lines for the task's log. Raises OSError if a file cannot be moved. If the matching files exceed a limit,
    moves the files that fit and raises InvalidArgument, so that the task does not succeed without the others.
    """
    if patterns:
        os.makedirs(kept, exist_ok=True)  # an empty directory means that the attempt has no output files
    split = [_split(pattern) for pattern in patterns]
    files = size = left_size = 0
    left: list[str] = []
    beyond: list[str] = []
    unpacked_ns = end_ns(directory) if patterns and start is not None else None
    found = {whole: os.path.relpath(f"/{whole}", f"/{start}") if start else whole for whole in _files(directory)}
    wanted = {whole for whole, name in found.items() if any(_matches(name, pattern) for pattern in split)}
    linked = _targets_of_links(directory, wanted)
    for whole in sorted(found, key=lambda whole: whole not in wanted):  # targets of links get only the room left
        name = found[whole]
        path = f"{directory}/{whole}"
        status = os.lstat(path)
        if start is not None and (is_unchanged(whole, status, unpacked_ns) or BYTECODE_DIR in whole.split("/")):
            continue
        is_full = files == FILES_MAX or size + status.st_size > BYTES_MAX
        path_and_parents = accumulate(whole.split("/"), "{}/{}".format)
        is_wanted = whole in wanted or not (is_full or linked.isdisjoint(path_and_parents))
        is_inside = stat.S_ISREG(status.st_mode) and not name.startswith("../")
        if stat.S_ISDIR(status.st_mode) and any(_matches(name, _up_to_stars(pattern)) for pattern in split):
            beyond.append(name)  # deeper than DEPTH_MAX
        elif not (is_inside and is_wanted):
            if whole not in spared:
                left.append(name)
                left_size += status.st_size
        elif is_full:
            beyond.append(name)
        else:
            files, size = files + 1, size + status.st_size
            target = f"{kept}/{_text(name)}"
            os.makedirs(os.path.dirname(target), exist_ok=True)
            make_writable(os.path.dirname(path))
            if status.st_nlink == 1:
                shutil.move(path, target)
            else:  # the agent takes over no file that has other names
                shutil.copy2(path, target)
            _sync(target)
    if patterns:
        for parent, _, _ in os.walk(kept):
            _sync(parent)
    if beyond:
        raise InvalidArgument(
            f"outputs: a task can keep at most {FILES_MAX} files and {BYTES_MAX >> 30} GiB, in {DEPTH_MAX} levels of "
            f"directories; pack the files into an archive, or divide them among tasks. Not kept: {_named(beyond)}"
        )
    lines = []
    if patterns and not files:
        lines.append(f"no file matches outputs = {list(patterns)}")
    if left:
        remedy = "`outputs` keeps files"
        if is_attached:
            remedy = "return their content, or use `start` with `outputs`"
        lines.append(f"removed with the task's directory: {_named(left)} ({left_size} bytes); {remedy}")
    return [f"tiflow: {line}" for line in lines]


def _targets_of_links(directory: str, names: Iterable[str]) -> set[str]:
    """Return where the symbolic links among these files lead, relative to `directory`."""
    links = filter(os.path.islink, (f"{directory}/{name}" for name in names))
    return {os.path.relpath(os.path.realpath(link), os.path.realpath(directory)) for link in links}


def _sync(path: str) -> None:
    with suppress(PermissionError):  # the task has made it unreadable
        fd = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
        try:
            os.fsync(fd)
        finally:
            os.close(fd)


class KeptFile(TypedDict):
    index: int
    attempt: int
    name: str  #: "": the attempt has no files
    size_bytes: int


def kept(data_dir: str, job_uid: int) -> Iterator[KeptFile]:
    """Yield the files of a job on this executor, ordered by task."""
    for index, attempt, path in layout.attempts_with_files(data_dir, job_uid):
        # `collect` stores only valid names, but a task may have written here
        for name in [name for name in _files(path) if _text(name) == name] or [""]:
            size = os.lstat(f"{path}/{name}").st_size if name else 0
            yield KeptFile(index=index, attempt=attempt, name=name, size_bytes=size)


def open_kept(path: str, name: str) -> BinaryIO:
    """Open a file in a directory of results or output files.

    Raises FileNotFoundError if the file is missing or the path leads out of the directory, or another OSError."""
    wanted = f"{os.path.realpath(os.path.dirname(path))}/{os.path.basename(path)}/{name}"
    if not os.path.isfile(wanted) or os.path.realpath(wanted) != wanted:
        raise FileNotFoundError(name)
    file = open(wanted, "rb", opener=open_regular)  # noqa: SIM115
    # a task may still have the directory open, and have put a link there since the check
    if os.readlink(f"/proc/self/fd/{file.fileno()}") != wanted:
        file.close()
        raise FileNotFoundError(name)
    return file


def _files(directory: str) -> Iterator[str]:
    """Yield the paths of all files and links, relative to `directory`, in order. Directories below DEPTH_MAX count
    as links, so they are not kept."""
    for parent, directories, names in os.walk(directory):
        if parent.count("/", len(directory)) == DEPTH_MAX:
            names += directories
            directories.clear()
        directories.sort()
        links = [name for name in directories if os.path.islink(f"{parent}/{name}")]
        for name in sorted(names + links):
            yield f"{parent}/{name}"[len(directory) :].lstrip("/")


def _split(pattern: str) -> tuple[str, ...]:
    """Split a pattern into its parts, and collapse consecutive `**` parts into one."""
    parts = [part for part in pattern.split("/") if part not in ("", ".")]
    return tuple(part for before, part in pairwise(["", *parts]) if not before == part == "**")


def _matches(name: str, pattern: tuple[str, ...]) -> bool:
    """Whether a path, or a directory that contains it, matches. `**` matches any number of directories."""
    end = len(pattern)

    def skip(at: set[int]) -> set[int]:
        return at | {position + 1 for position in at if position < end and pattern[position] == "**"}

    at = skip({0})  #: positions in the pattern that the parts so far can have reached
    for part in name.split("/"):
        if end in at:
            return True
        stay = {position for position in at if pattern[position] == "**"}
        at = skip(stay | {position + 1 for position in at - stay if fnmatchcase(part, pattern[position])})
    return end in at


def _up_to_stars(pattern: tuple[str, ...]) -> tuple[str, ...]:
    """Return the pattern of the directories that may contain a match at any depth."""
    return pattern[: pattern.index("**") + 1] if "**" in pattern else pattern


def _named(names: list[str]) -> str:
    more = f" and {len(names) - NAMED_MAX} more" if len(names) > NAMED_MAX else ""
    return _text(", ".join(names[:NAMED_MAX]) + more)


def _text(name: str) -> str:
    """Return a file name as valid text: bytes that are not UTF-8 are escaped."""
    return os.fsencode(name).decode(errors="backslashreplace")
