"""Identifies the caller of a gRPC call, and guards the services of a server."""

import inspect
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractAsyncContextManager, aclosing, contextmanager
from functools import lru_cache
from typing import Any
from urllib.parse import unquote

import grpc
from msgspec.structs import replace

from tiflow.base.values import address_host, address_port
from tiflow.errors import InvalidArgument, Throttled, TiflowError
from tiflow.rpc import status
from tiflow.rpc.metadata import printable
from tiflow.security import guest
from tiflow.security.local_key import MARK, LocalKey
from tiflow.security.principal import Principal
from tiflow.security.tls import Credentials, Tls

UPLOADS_MAX = 32
#: Streams that stay open: each principal has a few for itself, and all principals share the spare ones. So a web app
#: with many processes needs no new stream for each start, and further principals do not multiply its large share.
OPEN_STREAMS_MAX, SPARE_STREAMS_MAX = 32, 128
KNOWN_MAX = 4_096  #: certificates whose principal is cached


class Connections:
    """Identifies callers by the credentials of their connection. `addresses` are this server's own addresses."""

    def __init__(self, credentials: Credentials, addresses: Iterable[str]) -> None:
        self.uses_tls = isinstance(credentials, Tls)
        self._credentials = credentials
        self._ports = tuple({address_port(address) for address in addresses if address})
        self.by_proof = lru_cache(KNOWN_MAX)(self._by_proof)
        self.by_verified_certificate = lru_cache(KNOWN_MAX)(self._by_verified_certificate)

    def identify(self, context: Any, metadata: Mapping[str, Any]) -> Principal | None:
        """Return the caller, or None if its connection is not authenticated.

        Raises the errors of `Tls.identify` and `LocalKey.identify`.
        """
        if not self.uses_tls:
            agent = metadata.get("user-agent", "")
            return self.by_proof(agent) if MARK in agent else None
        shown = context.auth_context()
        (certificate,) = shown["x509_pem_cert"]
        if certificate == guest.CERTIFICATE:
            return None
        return self.by_proof(b"".join((certificate, *shown.get("x509_pem_cert_chain", ()))), self._stamp())

    def _stamp(self) -> object:
        return self._credentials and self._credentials.stamp()

    def _by_proof(self, proof: Any, stamp: object = None) -> Principal | None:
        """Identify a caller. `stamp` is only a cache key: a connection can outlive our trust in its CA."""
        if isinstance(self._credentials, LocalKey):
            return self._credentials.identify(proof, self._ports)
        principal = self._credentials.identify(proof) if self._credentials else None
        return principal and replace(principal, name=printable(principal.name))

    def _by_verified_certificate(self, pem: bytes) -> Principal:
        """Return the caller of an HTTP port; see `Tls.identify_verified`."""
        assert isinstance(self._credentials, Tls)
        principal = self._credentials.identify_verified(pem)
        return replace(principal, name=printable(principal.name))


async def read_request(context: Any) -> Any:
    """Return the only request of a call that is served as a stream. Raises InvalidArgument."""
    if (request := await context.read()) is grpc.aio.EOF:
        raise InvalidArgument("the call has no request")
    return request


class SpareStreams:
    """Counts the open streams of a server that exceed the shares of their principals."""

    def __init__(self) -> None:
        self.count = 0


class Uploads:
    """Limits concurrent uploads of requests, because gRPC buffers each request, however slowly it arrives.

    A stream that is open for further messages is an upload too: nothing shows whether a message has begun to arrive.
    """

    def __init__(self) -> None:
        self.count = 0
        self.open_streams = 0

    @contextmanager
    def open_stream(self, spare: SpareStreams) -> Iterator[bool]:
        """Yield whether a stream may stay open for any number of messages during the block."""
        if self.open_streams >= OPEN_STREAMS_MAX:
            if spare.count >= SPARE_STREAMS_MAX:
                yield False
                return
            spare.count += 1
        self.open_streams += 1
        try:
            yield True
        finally:
            self.open_streams -= 1
            if self.open_streams >= OPEN_STREAMS_MAX:
                spare.count -= 1

    async def read(self, context: Any) -> Any:
        """See `read_request`. Also raises Throttled."""
        if self.count >= UPLOADS_MAX:
            raise Throttled(f"{UPLOADS_MAX} requests of this caller are still arriving; send fewer at once")
        self.count += 1
        try:
            return await read_request(context)
        finally:
            self.count -= 1


class GuardedServer(grpc.GenericRpcHandler):  # type: ignore[misc]
    """Takes the place of a server when services are added, and guards all of their calls.

    Each call runs within `admit("Service/Method", context)`, which refuses the call by raising TiflowError. Nothing
    is read from the call before `admit` runs. If `admit` reads the request, it yields that request. We do not use an
    interceptor, because it would also slow down other calls.
    """

    def __init__(self, server: Any, admit: Callable[[str, Any], AbstractAsyncContextManager[Any]]) -> None:
        self._admit = admit
        self._services: list[Any] = []
        server.add_generic_rpc_handlers((self,))

    def add_generic_rpc_handlers(self, services: Iterable[Any]) -> None:
        self._services += services

    def service(self, call: Any) -> Any:
        handler = next(filter(None, (one.service(call) for one in self._services)), None)
        if handler is None:
            return None
        request_kind = "stream" if handler.request_streaming else "unary"
        response_kind = "stream" if handler.response_streaming else "unary"
        kind = f"{request_kind}_{response_kind}"
        serve, name = getattr(handler, kind), call.method.rpartition(".")[2]

        async def guarded(requests: Any, context: Any) -> Any:
            try:
                async with self._admit(name, context) as request:
                    if request is None:
                        request = requests if handler.request_streaming else await read_request(context)
                    if not inspect.isasyncgenfunction(serve):
                        return await serve(request, context)
                    async with aclosing(serve(request, context)) as replies:
                        async for reply in replies:
                            await context.write(reply)
            except TiflowError as error:
                await status.abort(context, error)

        streamed = "stream_" + kind.partition("_")[2]
        return handler._replace(**{kind: None, "request_streaming": True} | {streamed: guarded})


@lru_cache(KNOWN_MAX)
def host_of(peer: str) -> str:
    """Return the host of a peer such as `ipv4:HOST:PORT` or `ipv6:%5BHOST%5D:PORT`."""
    return address_host(unquote(peer).partition(":")[2])
