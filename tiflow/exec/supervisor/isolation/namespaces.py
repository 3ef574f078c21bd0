"""The namespaces of a task that runs in an image (see namespaces(7)).

The functions change the calling process, which must have a single thread, and raise OSError."""

import os
import select
import signal
from collections.abc import Collection
from contextlib import suppress
from typing import Never

from tiflow.exec.linux import procs, recipes
from tiflow.exec.linux.syscalls import checked, libc, unshare

_NEW_MOUNTS, _NEW_USER, _NEW_PIDS = 0x20000, 0x10000000, 0x20000000
READ_ONLY, NO_SUID, NO_DEV, _NO_EXEC, _REMOUNT, BIND, RECURSIVE, _SLAVE = 1, 2, 4, 8, 32, 4096, 1 << 14, 1 << 19
_PID_STRIDE = 4_099
_GROUP_CHECK_MS = 10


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


def isolate(owner: int) -> None:
    """Continue in a child that sees only its own processes. The caller stays outside, and exits as the child does.

    A second child becomes process 1 of the namespace, because process 1 ignores SIGTERM. `owner` is the pidfd of a
    process. When that process dies, the kernel kills everything in the namespace, without anyone sending a signal."""
    checked(unshare(_NEW_MOUNTS | _NEW_PIDS), "unshare")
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
    signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _replace_proc() -> None:
    """Mount the /proc of this pid namespace with all restrictions of the present one: its options, and the mounts in
    it, which hide paths or make them read-only. They come from systemd or a container runtime."""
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
