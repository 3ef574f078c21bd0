"""Namespaces (see namespaces(7)). Functions change the calling process, which must have a single thread, and raise
OSError. (bubblewrap could only start programs, but a worker process is a fork of the supervisor.)"""

import errno
import fcntl
import os
import select
import signal
import socket
import stat
import struct
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Never

from tiflow.exec.linux import procs, recipes
from tiflow.exec.linux.syscalls import checked, libc, unshare

_NEW_MOUNTS, _NEW_IPC, _NEW_USER, _NEW_PIDS, _NEW_NETWORK = 0x20000, 0x8000000, 0x10000000, 0x20000000, 0x40000000
READ_ONLY, NO_SUID, NO_DEV, _NO_EXEC, _REMOUNT, BIND, RECURSIVE, _SLAVE = 1, 2, 4, 8, 32, 4096, 1 << 14, 1 << 19
_SET_INTERFACE_FLAGS, _UP = 0x8914, 1
#: of the empty directory that covers a hidden one; the sticky bit makes it recognizable
COVER_MODE = stat.S_IFDIR | 0o1711
_PID_STRIDE = 4_099
_GROUP_CHECK_MS = 10
_SSH_SETTINGS = "/etc/ssh/ssh_config.d"


def create(*, with_user: bool) -> None:
    """Enter a new mount namespace, which still receives the mount changes of the machine.

    With `with_user`, also enter a user namespace, which needs no privileges. There, the files of all other users
    appear to belong to `nobody`."""
    uid, gid = os.geteuid(), os.getegid()
    checked(unshare(_NEW_MOUNTS | _NEW_USER * with_user), "unshare")
    if with_user:
        for name, text in (("setgroups", "deny"), ("uid_map", f"{uid} {uid} 1"), ("gid_map", f"{gid} {gid} 1")):
            _write(f"/proc/self/{name}", text)
    mount("", "/", "", _SLAVE | RECURSIVE)
    if with_user:
        _copy_ssh_settings()


def descriptors(*, with_user: bool, pid: str = "self") -> list[int]:
    """Return descriptors of the namespaces of `create`, for `join`."""
    return [os.open(f"/proc/{pid}/ns/{kind}", os.O_RDONLY) for kind in ("user", "mnt")[not with_user :]]


def join(fds: Collection[int]) -> None:
    for fd in fds:
        recipes.setns(fd, 0)


def hide(
    hidden: Collection[str],
    shown: Collection[str] = (),
    public: str = "",
    tmp: str = "",
    in_tmp: Collection[str] = (),
) -> None:
    """Cover the `hidden` paths, but show the directories `shown`, and `public` read-only. The directory `tmp`
    replaces /tmp, of which only the directories `in_tmp` remain.

    The owner of a hidden path may remove it at any moment. The other paths are then still hidden or shown. A caller
    could not simply try again, because the directories to show are out of reach once their parent is covered."""
    sources = _open_directories([*shown, public])
    if tmp:  # first: /tmp may contain the others
        _replace_tmp(tmp, in_tmp)
    covers = [path for path in hidden if os.path.isdir(path)]
    unpinned = {str(parent) for path in hidden for parent in Path(path).parents[:-1]}
    for path in covers:
        with _unless_removed(path):
            _pin(unpinned, path)
            mount("tmpfs", path, "tmpfs", NO_SUID | NO_DEV, f"mode={stat.S_IMODE(COVER_MODE):o},size=64k")
            unpinned.clear()
    for path in filter(os.path.isfile, hidden):
        with _unless_removed(path):
            mount(os.devnull, path, "", BIND)
            restrict(path, NO_DEV | READ_ONLY)  # even root cannot open it
    _show(sources, umask=0o066)
    for path in covers:
        with _unless_removed(path):
            restrict(path, READ_ONLY)
    if public in sources:
        restrict(public, READ_ONLY)


def _replace_tmp(tmp: str, in_tmp: Collection[str]) -> None:
    remaining, own = _open_directories(in_tmp), _open_directories([tmp])
    if own:
        _bind(own[tmp], "/tmp")
    else:  # the machine's /tmp must stay hidden, even from an app that has removed its own
        mount("tmpfs", "/tmp", "tmpfs", NO_SUID | NO_DEV, "mode=1777,size=64m")
    _show(remaining, umask=0o022)  # Python lists the parent of a package


@contextmanager
def _unless_removed(path: str) -> Iterator[None]:
    """Ignore an error if `path` has been removed, which also detaches the mounts on it in all namespaces."""
    try:
        yield
    except FileNotFoundError:
        pass
    except OSError:
        with suppress(FileNotFoundError):
            if os.stat(path).st_nlink:  # the kernel detaches the mounts before the name disappears
                raise


def is_cover(path: str) -> bool:
    """Whether `hide` has covered this directory."""
    return os.stat(path).st_mode == COVER_MODE


def is_visible(path: str) -> bool:
    """Whether a path is a file or a directory that `hide` has not covered."""
    try:
        mode = os.stat(path).st_mode
    except OSError:
        return False
    return stat.S_ISREG(mode) or (stat.S_ISDIR(mode) and mode != COVER_MODE)


def isolate(*, ipc: bool, network: bool, owner: int = -1) -> None:
    """Continue in a child that sees only its own processes. The caller stays outside, and exits as the child does.

    With `ipc`, the child sees only its own shared memory. With `network`, it sees only a loopback interface.

    A second child becomes process 1 of the namespace, because process 1 ignores SIGTERM. `owner` is the pidfd of a
    process. When that process dies, the kernel kills everything in the namespace, without anyone sending a signal."""
    checked(unshare(_NEW_MOUNTS | _NEW_PIDS | _NEW_IPC * ipc | _NEW_NETWORK * network), "unshare")
    outer = os.getpid()
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    ended, alive = os.pipe()
    is_ready, ready = os.pipe()
    fds = set(map(int, os.listdir("/proc/self/fd")))  # list them now: this process is not in the new /proc
    if procs.fork_for_exec() == 0:
        _be_first(outer, ended, owner, fds - {ended, owner})
    os.close(ready)
    os.read(is_ready, 1)
    child = os.fork()
    if child:
        _stand_in(child, fds - {alive})
    for fd in (ended, alive, is_ready):
        os.close(fd)
    recipes.die_with_parent(0)  # a parent outside of the namespace
    procs.become_subreaper()
    _replace_proc()
    if ipc and os.path.isdir("/dev/shm"):
        mount("tmpfs", "/dev/shm", "tmpfs", NO_SUID | NO_DEV, "mode=1777")
    if network:
        with socket.socket() as any_socket:
            fcntl.ioctl(any_socket, _SET_INTERFACE_FLAGS, struct.pack("16sH22x", b"lo", _UP))
    signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _replace_proc() -> None:
    """Mount the /proc of this pid namespace with all restrictions of the present one: its options, and the mounts in
    it, which hide paths or make them read-only. They come from `hide`, and from systemd or a container runtime."""
    top = os.open("/proc", os.O_PATH)
    top_id = procs.text(f"/proc/self/fdinfo/{top}").partition("mnt_id:")[2].split()[0]
    os.close(top)
    options, inner = [], {}
    for line in os.fsdecode(procs.read("/proc/self/mountinfo")).split("\n")[:-1]:
        mount_id, parent_id, _, _, path, *_, all_options = line.split(" ")
        if mount_id == top_id:
            options = [one for one in all_options.split(",") if one.startswith(("hidepid=", "subset="))]
        elif parent_id == top_id:
            path = path.replace(r"\040", " ")
            with suppress(FileNotFoundError):  # another mount covers it
                inner[path] = os.open(path, os.O_PATH)
    read_only = os.statvfs("/proc").f_flag & READ_ONLY
    mount("proc", "/proc", "proc", NO_SUID | NO_DEV | _NO_EXEC | read_only, ",".join(options))
    for path, fd in inner.items():
        if os.path.exists(path):
            _bind(fd, path)
        else:  # it belongs to a process outside of the namespace
            os.close(fd)


def _be_first(outer: int, ended: int, owner: int, needless: Collection[int]) -> Never:
    """Reap orphans until the task and the rest of its process group have ended. The kernel then kills all others."""
    try:
        with suppress(OSError):  # else all tasks would have the same pids, and share files such as /tmp/out.$$
            most = int(procs.read("/proc/sys/kernel/pid_max"))
            _write("/proc/sys/kernel/ns_last_pid", str(1_000 + outer * _PID_STRIDE % (most - 2_000)))
        signal.signal(signal.SIGCHLD, signal.SIG_IGN)
        _close(needless)
        if owner < 0:
            os.read(ended, 1)
            os.waitpid(0, 0)
        else:
            _wait_while_owned(ended, owner)
    finally:
        os._exit(0)


def _wait_while_owned(ended: int, owner: int) -> None:
    events = select.poll()
    for fd in (ended, owner):
        events.register(fd, select.POLLIN)
    events.poll()
    events.unregister(ended)
    with suppress(ChildProcessError):  # the process group has ended
        os.waitpid(0, os.WNOHANG)
        while not events.poll(_GROUP_CHECK_MS):
            os.waitpid(0, os.WNOHANG)


def _stand_in(child: int, needless: Collection[int]) -> Never:
    """Wait for the task, and exit with the same code or signal."""
    _close(needless)
    while True:
        pid, status = os.waitpid(child, os.WNOHANG)
        if pid:
            break
        # SIGTERM goes to this process group, which a program such as `timeout` leaves
        if signal.sigwait({signal.SIGCHLD, signal.SIGTERM}) == signal.SIGTERM and os.getpgid(child) == child:
            procs.kill_group(child, signal.SIGTERM)
    procs.exit_like(status)


def _close(fds: Collection[int]) -> None:
    for fd in fds:
        with suppress(OSError):  # closed already
            os.close(fd)


def _copy_ssh_settings() -> None:
    """Copy the ssh settings. ssh, and so git and rsync, refuse to start if these appear to belong to `nobody`."""
    with suppress(OSError):
        files = {path: path.read_bytes() for path in Path(_SSH_SETTINGS).glob("*.conf")}
        if files:
            mount("tmpfs", _SSH_SETTINGS, "tmpfs", NO_SUID | NO_DEV, "mode=0755")
            for path, data in files.items():
                path.write_bytes(data)
                path.chmod(0o444)
            restrict(_SSH_SETTINGS, READ_ONLY)


def _pin(directories: Collection[str], stage: str) -> None:
    """Keep tasks from renaming the directories: the next sandbox would not find what it must cover.

    A mount point cannot be renamed, but files cannot be moved across it either. So the directories become mount
    points only in second views of their parents, below `stage`, which is covered afterwards. The views lie side by
    side, because nothing can be mounted on top of a view whose directory has been removed."""
    movable = [path for path in directories if os.access(os.path.dirname(path), os.W_OK) and os.path.isdir(path)]
    if movable:
        mount("tmpfs", stage, "tmpfs", NO_SUID | NO_DEV, "mode=0700,size=64k")
    for number, directory in enumerate(movable):
        parent, name = os.path.split(directory)
        view = f"{stage}/{number}"
        try:
            Path(view).mkdir(exist_ok=True)
        except OSError:
            if is_cover(stage):  # its owner has just covered it; see `private_paths`
                return
            raise
        with _unless_removed(directory):
            try:
                mount(parent, view, "", BIND)
            except OSError:  # a user namespace must not see what the mounts below it cover
                mount(parent, view, "", BIND | RECURSIVE)
            mount("tmpfs", f"{view}/{name}", "tmpfs", READ_ONLY)


def _open_directories(paths: Collection[str]) -> dict[str, int]:
    fds = {}
    for path in paths:
        with suppress(FileNotFoundError, NotADirectoryError):  # the disk was full, or a task has left a link
            fds[path] = os.open(path, os.O_PATH | os.O_DIRECTORY | os.O_NOFOLLOW)
    return fds


def _show(fds: dict[str, int], *, umask: int) -> None:
    umask = os.umask(umask)
    for target, fd in fds.items():
        if os.path.realpath(target) != target:  # an earlier process of the sandbox has put a link into its /tmp
            raise OSError(errno.ELOOP, f"{target} is behind a symbolic link")
        os.makedirs(target, exist_ok=True)
        _bind(fd, target)
    os.umask(umask)


def _bind(fd: int, target: str) -> None:
    mount(f"/proc/self/fd/{fd}", target, "", BIND | RECURSIVE)
    os.close(fd)


def restrict(path: str, flags: int) -> None:
    locked = os.statvfs(path).f_flag & (READ_ONLY | NO_SUID | NO_DEV | _NO_EXEC)  # in a user namespace
    mount("", path, "", _REMOUNT | BIND | locked | flags)


def mount(source: str, target: str, kind: str, flags: int, options: str = "") -> None:
    arguments = (os.fsencode(source), os.fsencode(target), kind.encode() or None, flags, options.encode() or None)
    checked(libc.mount(*arguments), f"mount {target}")


def _write(path: str, text: str) -> None:
    fd = os.open(path, os.O_WRONLY)
    try:
        os.write(fd, text.encode())
    finally:
        os.close(fd)
