"""Keeps root from following the links that a service's user can plant in its directories.

Root does not look for such links, because they can appear at any moment. It takes the user's permissions instead, so
a link leads only to what that user could reach anyway. For all users but root, this module changes nothing.
"""

import errno
import os
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar

from tiflow.errors import FailedPrecondition

if TYPE_CHECKING:
    from pwd import struct_passwd

SERVICE_USERS = ("tiflow-master", "tiflow-executor", "tiflow-task")
_LINKS_MAX = 40  #: Linux refuses a path that leads through more links
T = TypeVar("T")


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


@contextmanager
def as_user_of(path: str | Path) -> Iterator[None]:
    """Give root the permissions of a path's `controlling_user`, or its own if there is none. Blocks may be nested.

    This affects all threads, so only commands may use it. Raises FailedPrecondition.
    """
    if sys.platform != "linux" or os.getuid() != 0:
        yield
        return
    with _as(0, os.getgid(), os.getgroups()):
        user = controlling_user(path)
        if user is None:
            yield
            return
        with _as(user.pw_uid, user.pw_gid, os.getgrouplist(user.pw_name, user.pw_gid)):
            if controlling_user(path) is None:
                raise FailedPrecondition(
                    f"{path}: belongs to {user.pw_name}, so root uses it only as that user, who cannot enter the "
                    "directories above it; move it to a place such as /var/lib/tiflow"
                )
            try:
                yield
            except PermissionError as error:
                raise FailedPrecondition(
                    f"{error.filename or path}: permission denied, because root uses {path} only as {user.pw_name}; "
                    "move links and the files of other users out of that user's directories"
                ) from None


def each_as_user_of(path: str | Path, items: Iterable[T]) -> Iterator[T]:
    """Produce each item under `as_user_of`. The caller keeps its own permissions between the items."""
    iterator = iter(items)
    while True:
        with as_user_of(path):
            try:
                item = next(iterator)
            except StopIteration:
                return
        yield item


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


@contextmanager
def _as(uid: int, gid: int, groups: list[int]) -> Iterator[None]:
    before = os.geteuid(), os.getegid(), os.getgroups()
    try:
        _switch(uid, gid, groups)
        yield
    finally:
        _switch(*before)


def _switch(uid: int, gid: int, groups: list[int]) -> None:
    if uid != os.geteuid():  # in a container, root may lack the capabilities for these calls
        os.seteuid(0)
        os.setgroups(groups)
        os.setegid(gid)
        os.seteuid(uid)
