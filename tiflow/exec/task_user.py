"""Runs tasks as another user than their executor (`sandbox.user`), so that they cannot read its key.

Each child of the guardian becomes this user before it runs code of a task. The user owns the directories that tasks
write. The agent accesses these, and all paths that a job names, with the permissions of this user (`file_access`).
Otherwise a symbolic link could make it read or remove its own files for a task.

Standard library only: the guardian imports this.
"""

import contextlib
import ctypes
import os
import pwd
import stat
import struct
from collections.abc import Iterator
from typing import NamedTuple

from tiflow.exec import procs

_CAPABILITIES = {"CAP_CHOWN": 0, "CAP_KILL": 5, "CAP_SETGID": 6, "CAP_SETUID": 7}
_CAPABILITY_VERSION = 0x20080522
_PR_SET_DUMPABLE, _PR_SET_NO_NEW_PRIVS = 4, 38
_DEPTH_MAX = 100  #: deeper files keep their owner
_OF_TASKS = ("work", "results", "files")  #: see `layout`
_OF_EXECUTOR = ("logs", "journal", "lock", "executor.json", "histories.json")

_libc = ctypes.CDLL(None, use_errno=True)


class Unusable(Exception):
    """Tasks cannot run as this user. `str` has the reason and the remedy."""


class TaskUser(NamedTuple):
    name: str
    uid: int
    gid: int
    home: str

    @classmethod
    def named(cls, name: str) -> "TaskUser":
        """Raises Unusable."""
        try:
            entry = pwd.getpwnam(name)
        except (KeyError, ValueError):
            raise Unusable("there is no such user; create it with useradd") from None
        return cls(name, entry.pw_uid, entry.pw_gid, entry.pw_dir)

    @property
    def variables(self) -> dict[str, str]:
        return {"HOME": self.home, "USER": self.name, "LOGNAME": self.name}

    def become(self) -> None:
        """Make a child of the guardian a process of this user, permanently and without capabilities. Its stdout and
        stderr must be its own pipes already. Raises OSError."""
        guardian = os.getppid()
        for fd in (1, 2):
            os.fchown(fd, self.uid, self.gid)  # programs open /dev/stdout
        os.setresgid(self.gid, self.gid, self.gid)
        os.setresuid(self.uid, self.uid, self.uid)
        # the kernel drops capabilities automatically only if the previous user was root
        header = struct.pack("Ii", _CAPABILITY_VERSION, 0)
        if _libc.capset(header, bytes(24)) or _libc.prctl(_PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0):
            raise OSError(ctypes.get_errno(), "capabilities cannot be dropped")
        # a change of the user resets both of these; the first gives access to /proc/self
        _libc.prctl(_PR_SET_DUMPABLE, 1, 0, 0, 0)
        procs.die_with_parent(guardian)


_user: TaskUser | None = None  #: set in the agent only; global, like the credentials of a process


def set_up(name: str, data_dir: str, private: dict[str, str]) -> TaskUser:
    """Prepare the agent and its data directory for tasks of this user. `private`: files that it must not be able to
    read, by their settings. Raises Unusable, OSError."""
    global _user
    user = TaskUser.named(name)
    if user.uid in (0, os.geteuid()):
        raise Unusable("must be neither root nor the user of the executor; create a user for tasks")
    effective = int(procs.read("/proc/self/status").partition(b"CapEff:")[2].split()[0], 16)
    if missing := [capability for capability, bit in _CAPABILITIES.items() if not effective >> bit & 1]:
        raise Unusable(f"the executor lacks {', '.join(missing)}; grant them, or start it as root")
    os.initgroups(name, user.gid)  # children and `file_access` keep the supplementary groups of this process
    _user = user
    _divide(data_dir, user)
    try:
        restore_modes(data_dir)
    except PermissionError:
        raise Unusable(f"this user cannot enter a parent of data-dir = {data_dir}; use another directory") from None
    for key, path in private.items():
        if path and can_read(path):
            raise Unusable(f"this user can read {key} = {path}; give it to the executor's user, with mode 0600")
    return user


@contextlib.contextmanager
def file_access() -> Iterator[None]:
    """Access files with the permissions of tasks. This affects the calling thread, so the block must not await."""
    if _user is None:
        yield
        return
    gid, uid = _libc.setfsgid(_user.gid), _libc.setfsuid(_user.uid)
    try:
        yield
    finally:
        _libc.setfsuid(uid)
        _libc.setfsgid(gid)


def restore_modes(data_dir: str) -> None:
    """Reset the modes of the directories of tasks. A task can change them, which would make all others fail. Raises
    OSError."""
    with file_access():
        for part in _OF_TASKS if _user is not None else ():
            path = os.path.abspath(f"{data_dir}/{part}")
            if stat.S_IMODE(os.stat(path).st_mode) != 0o700:
                os.chmod(path, 0o700)


def give(fd: int) -> None:
    """Make the user of tasks the owner of an open file. Raises OSError."""
    if _user is not None:
        os.fchown(fd, _user.uid, _user.gid)


@file_access()
def can_read(path: str) -> bool:
    try:
        os.close(os.open(path, os.O_RDONLY))
    except OSError:
        return False
    return True


def _divide(data_dir: str, user: TaskUser) -> None:
    """Make each part of the data directory private to its owner. Others can only pass through the directory."""
    own = os.geteuid(), os.getegid()
    os.makedirs(data_dir, 0o700, exist_ok=True)
    if os.path.realpath(data_dir) in ("/", "/tmp", "/var/tmp"):
        raise Unusable(f"data-dir = {data_dir} is shared with other programs; use a directory below it")
    os.chown(data_dir, *own)
    os.chmod(data_dir, 0o711)
    for names, owner in ((_OF_TASKS, (user.uid, user.gid)), (_OF_EXECUTOR, own)):
        for name in names:
            path = f"{data_dir}/{name}"
            if name in _OF_TASKS:
                os.makedirs(path, 0o700, exist_ok=True)
            with contextlib.suppress(FileNotFoundError):
                status = os.lstat(path)
                if status.st_uid != owner[0] or (owner == own and status.st_mode & 0o077):
                    _give(path, *owner, _DEPTH_MAX)


def _give(path: str, uid: int, gid: int, depth: int) -> None:
    """Make a tree private to a user. Links are skipped: an earlier task may have pointed them at any file."""
    status = os.lstat(path)
    is_directory = stat.S_ISDIR(status.st_mode)
    if not is_directory and not (stat.S_ISREG(status.st_mode) and status.st_nlink == 1):
        return
    os.lchown(path, os.geteuid(), -1)  # only the owner can change the mode and list the directory
    os.chmod(path, 0o700 if is_directory else status.st_mode & 0o700)
    for name in os.listdir(path) if is_directory and depth else ():
        with contextlib.suppress(OSError):  # for example a path that is too long
            _give(f"{path}/{name}", uid, gid, depth - 1)
    os.lchown(path, uid, gid)
