"""A fake master: an object with a method per request that the test needs, such as `cancel_job(request, context)`."""

import re
from typing import Any

import grpc

from tiflow.rpc.api.codec import METHOD_SUFFIX, SERVICE, decode_request, encode
from tiflow.rpc.api.methods import METHODS
from tiflow.rpc.api.starts import StartAnswer, StartJobs, StartNews


class Methods(grpc.GenericRpcHandler):  # type: ignore[misc]
    """gRPC handlers that call the methods of `master`, for a gRPC server with threads."""

    def __init__(self, master: Any) -> None:
        self._master = master

    def service(self, call: Any) -> Any:
        service, _, name = call.method.removeprefix("/").removesuffix(METHOD_SUFFIX).partition("/")
        if service != SERVICE:
            return None
        kind = METHODS[name]
        if kind is StartJobs:
            return grpc.stream_stream_rpc_method_handler(self._start_jobs)
        method = (lambda *_: b"") if name == "GetTicket" else getattr(self._master, _snake_case(name))

        def answer(data: bytes, context: Any) -> bytes:
            return encode(method(decode_request(kind, data), context))

        def answers(data: bytes, context: Any) -> Any:
            yield from map(encode, method(decode_request(kind, data), context))

        if kind.streams:
            return grpc.unary_stream_rpc_method_handler(answers)
        return grpc.unary_unary_rpc_method_handler(answer)

    def _start_jobs(self, messages: Any, context: Any) -> Any:
        for data in messages:
            message: Any = decode_request(StartJobs, data)
            (request,) = message.starts
            job = getattr(self._master, _snake_case(type(request).__name__))(request, context)
            yield encode(StartNews((StartAnswer(job.uid, job.id),)))


def _snake_case(name: str) -> str:
    return re.sub(r"(?<!^)(?=[A-Z])", "_", name).lower()
