"""Runs executors as the systemd unit, docker-compose and the Helm chart do.

Such an executor has four capabilities, runs its tasks as other users, and keeps its data in /var/lib.
Only root can start it.
"""

import os
import stat
import struct
import tempfile
from collections.abc import Mapping
from pathlib import Path

from tiflow.exec.linux import syscalls

TASK_USER = "nobody"
#: runs in the process of the executor, before the executor
PRELUDE = "from tests.system.security import machine; machine.enter('container')\n"
#: The rights of the owner, the group and others, by their tags in linux/posix_acl.h. They replace the umask, which
#: must stay as it is, because executors inherit it.
_DEFAULT_ACL = {0x01: 0o7, 0x04: 0o7, 0x20: 0o7}
_ACL_VERSION = 2


def is_possible() -> bool:
    return bool(syscalls.capabilities() >> syscalls.CAP_SYS_ADMIN & 1)


def new_cluster_directory() -> str:
    """Create a directory that tasks can pass through. Landlock hides nothing in a directory that they can write."""
    directory = tempfile.mkdtemp(prefix="tiflow-cluster-", dir="/var/lib")
    os.chmod(directory, 0o711)
    return directory


def share_new_files(directory: Path) -> None:
    """Let tasks change a directory, and whatever a test later creates in it with the usual modes."""
    share_with_tasks(directory)
    entries = [struct.pack("<HHi", tag, rights, -1) for tag, rights in _DEFAULT_ACL.items()]
    os.setxattr(directory, "system.posix_acl_default", struct.pack("<I", _ACL_VERSION) + b"".join(entries))


def share_with_tasks(top: Path) -> None:
    """Give the users of all projects the rights of the owner to a file, or to a directory with its content."""
    for path in (top, *top.rglob("*")):
        mode = path.stat().st_mode
        rights = (mode & stat.S_IRWXU) >> 6
        path.chmod(mode | rights << 3 | rights)


def check_labels(labels: Mapping[str, str]) -> None:
    """Fail unless the labels of an executor show the sandbox of production."""
    assert (labels["sandbox"], labels["sandbox.users"]) == ("on", "per-project"), labels
