"""The list of the data directories, keys and settings of all masters and executors of a user, which tasks of that
user must not read. Masters and the command line use this module, too.

The list is a directory of symbolic links in the user's tiflow settings. It outlasts its processes, as their data
does. A path is covered in the mount namespace of a task in one of two ways:

- A new task first covers the user's tiflow settings, which marks its namespace, and then all paths in the list.
- A process first adds its paths to the list, and then covers them in all marked namespaces. Only then does it write
  credentials.

In whichever order the two run, at least one of them sees the other. A preforked child covers nothing: it checks in
the same order that nothing is left to cover (`recipes.join_covered`).
"""

import fcntl
import glob
import hashlib
import os
import re
import socket
import sys
from collections.abc import Collection, Iterable
from contextlib import suppress
from pathlib import Path, PurePath

import tiflow
from tiflow.exec.supervisor.isolation import namespaces
from tiflow.security.files import config_dir


def directory() -> str:
    return f"{os.path.realpath(config_dir())}/private-paths"


def needed_by_tasks(home: str) -> tuple[str, ...]:
    """Return the directories that every task needs. A path that contains one of them cannot be hidden."""
    needed = (sys.prefix, sys.base_prefix, os.path.dirname(tiflow.__file__), "/tmp", "/var/tmp", "/etc", "/usr", home)
    return tuple(dict.fromkeys(os.path.realpath(path) for path in needed if path))


def contains_any(path: str, others: Iterable[str]) -> bool:
    return any(f"{other}/".startswith(f"{path.rstrip('/')}/") for other in others)


def add(paths: Iterable[str]) -> list[str]:
    """Add paths to the list, and hide them from the tasks that already run. Empty paths are ignored.

    Returns:
        The paths that some tasks can still read.

    Raises:
        OSError: The list cannot be written.
    """
    real = [os.path.realpath(path) for path in paths if path]
    _write(real)
    other_data_dirs = [path for path in listed() if path not in real and os.path.isdir(path)]
    if not other_data_dirs:  # no other executor has tasks
        return []
    sandboxes_and_needed = [*other_data_dirs, *needed_by_tasks(os.path.expanduser("~"))]
    exposed = [path for path in real if contains_any(path, sandboxes_and_needed)]
    hidden = [path for path in real if path not in exposed]
    for pids in _marked_namespaces():
        for pid in pids:  # a process may end meanwhile, while others stay in its namespace
            if _cover_in(pid, hidden):
                break
            if os.path.exists(f"/proc/{pid}/root"):
                return real
    return exposed


def of_running_masters() -> list[str]:
    """Return the data directories of the masters on this machine, as far as this process may inspect them. A master
    with another user or other settings has added its paths to another list."""
    holders, found = set(), []
    with suppress(OSError):
        holders = set(re.findall(r"FLOCK +\w+ +WRITE +(\d+)", Path("/proc/locks").read_text()))
    for pid in holders:
        for descriptor in glob.glob(f"/proc/{pid}/fd/*"):
            with suppress(OSError):  # closed meanwhile, or the master is in a container
                data_dir, lock, _ = os.readlink(descriptor).rpartition("/raft/lock")
                is_lock = lock and os.path.samefile(descriptor, data_dir + lock)
                # any process can hold such a lock in a shared directory, but a master's directory is private
                if is_lock and not os.stat(data_dir).st_mode & 0o077:
                    found.append(data_dir)
    return found


def listed() -> list[str]:
    fd = os.open(directory(), os.O_RDONLY | os.O_DIRECTORY)
    try:
        return read(fd)
    finally:
        os.close(fd)


def read(fd: int) -> list[str]:
    """Return the paths in the list, whose directory is open as `fd`."""
    paths = []
    for name in os.listdir(fd):
        with suppress(OSError):  # removed meanwhile
            paths.append(os.readlink(name, dir_fd=fd))
    return paths


def cover(paths: Collection[str], shown: Collection[str] = (), public: str = "") -> None:
    """Cover each of the paths that this process can still see. See `namespaces.hide`. Raises OSError."""
    visible = {path for path in paths if namespaces.is_visible(path)}
    outermost = [path for path in visible if visible.isdisjoint(map(str, PurePath(path).parents))]
    if any(contains_any(path, shown) for path in outermost):
        # The first path holds the pins of all others, so it should be the one that lasts as long as the task.
        outermost.sort(key=lambda path: not contains_any(path, shown))
        namespaces.hide(outermost, shown, public)
    elif outermost:
        namespaces.hide(outermost)


def _write(paths: Iterable[str]) -> None:
    """Add paths, and remove those that no longer exist."""
    top, host = Path(directory()), socket.gethostname()  # several machines may share a home directory
    top.parent.mkdir(0o700, parents=True, exist_ok=True)
    top.mkdir(0o700, exist_ok=True)
    fd = os.open(top, os.O_RDONLY | os.O_DIRECTORY)
    try:
        with suppress(OSError):  # NFS does not lock directories
            fcntl.flock(fd, fcntl.LOCK_EX)
        for link in top.glob(f"{host}@*"):
            if not os.path.exists(link):
                link.unlink(missing_ok=True)
        for path in paths:
            with suppress(FileExistsError):
                (top / f"{host}@{hashlib.sha256(os.fsencode(path)).hexdigest()[:16]}").symlink_to(path)
    finally:
        os.close(fd)


def _marked_namespaces() -> Iterable[list[str]]:
    """Return the pids of the processes in each mount namespace of a task."""
    marker, own = os.path.realpath(config_dir()), os.readlink("/proc/self/ns/mnt")
    pids: dict[str, list[str]] = {}
    for pid in filter(str.isdecimal, os.listdir("/proc")):
        with suppress(OSError):  # it has ended, or belongs to another user
            namespace = os.readlink(f"/proc/{pid}/ns/mnt")
            if namespace != own and namespaces.is_cover(f"/proc/{pid}/root{marker}"):
                pids.setdefault(namespace, []).append(pid)
    return pids.values()


def _cover_in(pid: str, paths: Collection[str]) -> bool:
    """Cover paths in the mount namespace of another process. Return whether that has worked."""
    child = os.fork()
    if child == 0:
        try:
            marker = os.path.realpath(config_dir())
            has_own_users = os.readlink(f"/proc/{pid}/ns/user") != os.readlink("/proc/self/ns/user")
            namespaces.join(namespaces.descriptors(with_user=has_own_users, pid=pid))
            if namespaces.is_cover(marker):  # the pid may have been reused
                cover(paths)
            os._exit(0)
        finally:
            os._exit(1)
    return os.waitpid(child, 0)[1] == 0
