"""Safe access to directories that tasks created or changed. Standard library only: worker processes import this."""

import errno
import os
import stat
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import BinaryIO


def remove_tree(path: str) -> None:
    """Remove a directory tree of any depth and mode, as far as possible.

    No symbolic link is followed and no named pipe is opened, even if a task changes the tree meanwhile."""
    with suppress(OSError, RecursionError):
        _remove_directory(path)
    # read-only, or deeper than the stack or the limit of open files
    if os.path.isdir(path) and not os.path.islink(path):
        with suppress(OSError, RecursionError):
            _flatten(path)
            _remove_directory(path)


def size_bytes(directory: str) -> int:
    """Return the disk space that the content of a directory takes. Symbolic links are not followed."""
    if os.path.islink(directory):
        return 0
    total_bytes, directories = 0, [directory]
    while directories:
        try:
            with os.scandir(directories.pop()) as entries:
                for entry in entries:
                    total_bytes += entry.stat(follow_symlinks=False).st_blocks * 512
                    if entry.is_dir(follow_symlinks=False):
                        directories.append(entry.path)
        except OSError:  # removed meanwhile
            continue
    return total_bytes


def make_writable(directory: str) -> None:
    """Give the owner of a directory all permissions again, if possible."""
    with suppress(OSError):
        mode = os.lstat(directory).st_mode
        if mode & 0o700 != 0o700:  # a link has all permissions
            os.chmod(directory, mode | 0o700)


def make_work_dir(path: str) -> None:
    """Create the working directory of a task, even if another task has changed the mode of its parent."""
    make_writable(os.path.dirname(path))
    os.makedirs(path, exist_ok=True)


def open_regular(path: str, flags: int) -> int:
    """An `opener` for a path at which a task can put anything at any time. A plain `open` would wait forever for
    the other end of a named pipe. Raises OSError."""
    fd = os.open(path, flags | os.O_NONBLOCK | os.O_NOCTTY)
    if not stat.S_ISREG(os.fstat(fd).st_mode):
        os.close(fd)
        raise FileNotFoundError(errno.ENOENT, "must be a regular file", path)
    return fd


def create_file(path: str) -> BinaryIO:
    """Open a new file for writing, replacing anything that a task has put at its path. Raises OSError."""
    try:
        return open(path, "xb")
    except FileExistsError:
        os.unlink(path)
        return open(path, "xb")


def create_below(directory: str, name: str) -> BinaryIO:
    """Like `create_file`, for the relative path `name`, whose parents are created too. Raises OSError, also if a task
    has replaced `directory` or one of these parents with a link."""
    *parents, last = name.split("/")
    with ExitStack() as entered:
        for parent in parents:
            directory = f"{entered.enter_context(_entered(directory))}/{parent}"
            with suppress(FileExistsError):
                os.mkdir(directory)
        directory = entered.enter_context(_entered(directory))
        return create_file(f"{directory}/{last}")


def _remove_directory(name: str, parent_fd: int | None = None) -> None:
    """Remove a directory with its content. Raises OSError if anything remains.

    Before Python 3.11.9 and 3.12.3, `shutil.rmtree` waits forever for a named pipe in the place of a directory."""
    fd = os.open(name, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=parent_fd)
    try:
        for entry in list(os.scandir(fd)):
            with suppress(OSError):
                if entry.is_dir(follow_symlinks=False):
                    _remove_directory(entry.name, fd)
                else:
                    os.unlink(entry.name, dir_fd=fd)
    finally:
        os.close(fd)
    os.rmdir(name, dir_fd=parent_fd)


def _flatten(path: str) -> None:
    """Move all directories of a tree to its top and make them writable, so that any tree can be removed."""
    make_writable(os.path.dirname(path))
    with _entered(path) as top:
        pending = _subdirectories(top)
        while pending:
            with _entered(pending.pop()) as parent:
                for directory in _subdirectories(parent):
                    pending.append(f"{top}/{os.urandom(8).hex()}")
                    with _entered(directory):  # only a writable directory can be moved
                        os.rename(directory, pending[-1])


@contextmanager
def _entered(directory: str) -> Iterator[str]:
    """Make a directory writable, and yield a path that leads there even if a task replaces it with a link
    meanwhile."""
    fd = os.open(directory, os.O_PATH | os.O_DIRECTORY | os.O_NOFOLLOW)
    try:
        path = f"/proc/self/fd/{fd}"
        with suppress(OSError):  # it has another owner
            os.chmod(path, os.fstat(fd).st_mode | 0o700)
        yield path
    finally:
        os.close(fd)


def _subdirectories(path: str) -> list[str]:
    with os.scandir(path) as entries:
        return [entry.path for entry in entries if entry.is_dir(follow_symlinks=False)]
