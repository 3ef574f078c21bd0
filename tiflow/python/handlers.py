"""Finds out whether unwinding a workflow would run the user's code.

A workflow that has to wait gives up its stack. Raising `Leaving` is cheap, but it would run `finally` blocks,
`__exit__` methods and bare `except` clauses, even though the function has not really left those blocks. Python cannot
drop a frame without running them, so such a stack is abandoned together with its process.
"""

import dis
import gc
import sys
from collections import ChainMap
from functools import lru_cache, reduce
from types import CodeType, FrameType, GeneratorType

from tiflow.python import running

#: prefixes of the instructions that compare an exception with classes and pass it on. Any other instruction counts
#: as the user's code, so an unknown version of Python is slower, but still correct
_PASSING = (
    *("PUSH_EXC_INFO", "CHECK_EXC_MATCH", "POP_EXCEPT", "CALL_INTRINSIC_1", "BUILD_TUPLE"),
    *("LOAD_CONST", "STORE_FAST", "DELETE_FAST", "COPY", "SWAP", "POP_TOP", "NOP"),
)


_promotions_at_start = 0


def note_start() -> None:
    """Note that a replay begins, so that searches for its objects can usually skip the oldest generation."""
    global _promotions_at_start
    _promotions_at_start = _promotions()


def has_old_objects() -> bool:
    return _promotions() != _promotions_at_start


def _promotions() -> int:
    """Count the garbage collections that have moved objects to the oldest generation."""
    _, middle, oldest = gc.get_stats()
    collections: int = middle["collections"] + oldest["collections"]
    return collections


def would_run() -> bool:
    """Whether raising `Leaving` in a worker process would run a handler."""
    return stack_has_handlers() or _generators_have_handlers()


def stack_has_handlers() -> bool:
    """Whether a frame between the caller and the top of the user's function would handle `Leaving`."""
    found, frame = False, sys._getframe(1)
    while frame.f_code is not running.run.__code__:
        if frame.f_back is None:  # the function has already ended
            return False
        found = found or _has_handler(frame)
        frame = frame.f_back
    return found


def _generators_have_handlers() -> bool:
    """Whether a generator is paused in a block with a handler, which would run when the generator is dropped."""
    objects = gc.get_objects() if has_old_objects() else gc.get_objects(0) + gc.get_objects(1)
    frames = (one.gi_frame for one in objects if type(one) is GeneratorType and one.gi_suspended)
    return any(frame and _has_handler(frame) for frame in frames)


def _has_handler(frame: FrameType) -> bool:
    if str(frame.f_globals.get("__name__")).startswith("tiflow.") or not frame.f_code.co_exceptiontable:
        return False
    names = _caught_names(frame.f_code, frame.f_lasti)
    return names is None or any(_may_catch(frame, name) for name in names)


def _may_catch(frame: FrameType, dotted_name: str) -> bool:
    """Whether an `except` clause with this global name may catch the exceptions that unwind a stack."""
    name, *attributes = dotted_name.split(".")
    try:
        classes = reduce(getattr, attributes, ChainMap(frame.f_globals, frame.f_builtins)[name])
        return issubclass(running.Leaving, classes) or issubclass(GeneratorExit, classes)
    except Exception:  # noqa: BLE001  the clause would raise it, too
        return True


@lru_cache(maxsize=1_024)
def _caught_names(code: CodeType, raised_at: int, earlier: tuple[str, ...] = ()) -> tuple[str, ...] | None:
    """Follow an exception that matches no `except` clause from an offset through the bytecode. Return the global
    names in these clauses, or None if other code would run."""
    bytecode = dis.Bytecode(code)
    entries = bytecode.exception_entries  # type: ignore[attr-defined]
    offset = next((entry.target for entry in entries if entry.start <= raised_at < entry.end), None)
    if offset is None:
        return earlier
    names, previous = list(earlier), ""
    for instruction in bytecode:
        name = instruction.opname
        if instruction.offset < offset or name == "EXTENDED_ARG":
            continue
        if name == "RERAISE":
            return _caught_names(code, instruction.offset, tuple(names))
        if previous == "CHECK_EXC_MATCH" and name.endswith("IF_FALSE"):
            offset = instruction.argval
        elif name == "LOAD_GLOBAL":
            names.append(instruction.argval)
        elif name == "LOAD_ATTR" and previous in ("LOAD_GLOBAL", "LOAD_ATTR"):
            names[-1] += f".{instruction.argval}"
        elif not name.startswith(_PASSING):
            break
        previous = name
    return None
