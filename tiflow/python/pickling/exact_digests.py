"""The digest by which the masters recognize a repeated call: one with the same id and equal arguments."""

import marshal
import pickle
from dataclasses import is_dataclass
from hashlib import sha256
from typing import Any

MARSHAL_VERSION = 2  #: the last one whose output does not depend on the identity of objects


def exact_digest(value: object) -> int:
    """Return a digest that only equal values share, or 0 if the value is cyclic or cannot be pickled. Unlike
    `digests.Digest`, it ignores nothing but the order of sets and plain dicts, and which objects are shared."""
    try:
        return int.from_bytes(_exact_hash(value, {})[:8]) >> 1
    except Exception:  # noqa: BLE001  whatever the user's __reduce__ raises
        return 0


def _exact_hash(value: Any, known: dict[int, tuple[object, bytes]]) -> bytes:
    if id(value) in known:
        return known[id(value)][1]
    kind = type(value)
    if kind is list or (isinstance(value, tuple) and not hasattr(value, "__dict__")):
        parts = [_exact_hash(part, known) for part in value]
    elif kind is dict:
        parts = sorted(_exact_hash(pair, known) for pair in value.items())
    elif kind is set or kind is frozenset:
        parts = sorted(_exact_hash(part, known) for part in value)
    elif hasattr(kind, "__pydantic_private__") or is_dataclass(kind):
        parts = [_exact_hash(_reduced(value), known)]
    else:
        parts = [pickle.dumps(value)]
    hashed = sha256(marshal.dumps((kind.__module__, kind.__qualname__, parts), MARSHAL_VERSION)).digest()
    known[id(value)] = value, hashed  # the value keeps its id from being reused
    return hashed


def _reduced(record: Any) -> tuple[Any, ...]:
    """Return what pickle saves of a record, including the items of a record that is also a list or a dict."""
    _, args, state, items, pairs = [*record.__reduce_ex__(4), None, None, None][:5]
    own_args = [one for one in args if one is not type(record)]  # a local class cannot be pickled by name
    return own_args, state, list(items or ()), list(pairs or ())
