"""Files that only their owner may read."""

import os
from pathlib import Path

from tiflow.base.files import atomic_writer


def config_dir() -> Path:
    return Path(os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config"), "tiflow")


def write_file(path: Path, data: bytes, *, mode: int = 0o600, replaces: bool = True) -> None:
    """Write a file atomically and durably. Without `replaces`, an existing one is kept. Raises OSError."""
    for parent in reversed(path.parents):
        if not parent.exists():
            parent.mkdir(0o700, exist_ok=True)
    with atomic_writer(path, mode=mode, replaces=replaces) as file:
        file.write(data)


def write_output(path: Path, data: bytes) -> None:
    """Write a file that a user has named. A link, a pipe or a device is written to, not replaced. Raises OSError."""
    if not is_special(path):
        write_file(path, data)
        return
    with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as file:
        file.write(data)


def is_special(path: Path) -> bool:
    """Whether something other than a regular file has this name."""
    return path.is_symlink() or (path.exists() and not path.is_file())
