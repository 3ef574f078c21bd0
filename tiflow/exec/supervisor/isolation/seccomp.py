"""Filters that refuse system calls (see seccomp(2)). They are inherited, and cannot be removed."""

import errno
import os
import struct
from collections.abc import Collection, Iterator

from tiflow.exec.linux.recipes import Instruction, add_filter, instruction

#: AUDIT_ARCH of x86-64, i386, ARM64 and ARM. A 64-bit kernel also runs 32-bit programs, which have other numbers
_ARCHITECTURES = (0xC000003E, 0x40000003, 0xC00000B7, 0x40000028)
_NUMBERS = {
    "ptrace": (101, 26, 117, 26),
    "bpf": (321, 357, 280, 386),
    "add_key": (248, 286, 217, 309),
    "request_key": (249, 287, 218, 310),
    "keyctl": (250, 288, 219, 311),
    "kexec_load": (246, 283, 104, 347),
    "kexec_file_load": (320, 283, 294, 401),  # i386 has only the older call
    "init_module": (175, 128, 105, 128),
    "finit_module": (313, 350, 273, 379),
    "delete_module": (176, 129, 106, 129),
    "open_by_handle_at": (304, 342, 265, 371),
    "open_tree": (428,) * 4,
    "move_mount": (429,) * 4,
    "fsopen": (430,) * 4,
    "fspick": (433,) * 4,
    "mount_setattr": (442,) * 4,
    "open_tree_attr": (467,) * 4,
    "mount": (165, 21, 40, 21),
    "umount": (166, 22, 39, 22),
    "umount2": (166, 52, 39, 52),
    "pivot_root": (155, 217, 41, 218),
    "kill": (62, 37, 129, 37),
    "tkill": (200, 238, 130, 238),
    "tgkill": (234, 270, 131, 268),
    "rt_sigqueueinfo": (129, 178, 138, 178),
    "rt_tgsigqueueinfo": (297, 335, 240, 363),
}
MOUNTING = ("mount", "umount", "umount2", "pivot_root")  #: needed to enter an image, and refused by Landlock, too
_SIGNALING = ("kill", "tkill", "tgkill", "rt_sigqueueinfo", "rt_tgsigqueueinfo")  #: their first argument is a pid
DANGEROUS = tuple(name for name in _NUMBERS if name not in (*MOUNTING, *_SIGNALING))

_SECCOMP = {"x86_64": 317, "aarch64": 277}
_LOAD, _IF_EQUAL, _IF_AT_LEAST, _RETURN = 0x20, 0x15, 0x35, 0x06
_ALLOW, _REFUSE = (_RETURN, 0, 0, 0x7FFF0000), (_RETURN, 0, 0, 0x00050000 | errno.EPERM)
_CALL_AT, _ARCHITECTURE_AT, _ARGUMENT_AT = 0, 4, 16  #: offsets in struct seccomp_data
_X32 = 0x40000000  #: calls of this ABI have further numbers

_Step = tuple[int, int, int, int]  #: operation, steps to skip if true and if false, value


def refusal(calls: Collection[str], protected: Collection[int] = ()) -> Instruction:
    """Return the system call that installs a seccomp filter against these calls, and against signals to the
    `protected` processes and their groups. Raises OSError."""
    machine = os.uname().machine
    if machine not in _SECCOMP:
        raise OSError(errno.ENOSYS, f"seccomp: the system calls of {machine} are not known")
    targets = [-1, *protected, *{-os.getpgid(pid) for pid in protected}] if protected else []  # -1: all processes
    program: list[_Step] = [(_LOAD, 0, 0, _ARCHITECTURE_AT)]
    for column, architecture in enumerate(_ARCHITECTURES):
        steps = list(_steps(column, calls, targets))
        program += [(_IF_EQUAL, 0, len(steps), architecture), *steps]
    program.append(_REFUSE)
    code = b"".join(struct.pack("HBBI", *step) for step in program)
    return instruction(add_filter, _SECCOMP[machine], code)


def _steps(column: int, calls: Collection[str], targets: list[int]) -> Iterator[_Step]:
    yield from ((_LOAD, 0, 0, _CALL_AT), (_IF_AT_LEAST, 0, 1, _X32), _REFUSE)
    for name in calls:
        yield _IF_EQUAL, 0, 1, _NUMBERS[name][column]
        yield _REFUSE
    if targets:
        for at, name in enumerate(_SIGNALING):
            yield _IF_EQUAL, len(_SIGNALING) - at, 0, _NUMBERS[name][column]
        yield from (_ALLOW, (_LOAD, 0, 0, _ARGUMENT_AT))
        for pid in targets:
            yield from ((_IF_EQUAL, 0, 1, pid & 0xFFFFFFFF), _REFUSE)
    yield _ALLOW
