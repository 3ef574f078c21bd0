"""Landlock (Linux 5.13; see landlock(7)). A restricted process cannot mount, and cannot read the memory, the
environment or the open files of a process outside of its own domain. Functions raise OSError."""

import os
import struct
from collections.abc import Collection, Iterator
from contextlib import suppress
from pathlib import PurePosixPath

from tiflow.exec.linux.recipes import Instruction, add_domain, instruction
from tiflow.exec.linux.syscalls import checked, syscall

ABI_MIN = 2  #: Linux 5.19; older versions forbid moving any file to another directory
ABI_TRUNCATE, ABI_SIGNALS = 3, 6  #: Linux 6.2 and 6.12

_CREATE_RULESET, _ADD_RULE, _RESTRICT_SELF = 444, 445, 446  #: on all architectures
_PATH_BENEATH, _SCOPE_SIGNAL = 1, 1 << 1
_EXECUTE, _WRITE_FILE, _READ_FILE, _READ_DIR, _MAKE_BLOCK, _REFER, _TRUNCATE = (
    1 << bit for bit in (0, 1, 2, 3, 11, 13, 14)
)
_OF_FILES = _EXECUTE | _WRITE_FILE | _READ_FILE | _TRUNCATE


def abi() -> int:
    """Return the version of Landlock, or 0 if the kernel does not support it."""
    return max(0, int(syscall(_CREATE_RULESET, None, 0, 1)))


def ruleset(
    version: int, hidden: Collection[str] = (), own: Collection[str] = (), public: Collection[str] = ()
) -> int:
    """Return the descriptor of a ruleset that allows all files except the `hidden` ones.

    Inside the hidden paths, the directories `own` are allowed, and the `public` ones can be read.

    Landlock has only allow rules. So the ruleset allows the siblings of a hidden path and of its parents, and no file
    can be created directly in those parents. The parents can be listed, as can hidden directories whose mode permits
    it."""
    everything = (_TRUNCATE << (version >= ABI_TRUNCATE)) - 1
    # a ruleset must handle some right, or it would allow mounts
    handled = everything & ~_READ_DIR if hidden else _REFER | _MAKE_BLOCK
    attributes = struct.pack("QQQ", handled, 0, _SCOPE_SIGNAL * (version >= ABI_SIGNALS))
    rules = checked(syscall(_CREATE_RULESET, attributes, len(attributes), 0), "Landlock")
    if not hidden:
        _allow(rules, "/", handled)
        return rules
    for path in (*_beside(hidden), *own):
        _allow(rules, path, handled)
    for path in public:
        _allow(rules, path, _READ_FILE | _EXECUTE)
    return rules


def restriction(rules: int) -> Instruction:
    """Return the system call that restricts a process and its future children to a Landlock ruleset."""
    return instruction(add_domain, _RESTRICT_SELF, fd=rules)


def _beside(hidden: Collection[str]) -> Iterator[str]:
    parents = {str(parent) for path in hidden for parent in PurePosixPath(path).parents}
    for parent in parents:
        with suppress(FileNotFoundError, PermissionError), os.scandir(parent) as entries:
            for entry in entries:
                if not (entry.path in parents or entry.path in hidden or entry.is_symlink()):
                    yield entry.path


def _allow(rules: int, path: str, access: int) -> None:
    try:
        fd = os.open(path, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC)
    except OSError:  # removed meanwhile, or out of reach anyway
        return
    # a file has fewer rights than a directory. `stat` could hang on the top of a network file system
    if syscall(_ADD_RULE, rules, _PATH_BENEATH, struct.pack("=Qi", access, fd), 0) < 0:
        syscall(_ADD_RULE, rules, _PATH_BENEATH, struct.pack("=Qi", access & _OF_FILES, fd), 0)
    os.close(fd)
