"""Relays reads from executors, for the REST API and for clients that cannot reach them.

Requests and replies are not decoded. The next reply is read only when the caller has taken the previous one.
"""

from collections import Counter
from collections.abc import AsyncIterator

import grpc

from tiflow.errors import Unavailable
from tiflow.master.context import Context
from tiflow.rpc import api
from tiflow.rpc.executor_calls import read_error
from tiflow.rpc.to_peers import Channels
from tiflow.security.principal import ADMIN, Caller

STREAMS_MAX = 256  #: per method, so that readers that wait for output cannot block results
OUTPUT_STREAMS_MAX = 2_048  #: a job of submitted calls has up to 64, which are mostly idle
#: a fixed window: gRPC would let the buffer of a stream grow with the speed of the network
_OPTIONS = (("grpc.http2.bdp_probe", 0), ("grpc.http2.lookahead_bytes", 256 << 10))


class ReadRelay:
    def __init__(self, context: Context) -> None:
        self._context = context
        self.channels = Channels(context.identity.credentials, _OPTIONS)
        self._streams: Counter[str | tuple[str, str]] = Counter()  #: by method, and by method and caller

    async def read_executor(self, request: api.ReadExecutor, caller: Caller) -> AsyncIterator[bytes]:
        method = request.method
        executor = self._context.state.executors.get(request.uid)
        if executor is None or not executor.is_alive:  # a follower may not know it yet
            executor = (await self._context.read()).executors.get(request.uid)
        if executor is None or not executor.is_alive:  # not NotFound, which would mean that the data is lost
            raise Unavailable(f"the executor with uid {request.uid[:80]} is gone; see `tiflow executor list`")
        own = method, caller.name
        free = (OUTPUT_STREAMS_MAX if method == "Output" else STREAMS_MAX) - self._streams[method]
        # A caller may use at most half of the streams that others leave free. Administrators may use all of them.
        reserved = 0 if caller.principal.has_role(ADMIN) else self._streams[own]
        if free <= reserved:
            raise Unavailable(f"this master is already relaying {self._streams[method]} calls of {method}; try again")
        call = self.channels.read_executor(executor.address, executor.uid, method, request.request)
        self._streams += Counter((method, own))
        try:
            while (reply := await call.read()) is not grpc.aio.EOF:
                yield reply
        except grpc.RpcError as failure:
            error = read_error(failure)
            if isinstance(error, Unavailable):
                error = Unavailable(f"the master cannot read from {executor.name} at {executor.address}: {error}")
            raise error from None
        finally:
            self._streams -= Counter((method, own))
            call.cancel()
