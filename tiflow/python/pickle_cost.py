"""Finds the instruction at which a pickle would cost more than its size justifies. See decisions/pickles.md.

`pickle` has no hook for hashing or for its memo, so this module follows the instructions first, without building
anything. For each object, it keeps the depth, and the size with all shared references written out. Hashing an object,
or passing it to a call, costs that size.
"""

import pickle
from collections.abc import Sequence
from typing import Any

DEPTH_MAX = 500  #: hashing and freeing recurse in C without a check
INT_BYTES_MAX = 2_048  #: converting and dividing integers takes quadratic time
_COST_PER_BYTE = 16
_BYTES_PER_UNIT = 16

#: the length of each instruction that pushes a small value
_SMALL = {ord(code): length for code, length in zip("N\x88\x89)KMJG", (1, 1, 1, 1, 2, 3, 5, 9), strict=True)}
#: the width of the length, for each instruction that pushes a string, bytes or an integer
_SIZED = {
    ord(code): width for code, width in zip("\x8cC\x8aXB\x8b\x8d\x8e\x96", (1, 1, 1, 4, 4, 4, 8, 8, 8), strict=True)
}
#: how many objects each instruction takes from the stack; 0 for all above the mark
_TAKEN = dict(zip(b"\x85\x86\x87t\x91\x93R\x81aesu\x90b", (1, 2, 3, 0, 0, 2, 2, 2, 1, 0, 2, 0, 0, 1), strict=True))
_LIST, _DICT, _SET, _CALLED, _SHARED = *b"]}\x8f", -1, -2


def first_excess(data: bytes, buffer_bytes: int, pickles: int) -> int | None:
    """Return the position of the first instruction that is too costly, damaged, or not one that protocol 5 needs for
    the standard types. Return None if there is no such instruction in this number of pickles."""
    most = left = _COST_PER_BYTE * (len(data) + buffer_bytes // _BYTES_PER_UNIT)
    stack: list[Any] = []  # (size, depth), or [size, depth, kind] for an object that can change
    marked: list[list[Any]] = []
    memo: list[Any] = []
    at = start = frame_end = 0
    try:
        while pickles:
            if start < frame_end < at:  # `pickle` would drop the rest of the frame, and read other instructions
                return start
            start, code = at, data[at]
            at += 1
            if code == 0x94:  # MEMOIZE; the instructions that choose an index could make the memo huge
                memo.append(stack[-1])
            elif code in _SMALL:
                at = start + _SMALL[code]
                stack.append((1, 0))
            elif code in _SIZED:
                width = _SIZED[code]
                length = data[at] if width == 1 else int.from_bytes(data[at : at + width], "little")
                at += width + length
                if at > len(data) or (code == 0x8B and length > INT_BYTES_MAX):
                    return start
                stack.append((1 + length // _BYTES_PER_UNIT, 0))
            elif code in b"hj":  # BINGET, LONG_BINGET
                at += 1 if code == 0x68 else 4
                one = memo[data[start + 1] if code == 0x68 else int.from_bytes(data[start + 1 : at], "little")]
                if type(one) is list:  # a later change would make the sizes of its containers wrong
                    one[2] = _SHARED
                stack.append(one)
            elif code in _TAKEN:
                if count := _TAKEN[code]:
                    items = stack[-count:]
                    del stack[-count:]
                else:
                    items, stack = stack, marked.pop()
                left -= _combine(code, items, stack, most)
                if left < 0 or stack[-1][1] > DEPTH_MAX:
                    return start
            elif code == 0x28:  # MARK
                marked.append(stack)
                stack = []
            elif code in (_LIST, _DICT, _SET):
                stack.append([1, 0, code])
            elif code == 0x97:  # NEXT_BUFFER
                stack.append((1 + buffer_bytes // _BYTES_PER_UNIT, 0))
            elif code == 0x95 and start >= frame_end:  # FRAME
                at = start = start + 9
                frame_end = at + int.from_bytes(data[at - 8 : at], "little")
            elif code == 0x2E and at >= frame_end:  # STOP
                pickles, stack, marked = pickles - 1, [], []
            elif code == 0x80:  # PROTO
                at += 1
            elif code != 0x98:  # READONLY_BUFFER
                return start
    except (IndexError, pickle.UnpicklingError):
        return start
    return None


def _combine(code: int, items: Sequence[Any], stack: list[Any], most: int) -> int:
    """Put the items into a new object, or into the object on top of the stack. Return the cost."""
    size = depth = 0
    for one in items:
        size += one[0]
        if one[1] > depth:
            depth = one[1]
    if size > most:
        size = most + 1
    if code in b"\x85\x86\x87t\x91\x93":  # the tuples, FROZENSET, STACK_GLOBAL
        stack.append((size + 1, depth + 1))
        return size if code > 0x90 else 0
    if code in b"R\x81":  # REDUCE, NEWOBJ
        stack.append([size, depth, _CALLED])
        return size
    target = stack[-1]
    kind = target[2]
    # BUILD with anything but a dictionary could assign slots, such as the numerator of a `Fraction`.
    if kind == _SHARED or (code == 0x62 and items[0][2] != _DICT):
        raise pickle.UnpicklingError
    target[0] += size
    target[1] = max(target[1], depth + 1)
    if code in b"su":
        return sum([key[0] for key in items[::2]])
    return 0 if code in b"ae" else size  # only lists and deques can append
