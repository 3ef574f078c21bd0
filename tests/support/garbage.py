"""Messages and values with garbage in some of their fields."""

from copy import deepcopy
from typing import Any, TypeVar

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message
from hypothesis import strategies as st
from msgspec import msgpack

M = TypeVar("M", bound=Message)

TEXTS = st.sampled_from(
    ["", "\0", "a\n", "é" * 200, "x" * 5_000, "../..", "/", "{item}", "(", "\u202e", "0", "regex", "succeeded", "a:b"]
)
BYTES = st.sampled_from(
    [
        b"",
        b"\xc1",
        b"\x80",
        b"\x91\xa1\xff",  # invalid UTF-8
        b"\x91" * 950 + b"\xc0",
        b"\x91" * 100_000,
        b"\xdd\0\0\0\x01\xc0",  # an array of one element whose length takes more bytes than necessary
        b"\xdd\xff\xff\xff\xff",
        b"\x91\x81\x90\xc0",  # {[]: None}
        msgpack.encode([{(1, 2): 3}]),
        msgpack.encode([msgpack.Ext(5, b"x")]),
        msgpack.encode([b"\xc0", [1, "sha"]]),
        msgpack.encode([[-1, "sha"]]),
    ]
)
BITS = {FieldDescriptor.CPPTYPE_INT32: 32, FieldDescriptor.CPPTYPE_INT64: 64}
UNSIGNED_BITS = {FieldDescriptor.CPPTYPE_UINT32: 32, FieldDescriptor.CPPTYPE_UINT64: 64}


def _values(field: FieldDescriptor) -> st.SearchStrategy[Any]:
    if field.cpp_type in BITS:
        limit = 1 << (BITS[field.cpp_type] - 1)
        return st.sampled_from([-limit, -1, 0, 1, 2, 500, limit - 1])
    if field.cpp_type in UNSIGNED_BITS:
        return st.sampled_from([0, 1, 2, 500, (1 << UNSIGNED_BITS[field.cpp_type]) - 1])
    if field.cpp_type == FieldDescriptor.CPPTYPE_BOOL:
        return st.booleans()
    if field.cpp_type == FieldDescriptor.CPPTYPE_STRING:
        return BYTES if field.type == FieldDescriptor.TYPE_BYTES else TEXTS
    return st.floats(width=32)


@st.composite
def spoiled(draw: st.DrawFn, message: M) -> M:
    """Draw a copy of `message` with garbage in one to three fields, also in fields of nested messages."""
    copy = type(message)()
    copy.CopyFrom(message)
    for _ in range(draw(st.integers(1, 3))):
        _spoil(draw, copy)
    return copy


def _spoil(draw: st.DrawFn, message: Message) -> None:
    field = draw(st.sampled_from(list(message.DESCRIPTOR.fields)))
    inner, value = field.message_type, getattr(message, field.name)
    if inner is None and not field.is_repeated:
        setattr(message, field.name, draw(_values(field)))
    elif inner is None:
        value.extend(draw(st.lists(_values(field), min_size=1, max_size=3)))
    elif inner.GetOptions().map_entry:
        key, mapped = inner.fields
        value[draw(_values(key))] = draw(_values(mapped))
    elif not field.is_repeated:
        value.SetInParent()
        _spoil(draw, value)
    else:
        _spoil(draw, draw(st.sampled_from(list(value))) if value else value.add())


@st.composite
def spoiled_value(draw: st.DrawFn, value: Any) -> Any:
    """Draw a copy of `value`, decoded from MessagePack, with one to three leaves replaced or keys added."""
    tree = msgpack.decode(msgpack.encode(value))
    for _ in range(draw(st.integers(1, 3))):
        node: Any = tree
        while True:
            keys = list(node) if isinstance(node, dict) else list(range(len(node)))
            key = draw(st.sampled_from(keys)) if keys else None
            if key is None or not isinstance(node[key], dict | list) or not draw(st.integers(0, 4)):
                break
            node = node[key]
        if key is None:
            if isinstance(node, list):
                node.append(deepcopy(draw(LEAVES)))
            else:
                node[draw(TEXTS)] = deepcopy(draw(LEAVES))
        else:
            node[key] = deepcopy(draw(LEAVES))  # a later step may change the copy
    return tree


LEAVES = st.one_of(
    TEXTS,
    BYTES,
    st.sampled_from([None, True, -1, 0, 1, 2, 500, 1 << 31, 1 << 53, (1 << 64) - 1, -(1 << 63), 0.5, float("nan")]),
    st.sampled_from([[], {}, [""], {"": ""}, [1], {"a": 1}]),
)
