"""The gRPC handlers of Raft. Unlike generated handlers, they parse large messages only after the caller's Hello."""

from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

import grpc
from google.protobuf.message import DecodeError, Message

from tiflow.raft.network.transport import HELLO_BYTES_MAX, RaftServicer
from tiflow.raft.wire import raft_pb2 as pb

_FIRST_BYTES_MAX: Final = 2 * HELLO_BYTES_MAX


class RaftHandlers(grpc.GenericRpcHandler):  # type: ignore[misc]
    def __init__(self, servicer: RaftServicer) -> None:
        self._servicer = servicer

    def service(self, call: Any) -> Any:
        if call.method == "/tiflow.raft.v1.Raft/Introduce":
            return grpc.unary_unary_rpc_method_handler(
                self._servicer.Introduce, _parser(pb.Hello), pb.Introduction.SerializeToString
            )
        if call.method == "/tiflow.raft.v1.Raft/Stream":
            return grpc.stream_stream_rpc_method_handler(
                self._servicer.Stream, _parser(pb.Batch), pb.Batch.SerializeToString
            )
        if call.method == "/tiflow.raft.v1.Raft/Identify":
            return grpc.unary_unary_rpc_method_handler(
                self._servicer.Identify, _parser(pb.IdentifyRequest), pb.Hello.SerializeToString
            )
        return None


def _parser(kind: type[Message]) -> Callable[[bytes], Message]:
    """Return the parser for one call.

    If the first message is invalid or too large, the parser returns an empty message, which the transport refuses.
    Raising an exception instead would make gRPC log a traceback.
    """
    first = True

    def parse(data: bytes) -> Message:
        nonlocal first
        if not first:
            return kind.FromString(data)
        first = False
        if len(data) <= _FIRST_BYTES_MAX:
            with suppress(DecodeError):
                return kind.FromString(data)
        return kind()

    return parse
