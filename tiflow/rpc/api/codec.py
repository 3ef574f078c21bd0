"""Encodes and decodes requests and replies, and names their methods for gRPC."""

from collections.abc import Sequence
from functools import cache
from typing import Any, get_args

from msgspec import msgpack

from tiflow.base.counting import SAFE_BYTES_MAX, UNSAFE_KEYS, VALUES_MAX, has_more_values, has_unsafe_keys
from tiflow.base.decoders import decoder
from tiflow.errors import Internal, InvalidArgument
from tiflow.rpc.api.request import Reply, Request
from tiflow.rpc.api.starts import StartJobs, SubmitJob
from tiflow.spec.record import Record, share_defaults

SERVICE = "tiflow.internal.Tiflow"  #: name of the gRPC service
#: Ends the name of each method of `SERVICE`. A master answers an unknown name with its release.
#: So a new suffix makes clients and masters refuse each other in both directions, and rules out a rolling upgrade.
METHOD_SUFFIX = "_v2"
#: the gRPC service under which executors serve the subclasses of `HolderRequest`
STORE_SERVICE = "tiflow.internal.Store"
REQUEST_BYTES_MAX = 6 << 20  #: a job's description takes up to 4 MiB of it

encode = msgpack.Encoder().encode


def encode_request(request: Request[Any]) -> bytes:
    requests: Sequence[Request[Any]] = (request,)
    if type(request) is StartJobs:
        requests = [start for start in request.starts if type(start) is SubmitJob]
    for with_records in requests:
        for name in with_records.__struct_fields__:
            value = getattr(with_records, name)
            parts = value if type(value) is tuple else (value,)
            for part in parts:
                if isinstance(part, Record):
                    share_defaults(part)
    try:
        return encode(request)
    except OverflowError:
        raise InvalidArgument(f"{request!r:.200}: a number is too large; use one below 2**63") from None


def path(kind: type[Request[Any]], service: str = SERVICE) -> str:
    """Return the path of a method for gRPC."""
    if service == SERVICE:
        return f"/{service}/{kind.__name__}{METHOD_SUFFIX}"
    return f"/{service}/{kind.__name__}"


def check_request_size(kind: type[Request[Any]], data: bytes) -> None:
    """Raise InvalidArgument if an encoded request is too large."""
    if len(data) > REQUEST_BYTES_MAX:
        raise InvalidArgument(f"{kind.__name__}: must have at most {REQUEST_BYTES_MAX} bytes, got {len(data)}")


def decode_request(kind: type[Request[Any]], data: bytes) -> Request[Any]:
    """Decode a request. Raises InvalidArgument, which names the field."""
    size_bytes = len(data)
    if size_bytes > VALUES_MAX:  # each value takes at least one byte
        check_request_size(kind, data)
        if has_more_values(data, kind.values_max):
            raise InvalidArgument(
                f"{kind.__name__}: must have at most {kind.values_max} keys and values in all lists and tables "
                f"together; {kind.if_too_large}"
            )
    if size_bytes > SAFE_BYTES_MAX and has_unsafe_keys(data):
        raise InvalidArgument(f"{kind.__name__}: {UNSAFE_KEYS}")
    try:
        request: Request[Any] = decoder(kind)(data)
    except (ValueError, RecursionError) as error:
        text, _, at = str(error).partition(" - at `$")
        key = at.strip(".`") or kind.__name__
        raise InvalidArgument(f"{key}: {text[:1].lower()}{text[1:500]}") from None
    return request


def decode_reply(kind: type[Request[Reply]], data: bytes) -> Reply:
    """Decode a reply. Raises Internal if it is invalid."""
    try:
        reply: Reply = decoder(reply_type(kind))(data)
    except (ValueError, RecursionError) as error:
        raise Internal(f"the reply to {kind.__name__} cannot be decoded: {error}") from None
    return reply


@cache
def reply_type(kind: type[Request[Any]]) -> Any:
    return get_args(kind.__orig_bases__[0])[0]  # type: ignore[attr-defined]
