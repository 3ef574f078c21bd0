"""The large values of checkpoints on the disk of a master, one file each. All methods block and raise OSError."""

import errno
import os
import re
import shutil
from hashlib import sha256
from pathlib import Path
from typing import Final

from tiflow.base.files import atomic_writer, sync_directory

DIRECTORY: Final = "checkpoints"
is_name = re.compile(r"[0-9a-f]{12}-[0-9a-f]{12}-[0-9a-f]{64}").fullmatch


def prefix_of(term: int, number: int) -> str:
    """Return the prefix for the name of a file that a leader writes. Later files sort after earlier ones."""
    return f"{term:012x}-{number:012x}-"


def name_of(prefix: str, value: bytes) -> str:
    return prefix + sha256(value).hexdigest()


def matches(name: str, value: bytes) -> bool:
    """Whether `name` is valid and contains the hash of `value`."""
    return bool(is_name(name)) and name == name_of(name[:-64], value)


class ValueFiles:
    """The value files in `directory`. Writes leave at least `reserve_bytes` of the disk free."""

    def __init__(self, directory: Path, reserve_bytes: int = 0) -> None:
        self._directory = directory / DIRECTORY
        self._reserve_bytes = reserve_bytes

    def open(self) -> set[str]:
        """Create the directory, remove incomplete files, and return the names of the remaining files."""
        self._directory.mkdir(0o700, exist_ok=True)
        sync_directory(self._directory.parent)
        for path in self._directory.glob("*.tmp"):
            path.unlink()
        return set(filter(is_name, os.listdir(self._directory)))

    def write(self, name: str, value: bytes) -> None:
        """Write a file atomically and durably. Several threads may write the same file."""
        if shutil.disk_usage(self._directory).free < self._reserve_bytes + len(value):
            raise OSError(errno.ENOSPC, f"{self._directory}: less than {self._reserve_bytes:,} bytes would be free")
        with atomic_writer(self._directory / name) as file:
            file.write(value)

    def read(self, name: str) -> bytes | None:
        """Return a value; None if its file is missing or damaged."""
        try:
            value = (self._directory / name).read_bytes() if is_name(name) else b""
        except FileNotFoundError:
            return None
        return value if matches(name, value) else None

    def remove(self, names: list[str]) -> None:
        for name in names:
            (self._directory / name).unlink(missing_ok=True)
