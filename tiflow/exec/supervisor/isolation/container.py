"""Turns a child of the supervisor into a container: the files of an image become its root file system.

No container runtime takes part, so the child stays a descendant of the supervisor, in its cgroup and its sandbox. The
functions change the calling process, which still has its privileges, and raise OSError.

An image is hostile input. Its links must never be followed outside of it, and none of its code may run before the
process has given up its privileges and the supervisor's descriptors. So `switch_root` disables imports.
"""

import errno
import os
import sys
from collections.abc import Collection
from contextlib import suppress

from tiflow.exec.agent.actions import Container, Mount
from tiflow.exec.data import layout
from tiflow.exec.linux.syscalls import checked, libc, syscall
from tiflow.exec.supervisor.isolation import namespaces
from tiflow.exec.supervisor.isolation.namespaces import BIND, NO_DEV, NO_SUID, READ_ONLY, RECURSIVE, mount

_PIVOT_ROOT = {"x86_64": 155, "aarch64": 41}
_PIDFD_OPEN = 434  #: on all architectures
_DETACH = 2
#: what every container shares with other tasks
_OF_MACHINE = (
    *(Mount(path, path, is_writable=True) for path in ("/proc", "/dev", "/sys")),
    *(Mount(path, path) for path in ("/etc/hosts", "/etc/resolv.conf")),
)


def is_supported() -> bool:
    return os.uname().machine in _PIVOT_ROOT


def watch_parent() -> int:
    """Return a descriptor that becomes readable when the parent of this process has died."""
    return checked(syscall(_PIDFD_OPEN, os.getppid(), 0), "pidfd_open")


def mount_image(container: Container, sandbox: str, gid: int, *, in_user_namespace: bool) -> None:
    """Mount a writable view of the image beside the sandbox. Call this in a new mount namespace.

    The changes count towards `limits.disk`, and are removed with the sandbox. Only the task's group `gid` can read
    them."""
    directory = layout.container_dir(sandbox)
    os.mkdir(directory, 0o700)
    os.chown(directory, -1, gid)
    os.chmod(directory, 0o750)
    try:
        _mount_overlay(container.root, directory, in_user_namespace)
    except OSError:  # NFS and overlayfs cannot store the changes
        mount("tmpfs", directory, "tmpfs", NO_SUID | NO_DEV, "mode=0755")
        _mount_overlay(container.root, directory, in_user_namespace)


def _mount_overlay(image: str, directory: str, in_user_namespace: bool) -> None:
    os.chdir(directory)  # paths in the options cannot have commas or colons
    for name in ("changes", "work", "root"):
        os.mkdir(name)
    os.chmod("changes", 0o755)  # regardless of the umask
    lower = os.open(image, os.O_PATH | os.O_DIRECTORY)
    # without `volatile`, the end of each container would wait until the whole disk is synced
    options = f"lowerdir=/proc/self/fd/{lower},upperdir=changes,workdir=work,volatile"
    if in_user_namespace:
        options += ",userxattr"
    try:
        mount("overlay", "root", "overlay", NO_SUID | NO_DEV, options)
    finally:
        os.close(lower)


def switch_root(container: Container, sandbox: str) -> None:
    """Make the mounted image the root, and detach the files of the machine."""
    sys.meta_path.clear()  # a late import, even for a traceback, would find the modules of the image
    root = os.path.realpath(f"{layout.container_dir(sandbox)}/root")
    public = layout.public_dir(layout.data_dir_of(sandbox))
    own = layout.root_of(sandbox)
    wanted = (Mount(own, own, is_writable=True), Mount(public, public), *container.mounts, *_OF_MACHINE)
    mounts = [one for one in wanted if os.path.exists(one.source)]
    for one, target in zip(mounts, _make_mount_points(root, mounts), strict=True):
        _bind(one, root + target)
        if not one.is_writable:
            namespaces.restrict(root + target, READ_ONLY)
    os.chdir(root)
    checked(syscall(_PIVOT_ROOT[os.uname().machine], b".", b"."), "pivot_root")
    checked(libc.umount2(b".", _DETACH), "umount")
    os.chdir("/")


def _bind(wanted: Mount, path: str) -> None:
    """Mount at a path that contains no link. A loop of links stops `realpath`, and an earlier mount can add links."""
    fd = os.open(path, os.O_PATH)
    try:
        if os.readlink(f"/proc/self/fd/{fd}") != path:
            raise OSError(errno.ELOOP, f"a link in the image leads {wanted.target} out of the container")
        mount(wanted.source, f"/proc/self/fd/{fd}", "", BIND | RECURSIVE)
    finally:
        os.close(fd)


def _make_mount_points(root: str, mounts: Collection[Mount]) -> list[str]:
    """Create the targets of mounts, and return their paths in the image without links. This happens in a chroot and
    before the first mount, so that no link in the image can lead to the files of the machine."""
    directories = {one.target for one in mounts if os.path.isdir(one.source)}
    machine, umask = os.open("/", os.O_PATH), os.umask(0o022)
    os.chroot(root)
    try:
        os.chdir("/")
        with suppress(FileExistsError):
            os.mkdir("/tmp")
            os.chmod("/tmp", 0o1777)
        targets = [os.path.realpath(one.target) for one in mounts]
        for one, target in zip(mounts, targets, strict=True):
            if one.target in directories:
                os.makedirs(target, exist_ok=True)
            elif not os.path.exists(target):
                os.makedirs(os.path.dirname(target), exist_ok=True)
                os.close(os.open(target, os.O_CREAT, 0o644))
        return targets
    finally:
        os.fchdir(machine)
        os.chroot(".")
        os.close(machine)
        os.umask(umask)
