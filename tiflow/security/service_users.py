"""Keeps root from following the links that a service's user can plant in its directories.

Root does not look for such links, because they can appear at any moment. It takes the user's permissions instead, so
a link leads only to what that user could reach anyway. For all users but root, this module changes nothing.
"""

import os
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TypeVar

from tiflow.errors import FailedPrecondition
from tiflow.security.files import controlling_user

T = TypeVar("T")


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
