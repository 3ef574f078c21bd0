"""Turns the files, pipes and request bodies that people save or type into text."""

import os
from codecs import BOM_UTF16_BE, BOM_UTF16_LE
from typing import Any

from tiflow.errors import InvalidArgument

BYTES_MAX = 512 << 20


def decode_text(data: bytes, name: str) -> str:
    """Decode UTF-8, or UTF-16 with a byte order mark, and drop the mark. Line ends stay as they are.

    Raises InvalidArgument, which begins with `name` and quotes no data, because the data may be a secret."""
    try:  # no package does this, because tasks get here too, and deployed versions keep their environments
        text = data.decode("utf-16" if data.startswith((BOM_UTF16_LE, BOM_UTF16_BE)) else "utf-8-sig")
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        raise InvalidArgument(f"{name}: is not UTF-8 text (line {line}); save it as UTF-8") from None
    if "\0" in text:  # UTF-16 without a mark is often valid UTF-8, and UTF-32 is often valid UTF-16
        raise InvalidArgument(f"{name}: has NUL characters, as UTF-16 and binary files do; save it as UTF-8 text")
    return text


def decode_lines(data: bytes, name: str) -> str:
    """Like `decode_text`, but each line end becomes LF."""
    return decode_text(data, name).replace("\r\n", "\n").replace("\r", "\n")


def read_text(path: str | os.PathLike[str]) -> str:
    """Return the text of a file, with LF as its line end. Raises InvalidArgument and OSError."""
    with open(path, "rb") as file:
        return decode_lines(read_all(file, os.fspath(path)), os.fspath(path))


def read_all(file: Any, name: str) -> bytes:
    """Read a file or a pipe, which may be endless. Raises InvalidArgument and OSError."""
    data = bytearray()
    while part := file.read1(1 << 16):  # unlike `read`, this needs only one Ctrl-D in a terminal
        data += part
        if len(data) > BYTES_MAX:
            raise InvalidArgument(f"{name}: must have at most {BYTES_MAX >> 20} MiB; use a smaller file")
    return bytes(data)
