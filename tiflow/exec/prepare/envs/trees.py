"""Moves a built environment out of its sandbox. Functions block, and raise OSError."""

import errno
import os
import stat

from tiflow.exec.linux.syscalls import checked, libc

ENTRIES_MAX = 1_000_000


def seal(source: str, target: str) -> int:
    """Move a directory that a build has made, make it read-only and durable, and return its size in bytes.

    The build's processes must have ended. Links are not followed. Each directory changes owner before it is listed.
    """
    own = os.geteuid()
    os.lchown(source, own, -1)  # moving a directory changes it
    os.rename(source, target)
    if not stat.S_ISDIR(os.lstat(target).st_mode):
        raise OSError(errno.ENOTDIR, "the build has replaced its directory")
    pending, size_bytes, count = [target], 0, 0
    while pending:
        path = pending.pop()
        status = os.lstat(path)
        size_bytes += status.st_blocks * 512
        if stat.S_ISDIR(status.st_mode):
            os.lchown(path, own, -1)
            os.chmod(path, 0o555)
            with os.scandir(path) as entries:
                for entry in entries:
                    count = count + 1
                    if count > ENTRIES_MAX:
                        raise OSError(errno.E2BIG, f"it has more than {ENTRIES_MAX} files")
                    pending.append(entry.path)
        elif stat.S_ISREG(status.st_mode) and status.st_nlink == 1:  # a hard link may lead to a file of the agent
            os.lchown(path, own, -1)
            os.chmod(path, 0o555 if status.st_mode & 0o100 else 0o444)
        elif not stat.S_ISLNK(status.st_mode):
            raise OSError(errno.EINVAL, f"{os.path.relpath(path, target)} is a hard link or a special file")
    fd = os.open(target, os.O_RDONLY | os.O_DIRECTORY)
    try:
        checked(libc.syncfs(fd), "syncfs")  # much faster than an fsync of each file
    finally:
        os.close(fd)
    return size_bytes
