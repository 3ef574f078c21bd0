"""Limits on the messages of executors. Repeated fields are counted before a message is parsed, because the parser
holds the GIL, and can allocate a hundred bytes for each two-byte entry."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import cache
from typing import Any

import grpc
import structlog
from google.protobuf.message import DecodeError

from tiflow.daemon.connections import HANDSHAKE_S
from tiflow.daemon.offload import INLINE_BYTES_MAX
from tiflow.errors import InvalidArgument
from tiflow.rpc import status
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.spec.rules import Length

MESSAGE_BYTES_MAX = 3 << 20  #: executors send batches of about 1 MiB
FIELDS_MAX = 5_000
EVENTS_MAX = 512  #: per batch, as in `exec.agent.report_queue`
HELD_MAX = 50_000  #: leases of an executor
KEPT_MAX = 10_000  #: jobs in a `Kept` message: twice `exec.run.job_data.ASKED_AT_ONCE`

_VARINT, _FIXED_64, _LENGTH, _FIXED_32 = 0, 1, 2, 5  # the wire types of protobuf

log = structlog.get_logger()


def session_handler(serve: Callable[[AsyncIterator[pb.ExecutorMessage], Any], Awaitable[None]]) -> Any:
    """Return the gRPC handler of sessions, which passes only messages within the limits to `serve`."""

    async def session(stream: AsyncIterator[bytes], context: Any) -> None:
        try:
            async with asyncio.timeout(HANDSHAKE_S):
                first = parse(await anext(stream, b""))
        except TimeoutError:
            return
        except InvalidArgument as error:
            await status.abort(context, error)
        await serve(_messages(first, stream), context)

    return grpc.stream_stream_rpc_method_handler(session, response_serializer=pb.LeaderMessage.SerializeToString)


async def _messages(first: pb.ExecutorMessage, stream: AsyncIterator[bytes]) -> AsyncIterator[pb.ExecutorMessage]:
    yield first
    warned = False
    async for data in stream:
        try:
            yield parse(data)
        except InvalidArgument as error:  # the session continues: one job's report must not end the tasks of others
            if not warned:
                log.warning(
                    "executor_message_ignored", throttle="session", executor=first.hello.name[:128], reason=str(error)
                )
            warned = True


def parse(data: bytes) -> pb.ExecutorMessage:
    """Parse a message. Raises InvalidArgument if it is invalid or exceeds a limit."""
    if len(data) > MESSAGE_BYTES_MAX:
        raise InvalidArgument(f"message: must have at most {MESSAGE_BYTES_MAX} bytes, got {len(data)}")
    try:
        if len(data) > INLINE_BYTES_MAX:
            _count_fields(memoryview(data), pb.ExecutorMessage.DESCRIPTOR, 0)
        message = pb.ExecutorMessage.FromString(data)
    except DecodeError as error:
        raise InvalidArgument(f"message: cannot be parsed ({error})") from None
    match message.WhichOneof("body"):
        case "events" if len(message.events.events) > EVENTS_MAX:
            Length(0, EVENTS_MAX).check("events", message.events.events)
        case "hello":
            Length(0, HELD_MAX).check("held", message.hello.held)
        case "held":
            Length(0, HELD_MAX).check("held", message.held.fences)
        case "kept":
            Length(0, KEPT_MAX).check("kept", message.kept.job_uids)
    return message


def _count_fields(data: memoryview, kind: Any, count: int) -> int:
    """Add the number of fields in an encoded protobuf message to `count`, including nested messages with repeated
    fields. Raises InvalidArgument above FIELDS_MAX, so that a costly message is refused before it is parsed."""
    at, parts = 0, _parts_with_repeated_fields(kind)
    while at < len(data):
        count += 1
        if count > FIELDS_MAX:
            raise InvalidArgument(f"{kind.name}: must have at most {FIELDS_MAX} fields and entries")
        tag, at = _varint(data, at)
        number, wire_type = divmod(tag, 8)
        if wire_type == _LENGTH:
            size, at = _varint(data, at)
            if number in parts:
                count = _count_fields(data[at : at + size], parts[number], count)
            at += size
        elif wire_type == _VARINT:
            _, at = _varint(data, at)
        elif wire_type in (_FIXED_64, _FIXED_32):
            at += 8 if wire_type == _FIXED_64 else 4
        else:
            raise DecodeError(f"wire type {wire_type} is not supported")
    return count


@cache
def _parts_with_repeated_fields(kind: Any) -> dict[int, Any]:
    return {
        field.number: part
        for field in kind.fields
        if (part := field.message_type) and any(_is_repeated(inner) or inner.message_type for inner in part.fields)
    }


def _is_repeated(field: Any) -> bool:
    # older releases of protobuf have only `label`, and newer ones only `is_repeated`
    if hasattr(field, "is_repeated"):
        return bool(field.is_repeated)
    return bool(field.label == field.LABEL_REPEATED)


def _varint(data: memoryview, at: int) -> tuple[int, int]:
    """Return the number at a position, and the position after it."""
    value = 0
    for index, byte in enumerate(data[at : at + 10]):
        value |= (byte & 0x7F) << 7 * index
        if byte < 0x80:
            return value, at + index + 1
    raise DecodeError("unterminated varint")
