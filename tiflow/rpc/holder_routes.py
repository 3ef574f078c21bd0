"""A client calls a holder of blobs directly if it can reach it, and else through a master."""

import threading
import time
from contextlib import suppress
from typing import Any, TypeVar

import grpc

from tiflow.errors import NoSpace, TiflowError, Unauthenticated, Unavailable
from tiflow.rpc import api
from tiflow.rpc.executor_calls import holder_call, read_error
from tiflow.rpc.to_executors import DIRECT_OPTIONS, PROBE_WAIT_S, RELAY_OPTIONS
from tiflow.rpc.to_masters import MasterChannel
from tiflow.spec.blobs import Route

Reply = TypeVar("Reply")

PART_S_MAX = 90.0
PROBE_AGAIN_S = 30.0


class HolderRoutes:
    """Thread-safe."""

    def __init__(self, masters: MasterChannel) -> None:
        self._masters = masters
        self._lock = threading.Lock()
        self._channels: dict[tuple[str, bool], Any] = {}  #: by address, and whether it is a master
        self._probed: dict[str, tuple[float, bool]] = {}  #: by holder: when, and whether it has answered
        self._relay = ""  #: address of the master that has answered last

    def call(self, route: Route, request: api.HolderRequest[Reply]) -> Reply:
        """Return the reply of the holder. Raises its error, or Unavailable."""
        masters = self._masters
        addresses = [route.address] * (route.address in masters.addresses) + [self._relay or masters.preferred]
        routes = [Route(address, address) for address in dict.fromkeys((*addresses, *masters.addresses))]
        if not route.is_master and self._is_direct(route, request.project):
            try:
                return self._call(route, request, PART_S_MAX)
            except NoSpace:
                raise
            except (Unavailable, Unauthenticated):  # tickets end
                self._probed[route.holder] = time.monotonic(), False
        while True:
            try:
                reply = self._call(routes[0], request, PART_S_MAX)
            except Unavailable as error:
                if isinstance(error, NoSpace) or len(routes) == 1:
                    raise
                del routes[0]
            else:
                self._relay = routes[0].address
                return reply

    def _is_direct(self, route: Route, project: str) -> bool:
        """Ask with an empty request: a large one needs a long time limit, and the address may lead elsewhere."""
        at_s, is_direct = self._probed.get(route.holder, (-PROBE_AGAIN_S, False))
        if time.monotonic() - at_s >= PROBE_AGAIN_S:
            is_direct = False
            with suppress(TiflowError):
                self._call(route, api.ReadBlobs(route.holder, project, ()), PROBE_WAIT_S)
                is_direct = True
            self._probed[route.holder] = time.monotonic(), is_direct
        return is_direct

    def _call(self, route: Route, request: api.HolderRequest[Reply], timeout_s: float) -> Reply:
        path, metadata = holder_call(route, type(request))
        call = self._channel(route).unary_unary(path)
        proof = self._masters.metadata(route.address) if route.is_master else metadata
        try:
            return api.decode_reply(type(request), call(api.encode(request), timeout=timeout_s, metadata=proof))
        except grpc.RpcError as failure:
            raise read_error(failure) from None

    def _channel(self, route: Route) -> Any:
        with self._lock:
            if (key := (route.address, route.is_master)) not in self._channels:
                options = RELAY_OPTIONS if route.is_master else DIRECT_OPTIONS
                self._channels[key] = self._masters.open_channel(
                    route.address, self._masters.tls, options, to_master=route.is_master
                )
            return self._channels[key]

    def close(self) -> None:
        with self._lock:
            channels, self._channels = list(self._channels.values()), {}
        for channel in channels:
            channel.close()
