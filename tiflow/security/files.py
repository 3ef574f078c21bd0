"""Files that only their owner may read."""

import os
from contextlib import suppress
from pathlib import Path

from tiflow.base.files import sync_directory


def config_dir() -> Path:
    return Path(os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config"), "tiflow")


def write_file(path: Path, data: bytes, *, mode: int = 0o600, replaces: bool = True) -> None:
    """Write a file atomically and durably. Without `replaces`, an existing one is kept. Raises OSError."""
    for parent in reversed(path.parents):
        if not parent.exists():
            parent.mkdir(0o700, exist_ok=True)
    draft = path.with_name(f".{path.name}.{os.urandom(6).hex()}")
    try:
        with open(os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
            file.write(data)
            file.flush()
            os.fsync(file.fileno())
        with suppress(FileExistsError):
            (os.replace if replaces else os.link)(draft, path)
    finally:
        draft.unlink(missing_ok=True)
    sync_directory(path.parent)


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
