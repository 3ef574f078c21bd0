"""System calls that Python lacks. All raise OSError."""

import ctypes
import os
import struct

from tiflow.exec.linux import procs, recipes
from tiflow.exec.linux.recipes import Instruction, instruction

_PR_SET_NO_NEW_PRIVS = 38
_CAPABILITY_HEADER = struct.pack("Ii", 0x20080522, 0)  #: version 3, this process
CAP_SYS_ADMIN = 21
#: capabilities that can bypass the sandbox: DAC_READ_SEARCH, SYS_MODULE, SYS_RAWIO, SYS_PTRACE, SYS_ADMIN, SYS_BOOT,
#: MKNOD, MAC_OVERRIDE, MAC_ADMIN, PERFMON, BPF, CHECKPOINT_RESTORE
ESCAPING = sum(1 << bit for bit in (2, 16, 17, 19, CAP_SYS_ADMIN, 22, 27, 32, 33, 38, 39, 40))
#: makes sudo and other setuid programs powerless, for a process and its descendants
NO_NEW_PRIVILEGES = instruction(recipes.prctl, _PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)

libc = ctypes.CDLL(None, use_errno=True)
# looked up once, and not in each new process
syscall, prctl, unshare = libc.syscall, libc.prctl, libc.unshare


def checked(result: int, what: str) -> int:
    """Return the result of a libc function, or raise OSError if it failed."""
    if result < 0:
        raise OSError(ctypes.get_errno(), f"{what}: {os.strerror(ctypes.get_errno())}")
    return result


def capabilities() -> int:
    """Return the effective capabilities of this process, as bits."""
    return int(procs.read("/proc/self/status").partition(b"CapEff:")[2].split()[0], 16)


def only_capabilities(bits: int) -> Instruction:
    """Return the instruction that drops all other capabilities. With NO_NEW_PRIVILEGES, not even a program that root
    executes gets them back."""
    high, low = divmod(bits, 1 << 32)
    sets = struct.pack("6I", low, low, 0, high, high, 0)
    return instruction(recipes.capset, _CAPABILITY_HEADER, sets)
