"""Runs tasks as a different user (`sandbox.user`), or with their own uids and the groups of that user.

Each child of the supervisor switches to its uid before it runs any task code, and owns only its sandbox. When the
agent follows paths that a running task controls, it uses the permissions of that task (`file_access`). Otherwise a
symbolic link could trick the agent into reading or removing its own files.

Standard library only: the supervisor imports this.
"""

import contextlib
import errno
import grp
import math
import os
import pwd
import stat
from collections.abc import Iterator
from typing import NamedTuple

from tiflow.exec.linux import procs, recipes, syscalls
from tiflow.exec.linux.recipes import Recipe, instruction

_CAPABILITIES = {"CAP_CHOWN": 0, "CAP_KILL": 5, "CAP_SETGID": 6, "CAP_SETUID": 7}
_PR_SET_DUMPABLE = 4
#: see `layout`
_OF_EXECUTOR = ("results", "files", "logs", "index", "journal", "lock", "executor.json", "histories.json")


class UnusableUser(Exception):
    """Tasks cannot run as this user. The message gives the reason and the remedy."""


class TaskUser(NamedTuple):
    name: str
    uid: int
    gid: int
    home: str

    @classmethod
    def named(cls, name: str) -> "TaskUser":
        """Look up a user by name. Raises Unusable."""
        try:
            entry = pwd.getpwnam(name)
        except (KeyError, ValueError):
            raise UnusableUser("there is no such user; create it with useradd") from None
        return cls(name, entry.pw_uid, entry.pw_gid, entry.pw_dir)

    @property
    def variables(self) -> dict[str, str]:
        return {"HOME": self.home, "USER": self.name, "LOGNAME": self.name}

    def switch(self, uid: int, further_gid: int, parent: int) -> Recipe:
        """Return the recipe that gives a child of `parent` this uid and the group of this user, permanently and
        without capabilities. Its stdout and stderr must be its own pipes already."""
        recipe = [instruction(os.fchown, fd, uid, self.gid) for fd in (1, 2)]  # programs open /dev/stdout
        if uid != self.uid:  # later tasks have other uids, and must be able to modify this task's files
            recipe.append(instruction(os.umask, 0o002))
        if further_gid:
            recipe.append(instruction(os.setgroups, [*os.getgroups(), further_gid]))
        return [
            *recipe,
            instruction(os.setresgid, self.gid, self.gid, self.gid),
            instruction(os.setresuid, uid, uid, uid),
            syscalls.only_capabilities(0),  # the kernel drops them only if the previous user was root
            syscalls.NO_NEW_PRIVILEGES,
            # a change of the user resets both of these; the first gives access to /proc/self
            instruction(recipes.prctl, _PR_SET_DUMPABLE, 1, 0, 0, 0),
            instruction(recipes.die_with_parent, parent),
        ]


_user: TaskUser | None = None  #: set in the agent only; global, like the credentials of a process


def set_up(name: str, uids: range, data_dir: str, private: dict[str, str]) -> TaskUser:
    """Prepare the agent and its data directory for tasks of this user. Raises Unusable, OSError.

    `uids` is the range for tasks that run with their own uids. `private` maps the names of settings to the files that
    tasks must not be able to read."""
    global _user
    user = TaskUser.named(name)
    if user.uid in (0, os.geteuid()):
        raise UnusableUser("must be neither root nor the user of the executor; create a user for tasks")
    missing = missing_capabilities()
    if missing:
        raise UnusableUser(f"the executor lacks {', '.join(missing)}; grant them, or start it as root")
    if uids:
        _check_uids(uids, user)
    os.initgroups(name, user.gid)  # children and `file_access` keep the supplementary groups of this process
    _user = user
    _divide(data_dir)
    with file_access():
        if not os.path.isdir(f"{os.path.abspath(data_dir)}/."):
            raise UnusableUser(f"this user cannot enter a parent of data-dir = {data_dir}; use another directory")
    for key, path in private.items():
        if path and can_read(path):
            raise UnusableUser(f"this user can read {key} = {path}; give it to the executor's user, with mode 0600")
    return user


def is_set_up() -> bool:
    return _user is not None


def missing_capabilities() -> list[str]:
    effective = syscalls.capabilities()
    return [capability for capability, bit in _CAPABILITIES.items() if not effective >> bit & 1]


def _check_uids(uids: range, user: TaskUser) -> None:
    if os.getegid() in os.getgrouplist(user.name, user.gid):
        raise UnusableUser(
            "is in the group of the executor, so tasks could read each other's files; remove it from there"
        )
    taken = [one.pw_name for one in pwd.getpwall() if one.pw_uid in uids]
    if os.geteuid() in uids:
        taken.append("this executor")
    if taken:
        raise UnusableUser(f"task-uids includes the uid of {taken[0]}; choose an unused range")
    groups = [one.gr_name for one in grp.getgrall() if one.gr_gid in uids]
    if groups:  # see `project_groups`
        raise UnusableUser(f"task-uids includes the gid of the group {groups[0]}; choose an unused range")
    for kind in ("uid", "gid"):
        mapped = [[*map(int, line.split())] for line in procs.read(f"/proc/self/{kind}_map").splitlines()]
        if not any(first <= uids.start and uids.stop <= first + count for first, _, count in mapped):
            raise UnusableUser(
                f"task-uids includes {kind}s that this container lacks; choose a range in /proc/self/{kind}_map"
            )


@contextlib.contextmanager
def file_access(uid: int | None = None) -> Iterator[None]:
    """Access files with the permissions of tasks that have this uid, or of the task user if `uid` is None.

    This affects the calling thread, so the block must not await."""
    if _user is None:
        yield
        return
    if uid is None:
        uid = _user.uid
    own_gid = syscalls.libc.setfsgid(_user.gid)
    own_uid = syscalls.libc.setfsuid(uid)
    try:
        yield
    finally:
        syscalls.libc.setfsuid(own_uid)
        syscalls.libc.setfsgid(own_gid)


def make_shared_dir(path: str, uid: int) -> None:
    """Make a directory for the tasks with this uid, which the agent can use, too. Raises OSError."""
    os.mkdir(path, 0o700)
    if _user is not None:
        os.chmod(path, 0o770)
        os.chown(path, uid, os.getegid())


def give(fd: int, uid: int) -> None:
    """Make tasks the owner of an open file. Raises OSError."""
    if _user is not None:
        os.fchown(fd, uid, _user.gid)


@file_access()
def can_read(path: str) -> bool:
    try:
        os.close(os.open(path, os.O_RDONLY))
    except OSError:
        return False
    return True


def take(top: str, entries_max: float = math.inf) -> None:
    """Make a tree that tasks created private to the agent, which must own the tree's parent. Raises OSError.

    The agent takes ownership of each directory before listing it, so a running task cannot change it meanwhile."""
    pending, own = [top], os.geteuid()
    while pending:
        path = pending.pop()
        status = os.lstat(path)
        if stat.S_ISDIR(status.st_mode):
            os.lchown(path, own, -1)
            os.chmod(path, 0o700)
            with os.scandir(path) as entries:
                for entry in entries:
                    entries_max = entries_max - 1
                    if entries_max < 0:
                        raise OSError(errno.E2BIG, "there are too many files")
                    pending.append(entry.path)
        elif stat.S_ISREG(status.st_mode) and status.st_nlink == 1:
            os.lchown(path, own, -1)
            os.chmod(path, status.st_mode & 0o700 | 0o400)
        elif status.st_uid == own:  # a hard link to one of the agent's files
            os.unlink(path)


def _divide(data_dir: str) -> None:
    """Make each part of the data directory private. Tasks can only pass through it, to their sandboxes."""
    os.makedirs(data_dir, 0o700, exist_ok=True)
    if os.path.realpath(data_dir) in ("/", "/tmp", "/var/tmp"):
        raise UnusableUser(f"data-dir = {data_dir} is shared with other programs; use a directory below it")
    os.chown(data_dir, os.geteuid(), os.getegid())
    os.chmod(data_dir, 0o711)
    for path in (f"{data_dir}/{name}" for name in _OF_EXECUTOR):
        with contextlib.suppress(OSError):  # missing, or with a path that is too long
            status = os.lstat(path)
            if status.st_uid != os.geteuid():  # the executor ran as another user before, maybe as the user of tasks
                take(path)
            elif status.st_mode & 0o077:
                os.chmod(path, status.st_mode & 0o700)
