"""Tells from the bytecode of a caller whether it throws the result of a call away."""

import dis
from types import FrameType

_CACHE, _POP_TOP = dis.opmap["CACHE"], dis.opmap["POP_TOP"]


def is_bare_call(frame: FrameType, name: str) -> bool:
    """Whether the call that a frame is making is a statement of its own, as `module.name()` or `name()`."""
    code, after = frame.f_code.co_code, frame.f_lasti + 2
    while after < len(code) and code[after] == _CACHE:
        after += 2
    if after >= len(code) or code[after] != _POP_TOP:
        return False
    # In `events.extend(map(signal, names))`, the frame calls `extend`. A callee begins where its call does.
    *earlier, call = (one for one in dis.get_instructions(frame.f_code) if one.offset < after)
    callee = [one.argval for one in earlier if one.opname.startswith("LOAD_") and _start(one) == _start(call)]
    return callee[-1:] == [name]


def _start(instruction: dis.Instruction) -> tuple[int | None, int | None] | None:
    return instruction.positions and (instruction.positions.lineno, instruction.positions.col_offset)
