"""What the gRPC servers of masters and executors share, to protect themselves from callers.

`GuardedServer` lets a gate admit or refuse each call before anything is read from it. The gate asks `Connections` who
the caller is, and reads the request through `Uploads`, so that slow callers cannot fill the server's memory.
"""

import inspect
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractAsyncContextManager, aclosing, contextmanager
from functools import lru_cache
from typing import Any
from urllib.parse import unquote

import grpc
from msgspec.structs import replace

from tiflow.base.addresses import address_host, address_port
from tiflow.errors import InvalidArgument, Throttled, TiflowError
from tiflow.rpc import status
from tiflow.rpc.metadata import printable
from tiflow.security import guest
from tiflow.security.local_key import MARK, LocalKey
from tiflow.security.principal import Principal
from tiflow.security.tls import Credentials, Tls

CACHED_CALLERS_MAX = 4_096
UPLOADS_MAX = 32  #: requests of one principal that may be arriving at the same time
OPEN_STREAMS_MAX = 32  #: streams that each principal may keep open
#: Further open streams, which all principals share. A web app with 100 processes and one token can thus keep a stream
#: open in each process, although the server could not afford that many streams for every principal.
SPARE_STREAMS_MAX = 128


# ---- who calls


class Connections:
    """Identifies callers by the credentials of their connection. `addresses` are this server's own addresses.

    Checking a signature is too slow to repeat for each call, so the results are cached.
    """

    def __init__(self, credentials: Credentials, addresses: Iterable[str]) -> None:
        self._tls = credentials if isinstance(credentials, Tls) else None
        self._local_key = credentials if isinstance(credentials, LocalKey) else None
        self._ports = tuple({address_port(address) for address in addresses if address})
        cached = lru_cache(CACHED_CALLERS_MAX)
        self._by_user_agent = cached(self._check_user_agent)
        self._by_chain = cached(self._check_chain)
        self.by_verified_certificate = cached(self._read_verified_certificate)

    def identify(self, context: Any, metadata: Mapping[str, Any]) -> Principal | None:
        """Return the caller of a gRPC call, or None if its connection is not authenticated.

        Raises the errors of `Tls.identify` and `LocalKey.identify`.
        """
        if self._tls is None:
            user_agent = metadata.get("user-agent", "")
            if MARK not in user_agent:
                return None
            return self._by_user_agent(user_agent)

        shown = context.auth_context()
        (certificate,) = shown["x509_pem_cert"]
        if certificate == guest.CERTIFICATE:
            return None
        intermediates = shown.get("x509_pem_cert_chain", ())
        chain = b"".join((certificate, *intermediates))
        return self._by_chain(chain, self._tls.stamp())

    def _check_user_agent(self, user_agent: str) -> Principal | None:
        """Without TLS, the processes of a cluster sign their user agent with a key that they share."""
        if self._local_key is None:  # the server is insecure
            return None
        return self._local_key.identify(user_agent, self._ports)

    def _check_chain(self, chain: bytes, stamp: int) -> Principal:
        """`stamp` is only a key for the cache. It changes with the CA, so that open connections are checked again."""
        assert self._tls is not None
        principal = self._tls.identify(chain)
        return replace(principal, name=printable(principal.name))

    def _read_verified_certificate(self, pem: bytes) -> Principal:
        """Return the caller of an HTTP port, whose handshake has already verified the certificate."""
        assert self._tls is not None
        principal = self._tls.identify_verified(pem)
        return replace(principal, name=printable(principal.name))


@lru_cache(CACHED_CALLERS_MAX)
def host_of(peer: str) -> str:
    """Return the host of a peer such as `ipv4:HOST:PORT` or `ipv6:%5BHOST%5D:PORT`."""
    _, _, address = unquote(peer).partition(":")
    return address_host(address)


# ---- how much a caller may send


async def read_request(context: Any) -> Any:
    """Return the only request of a call that is served as a stream. Raises InvalidArgument."""
    request = await context.read()
    if request is grpc.aio.EOF:
        raise InvalidArgument("the call has no request")
    return request


class SpareStreams:
    """Counts how many of a server's SPARE_STREAMS_MAX are in use."""

    def __init__(self) -> None:
        self.count = 0


class Uploads:
    """Limits the concurrent requests of one caller, because gRPC buffers each request, however slowly it arrives.

    Streams that stay open for further messages are limited too, because a message may be arriving on each of them.
    """

    def __init__(self) -> None:
        self.count = 0
        self.open_streams = 0

    async def read(self, context: Any) -> Any:
        """Like `read_request`, but raise Throttled if too many requests of this caller are arriving."""
        if self.count >= UPLOADS_MAX:
            raise Throttled(f"{UPLOADS_MAX} requests of this caller are still arriving; send fewer at once")
        self.count += 1
        try:
            return await read_request(context)
        finally:
            self.count -= 1

    @contextmanager
    def open_stream(self, spare: SpareStreams) -> Iterator[bool]:
        """Yield whether a stream may stay open for any number of messages during the block."""
        needs_spare = self.open_streams >= OPEN_STREAMS_MAX
        if needs_spare and spare.count >= SPARE_STREAMS_MAX:
            yield False
            return
        if needs_spare:
            spare.count += 1
        self.open_streams += 1
        try:
            yield True
        finally:
            # Whichever stream ends, a caller that is above its own share now needs one spare stream less.
            if self.open_streams > OPEN_STREAMS_MAX:
                spare.count -= 1
            self.open_streams -= 1


# ---- whether a call is served


class GuardedServer(grpc.GenericRpcHandler):  # type: ignore[misc]
    """Guards all calls of some services. Pass it to `add_..._to_server` in place of the real server.

    Each call runs within `admit("Service/Method", context)`, which refuses the call by raising TiflowError. If
    `admit` reads the request, it yields that request, and otherwise None. An interceptor could do the same, but it
    would also slow down the calls of all other services.
    """

    def __init__(self, server: Any, admit: Callable[[str, Any], AbstractAsyncContextManager[Any]]) -> None:
        self._admit = admit
        self._server = server
        self._services: list[Any] = []
        server.add_generic_rpc_handlers((self,))

    def add_generic_rpc_handlers(self, services: Iterable[Any]) -> None:
        self._services += services

    def add_with_own_queue(self, service: str, name: str, handler: Any) -> None:
        """Serve a method whose calls do not wait behind the calls of other methods to be accepted."""
        guarded = self._guarded(f"{service.rpartition('.')[2]}/{name}", handler)
        self._server.add_registered_method_handlers(service, {name: guarded})

    def service(self, call: Any) -> Any:
        """Return the handler of a call, or None if its method belongs to no guarded service. gRPC calls this."""
        for service in self._services:
            handler = service.service(call)
            if handler is not None:
                _, _, method = call.method.rpartition(".")  # without the package
                return self._guarded(method, handler)
        return None

    def _guarded(self, method: str, handler: Any) -> Any:
        """Return a handler that admits a call, and then passes it to `handler`.

        gRPC would read a single request before it calls the handler, so that strangers could make it buffer data.
        The new handler therefore always declares a stream of requests, which looks the same on the wire.
        """

        async def serve(requests: Any, context: Any) -> Any:
            try:
                async with self._admit(method, context) as request:
                    if request is None:
                        request = requests if handler.request_streaming else await read_request(context)
                    return await _answer(handler, request, context)
            except TiflowError as error:
                await status.abort(context, error)

        if handler.response_streaming:
            new_handler = grpc.stream_stream_rpc_method_handler
        else:
            new_handler = grpc.stream_unary_rpc_method_handler
        return new_handler(serve, handler.request_deserializer, handler.response_serializer)


async def _answer(handler: Any, request: Any, context: Any) -> Any:
    """Call the function of a gRPC handler. Return its reply, or send the replies that it yields."""
    function = handler.unary_unary or handler.unary_stream or handler.stream_unary or handler.stream_stream
    if not inspect.isasyncgenfunction(function):
        return await function(request, context)
    async with aclosing(function(request, context)) as replies:
        async for reply in replies:
            await context.write(reply)
    return None
