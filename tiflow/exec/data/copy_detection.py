"""Distinguishes a restarted executor from one that was started on a copy of its data directory."""

import os
from contextlib import suppress
from hashlib import sha256
from pathlib import Path

MACHINE_ID = "/etc/machine-id"
MACHINE_FILES = (MACHINE_ID, "/proc/sys/kernel/random/boot_id")


def location(data_dir: str) -> str:
    """Return a digest of the machine, the boot of its kernel, and the lock file of a data directory.

    Two processes with the same location cannot hold the lock at the same time, so the start of one proves that the
    other has exited. The lock file is included because containers share a kernel, and often a machine id.
    """
    lock = os.stat(f"{data_dir}/lock")
    digest = sha256(f"{lock.st_dev}:{lock.st_ino}".encode())
    for file in MACHINE_FILES:
        with suppress(OSError):  # many containers have no machine id
            digest.update(Path(file).read_bytes())
    return digest.hexdigest()[:16]


def installation(data_dir: str) -> str:
    """Return a digest of this machine and data directory that survives a reboot; "" if the machine has no id."""
    machine_id = b""
    with suppress(OSError):
        machine_id = Path(MACHINE_ID).read_bytes().strip()
    if not machine_id:
        return ""
    return sha256(b"%d:%s" % (os.stat(f"{data_dir}/lock").st_ino, machine_id)).hexdigest()[:16]
