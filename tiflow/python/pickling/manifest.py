"""The end of the pickle of a call, a handle or a result, which tells a worker process whether the script has changed.

A *variable* is a global of the script, or a class that is pickled by value. The manifest has a digest of each
variable in the pickle. A worker process that has loaded a variable with the same digest keeps its own object,
including the changes that calls have made to the object. `pickle.loads` ignores the manifest.
"""

import weakref
from collections import deque
from collections.abc import Iterable, Mapping, Set
from functools import partial
from types import BuiltinFunctionType, FunctionType, MethodType
from uuid import uuid4

from msgspec import Struct, msgpack

VALUE = ""  #: the key of the pickled value itself, which is not a variable
ARGV = "sys.argv"  #: the key of the script's arguments
UNDEFINED = b"-"  #: the digest of a global that code names, but that the script does not have
UNKNOWN = b""  #: the digest of a variable that contains a future; it matches no other digest
PINNED_MAX = 16  #: how many objects without weak references keep their identity

_END = b"\2"  #: no pickle ends with it
_SIZE_BYTES = 4
_IMMUTABLE = (int, float, bool, str, bytes, type(None))

_tokens: dict[int, bytes] = {}  #: by the id of a living object
_pinned: deque[tuple[object, bytes]] = deque(maxlen=PINNED_MAX)


class Manifest(Struct, array_like=True):
    #: The digests by key. Variables that share a mutable object form a group. A group must come from a single pickle,
    #: or else its variables would refer to different copies of that object.
    groups: list[dict[str, bytes]] = []
    identity: bytes = b""  #: see `identity_of`


_decode = msgpack.Decoder(Manifest).decode


def encode(manifest: Manifest) -> bytes:
    data = msgpack.encode(manifest)
    return data + len(data).to_bytes(_SIZE_BYTES) + _END


def start_of(pickled: bytes) -> int:
    """Return the position of the manifest, or the length of a pickle that has none."""
    if pickled[-1:] != _END:
        return len(pickled)
    end = len(pickled) - len(_END) - _SIZE_BYTES
    return end - int.from_bytes(pickled[end : end + _SIZE_BYTES])


def groups_in(pickled: bytes, without: Set[str] = frozenset()) -> list[dict[str, bytes]]:
    """Return the groups in the manifest of a pickle, leaving out the variables with the keys in `without`."""
    if pickled[-1:] != _END:
        return []
    groups = _decode(pickled[start_of(pickled) : -len(_END) - _SIZE_BYTES]).groups
    if not without:
        return groups
    groups = [{key: one[key] for key in one.keys() - without} for one in groups]
    return [one for one in groups if one.keys() - {VALUE}]


def keys_in(groups: Iterable[Mapping[str, bytes]]) -> set[str]:
    return {key for one in groups for key in one if key != VALUE}


def group(digests: Mapping[str, bytes], data_ids: Mapping[str, Iterable[int]]) -> list[dict[str, bytes]]:
    """Group the digests of the variables, given the ids of each variable's mutable objects."""
    groups = {key: {key: digest} for key, digest in digests.items()}
    owners: dict[int, str] = {}
    for key, ids in data_ids.items():
        for other in sorted({owners.setdefault(one, key) for one in ids}):
            if groups[other] is not groups[key]:
                merged = groups[other] | groups[key]
                groups.update(dict.fromkeys(merged, merged))
    distinct = {id(one): one for one in groups.values()}
    return [one for one in distinct.values() if one.keys() != {VALUE}]


def identity_of(function: object) -> bytes:
    """Return bytes that distinguish a callable from equal ones, because each of them keeps its own state in a worker.

    A script may make a new bound method or partial for each call, so these take the identity of their object
    or function.
    """
    if isinstance(function, type):
        return b""
    if type(function) is MethodType or type(function) is BuiltinFunctionType:
        return _token(function.__self__)
    if isinstance(function, partial):
        return identity_of(function.func)
    if type(function) is FunctionType and not _has_state(function):
        return b""
    return _token(function)


def _has_state(function: FunctionType) -> bool:
    defaults = [*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()]
    return bool(function.__closure__ or vars(function)) or not are_immutable(defaults)


def are_immutable(values: Iterable[object]) -> bool:
    return all(are_immutable(one) if type(one) is tuple else type(one) in _IMMUTABLE for one in values)


def _token(obj: object) -> bytes:
    """Unlike an id, a token never passes to another object."""
    if type(obj).__weakrefoffset__:
        if id(obj) not in _tokens:
            _tokens[id(obj)] = uuid4().bytes
            weakref.finalize(obj, _tokens.pop, id(obj), None).atexit = False
        return _tokens[id(obj)]
    for pinned, token in _pinned.copy():
        if pinned is obj:
            return token
    token = uuid4().bytes
    _pinned.append((obj, token))
    return token
