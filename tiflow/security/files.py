"""Writes files that only their owner may read, and checks that no other user has planted a file."""

import errno
import os
import stat
import sys
from contextlib import suppress
from pathlib import Path
from shlex import quote
from typing import TYPE_CHECKING

from tiflow.base.files import atomic_writer
from tiflow.errors import FailedPrecondition

if TYPE_CHECKING:
    from pwd import struct_passwd

SERVICE_USERS = ("tiflow-master", "tiflow-executor", "tiflow-task")
_LINKS_MAX = 40  #: Linux refuses a path that leads through more links


def config_dir() -> Path:
    return Path(os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config"), "tiflow")


def check_trusted(path: str | Path, key: str) -> None:
    """Raise FailedPrecondition if another user of the machine could have chosen the content of a path.

    The path, each directory above it and each link on the way must belong to this user or to root. Other users must
    not be able to write the file, or to replace entries of a directory above it. Group write access is trusted,
    because Kubernetes needs it for `fsGroup`. Any part of the path that does not exist is not checked.
    """
    if sys.platform == "win32":
        return
    trusted = {0, os.geteuid(), os.stat("/").st_uid}  # in a user namespace, root appears under another uid
    if os.geteuid() == 0 and os.environ.get("SUDO_UID", "").isdecimal():
        trusted.add(int(os.environ["SUDO_UID"]))
    absolute = Path(path).absolute()
    for part in (*reversed(absolute.parents), absolute):
        if os.path.exists(part.parent) and _is_open_to_all(part.parent):
            raise FailedPrecondition(
                f"{key} = {path}: all users can replace files in {part.parent}; run "
                f"`chmod o-w {quote(str(part.parent))}`, or use another directory"
            )
        try:
            status = part.lstat()
        except OSError:  # the code that opens the path reports the error
            return
        if status.st_uid not in trusted:
            raise FailedPrecondition(
                f"{key} = {path}: {part} belongs to another user (uid {status.st_uid}), who may have planted "
                f"credentials; use another place, or, if you trust its content, give it to uid {os.geteuid()} "
                "with chown"
            )
        if stat.S_ISREG(status.st_mode) and status.st_mode & stat.S_IWOTH:
            raise FailedPrecondition(
                f"{key} = {path}: all users can write {part}; if you trust its content, run "
                f"`chmod o-w {quote(str(part))}`"
            )
        if stat.S_ISLNK(status.st_mode) and os.path.exists(part):  # a loop of links does not exist
            check_trusted(part.parent / part.readlink(), key)


def _is_open_to_all(directory: Path) -> bool:
    """Whether all users can replace the entries of a directory.

    Mount points are exempt, because container volumes often have mode 0777 and no other user. Sticky directories such
    as /tmp are exempt, because only the owner of an entry can replace it.
    """
    mode = directory.stat().st_mode
    is_writable = stat.S_ISDIR(mode) and mode & stat.S_IWOTH and not mode & stat.S_ISVTX
    return bool(is_writable) and not os.path.ismount(directory.resolve())


def write_file(path: Path, data: bytes, *, mode: int = 0o600, replaces: bool = True) -> None:
    """Write a file atomically and durably. Without `replaces`, an existing one is kept. Raises OSError."""
    for parent in reversed(path.parents):
        if not parent.exists():
            parent.mkdir(0o700, exist_ok=True)
    with atomic_writer(path, mode=mode, replaces=replaces) as file:
        file.write(data)


def write_output(path: Path, data: bytes) -> None:
    """Write to a user-specified path. A link, a pipe or a device is written to, not replaced. Raises OSError."""
    if not is_special(path):
        write_file(path, data)
        return
    with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as file:
        file.write(data)


def is_special(path: Path) -> bool:
    """Whether the path exists and is not a regular file."""
    return path.is_symlink() or (path.exists() and not path.is_file())


def controlling_user(path: str | Path, links: int = 0) -> "struct_passwd | None":
    """Return the service's user who owns the first directory or link on root's way to a path, if there is one."""
    if sys.platform != "linux" or os.getuid() != 0:
        return None
    import pwd

    absolute = Path(path).absolute()
    for part in (*reversed(absolute.parents), absolute):
        with suppress(OSError, KeyError):  # the path may not exist yet, and its owner may have no account
            owner = pwd.getpwuid(part.lstat().st_uid)
            if owner.pw_name in SERVICE_USERS and (part.is_symlink() or part.is_dir()):
                return owner
        if os.path.islink(part) and links < _LINKS_MAX:
            return controlling_user(part.parent / part.readlink() / absolute.relative_to(part), links + 1)
    return None


def open_own_file(path: str, flags: int) -> int:
    """An opener for code with threads. In a service's directory, root gets only that service's own files."""
    user = controlling_user(path)
    if user is None:
        return os.open(path, flags)
    handle = os.open(path, os.O_PATH)  # this does not open the file yet
    try:
        if os.fstat(handle).st_uid != user.pw_uid:
            raise PermissionError(errno.EACCES, f"{user.pw_name} controls this path, but does not own the file")
        return os.open(f"/proc/self/fd/{handle}", flags)
    finally:
        os.close(handle)
