"""The routes from a client to an executor or a blob holder: a direct call if possible, otherwise a relay.

Clients often cannot reach executors, for example from outside Kubernetes, and an executor's address may even lead to
another process. So a client first probes the address. Unless the expected executor answers, a master relays the call.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from tiflow.base.startup import Deferred
from tiflow.base.systems import after_fork
from tiflow.rpc.executor_calls import TICKET
from tiflow.rpc.status import CallError
from tiflow.spec.data.blobs import Route

if TYPE_CHECKING:
    from tiflow.rpc import tiflow_pb2 as pb
    from tiflow.rpc.to_masters import MasterChannel  # masters and executors do without the client's HTTP/2
else:  # most commands do not need this import
    pb = Deferred("tiflow.rpc.tiflow_pb2")

PROBE_WAIT_S = 0.3  #: after this time the call goes through a master, while the probe continues
PROBE_S_MAX = 5.0
PROBE_AGAIN_S = 10.0


def through_masters(addresses: Iterable[str]) -> list[Route]:
    """Return one route for each of these masters. A master relays the calls that are meant for another process."""
    return [Route(address, address) for address in dict.fromkeys(addresses)]


class _Probe:
    """Asks in the background which executor is at an address."""

    def __init__(self, channel: Any, ticket: bytes) -> None:
        self.began_s = time.monotonic()
        self._uid: str | None = None
        identify = channel.unary_unary("/tiflow.internal.Executor/Identify")
        self._reply = identify.future(b"", timeout=PROBE_S_MAX, metadata=((TICKET, ticket),))

    def finds(self, uid: str, within_s: float) -> bool:
        """Whether this executor has answered. Waits at most until `within_s` after the start of the probe."""
        if self._uid is None:
            left_s = max(0.0, self.began_s + within_s - time.monotonic())
            with suppress(CallError, TimeoutError):
                self._uid = pb.IdentifyReply.FromString(self._reply.result(left_s)).uid
        return self._uid == uid


class Router:
    """Chooses routes, and remembers which routes work. Thread-safe."""

    def __init__(self, masters: MasterChannel) -> None:
        self._masters = masters
        self._probes: dict[str, _Probe] = {}  #: by address
        after_fork(self._forget_probes)
        #: whether the last probe found its executor; if not, calls do not wait for the next probe
        self._was_direct = True
        self.last_relay = ""  #: address of the master that relayed the last call

    def _forget_probes(self) -> None:
        self._probes = {}

    def routes(self, target: Route, ticket: Callable[[], bytes]) -> Iterator[Route]:
        """Yield the routes to `target`, best first. `ticket` returns a valid ticket, which a new probe needs."""
        relays = [self.last_relay or self._masters.preferred, *self._masters.addresses]
        if target.is_master:
            if target.address in self._masters.addresses:
                relays.insert(0, target.address)
            yield from through_masters(relays)
            return
        probe = self._probe(target, ticket)
        is_direct = probe.finds(target.holder, PROBE_WAIT_S if self._was_direct else 0.0)
        self._was_direct = is_direct
        if is_direct:
            yield target
        yield from through_masters(relays)
        if not is_direct and probe.finds(target.holder, PROBE_S_MAX):  # the executor was only slow
            yield target

    def channel(self, route: Route) -> Any:
        return self._masters.channel(route.address, to_master=route.is_master)

    def succeeded(self, route: Route) -> None:
        if route.is_master:
            self.last_relay = route.address

    def failed(self, route: Route) -> None:
        """Note that a route did not work. An executor is then probed again before the next direct call."""
        self._probes.pop(route.address, None)

    def _probe(self, target: Route, ticket: Callable[[], bytes]) -> _Probe:
        probe = self._probes.get(target.address)
        if probe is not None:
            is_recent = time.monotonic() <= probe.began_s + PROBE_AGAIN_S
            if is_recent or probe.finds(target.holder, 0):
                return probe
        probe = _Probe(self.channel(target), ticket())
        self._probes[target.address] = probe
        return probe
