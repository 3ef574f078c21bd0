"""Packs: the blobs that carry a client's files to tasks. The layout of a pack is:

    the content of the files | the entries, in JSON | the size of this JSON, in 8 bytes

A pack stores neither times nor owners, so the same files always produce the same blob. It is not compressed, because
each task process copies its files out of it. Large files are separate blobs, to which the entries refer.

Standard library only: the supervisor imports this.
"""

import io
import json
import struct
from collections.abc import Sequence
from typing import NamedTuple

ALL = -1  #: `PackEntry.task` of the files that every task receives
FILE, PROGRAM, DIRECTORY, LINK, STDIN = "file", "program", "directory", "link", "stdin"
LARGE = "large"  #: a file that is linked into the task's directory instead of being copied
KINDS = FILE, PROGRAM, DIRECTORY, LINK, STDIN, LARGE
COPIED_BYTES_MAX = 32 << 20  #: total size of the files that are copied for a task, smallest first
#: files up to this size are always copied, because a job can have only a few thousand blobs
SMALL_BYTES_MAX = 1 << 20
BYTECODE_DIR = "__pycache__"
DEPTH_MAX = 256  #: levels of directories in a name
_SIZE = struct.Struct(">Q")
_INDEX_BYTES_MAX = 64 << 20


class PackEntry(NamedTuple):
    task: int
    kind: str
    name: str  #: relative to the directory of the task; "" for stdin
    offset: int = 0
    size_bytes: int = 0
    #: the target of a link; otherwise the name of the file next to the pack that holds the content, or ""
    target: str = ""


class Pack(NamedTuple):
    """A pack on an executor, for the tasks [start, stop), or for all if `stop` is 0."""

    path: str
    start: int
    stop: int


def choose_large(sizes: Sequence[int]) -> set[int]:
    """Return the positions of the files that are too large to copy, given the sizes of all files."""
    large, total = set(), 0
    for at in sorted(range(len(sizes)), key=sizes.__getitem__):
        total += sizes[at]
        if total > COPIED_BYTES_MAX and sizes[at] > SMALL_BYTES_MAX:
            large.add(at)
    return large


def encode_index(entries: Sequence[PackEntry]) -> bytes:
    """Return the index that ends a pack."""
    index = json.dumps(entries, separators=(",", ":")).encode()
    return index + _SIZE.pack(len(index))


def read_index(path: str) -> list[PackEntry]:
    """Return the entries of a pack. Raises OSError if the pack is unreadable or invalid."""
    with open(path, "rb") as file:
        end = file.seek(-_SIZE.size, io.SEEK_END)
        (size,) = _SIZE.unpack(file.read(_SIZE.size))
        file.seek(end - min(size, end, _INDEX_BYTES_MAX))
        try:
            entries = [PackEntry(*one) for one in json.loads(file.read(end - file.tell()))]
        except (TypeError, ValueError, RecursionError):
            raise OSError("the list of files is damaged") from None
    for entry in entries:
        if not _is_valid(entry):
            raise OSError(f"the list of files has an invalid entry: {entry!r:.200}")
    return entries


def is_below(name: str) -> bool:
    """Whether a name is a normalized relative path that stays inside its directory."""
    return "\0" not in name and {"", ".", ".."}.isdisjoint(name.split("/"))


def _is_file_name(text: str) -> bool:
    try:
        text.encode(errors="surrogateescape")
    except UnicodeEncodeError:
        return False
    return True


def _is_valid(entry: PackEntry) -> bool:
    return (
        tuple(map(type, entry)) == (int, str, str, int, int, str)
        and entry.kind in KINDS
        and (entry.kind == STDIN or is_below(entry.name))
        and entry.name.count("/") < DEPTH_MAX
        and _is_file_name(entry.name + entry.target)
        and 0 <= entry.offset <= entry.offset + entry.size_bytes < 1 << 62
        and "\0" not in entry.target
        and (entry.kind == LINK or "/" not in entry.target)
    )
