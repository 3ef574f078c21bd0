"""A client reads from an executor directly if its address is proven to lead to it, and else through a master."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Generator
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import grpc

from tiflow.base.startup import Deferred
from tiflow.errors import FailedPrecondition, TiflowError, Unauthenticated, Unavailable
from tiflow.rpc import api
from tiflow.rpc.executor_calls import TICKET, call_executor, decode_reply, read_error
from tiflow.rpc.to_masters import OPTIONS, MasterChannel

if TYPE_CHECKING:
    from tiflow.rpc import tiflow_pb2 as pb
    from tiflow.rpc import tiflow_pb2_grpc as rpc
else:  # most commands do not need them
    pb = Deferred("tiflow.rpc.tiflow_pb2")
    rpc = Deferred("tiflow.rpc.tiflow_pb2_grpc")

PROBE_WAIT_S = 0.3  #: after this time a master is used, while the probe continues
PROBE_S_MAX = 5.0
PROBE_AGAIN_S = 10.0
TICKET_S = 1.0  #: time limit for getting a ticket; without one, a master relays
TICKETS_MAX = 10_000
#: gRPC keeps connecting to executors that can never be reached
DIRECT_OPTIONS = tuple((dict(OPTIONS) | {"grpc.max_reconnect_backoff_ms": 10_000}).items())
#: a separate connection, so that a download does not delay the renewal of a pool's lease
RELAY_OPTIONS = (*OPTIONS, ("grpc.use_local_subchannel_pool", 1))


class Interrupted(Unavailable):
    """A stream broke after its first reply. Another route may be able to continue it."""


class Canceled(Unavailable):
    """This process has ended the call."""


class _TicketEnded(Unavailable):
    pass


class _Probe:
    """Asks in the background which executor is at an address."""

    def __init__(self, channel: Any, ticket: bytes) -> None:
        self.began_s = time.monotonic()
        self._uid: str | None = None
        self._reply = rpc.ExecutorStub(channel).Identify.future(
            pb.IdentifyRequest(), timeout=PROBE_S_MAX, metadata=((TICKET, ticket),)
        )

    def finds(self, uid: str, within_s: float) -> bool:
        if self._uid is None:
            with suppress(grpc.RpcError, grpc.FutureTimeoutError, grpc.FutureCancelledError):
                self._uid = self._reply.result(max(0.0, self.began_s + within_s - time.monotonic())).uid
        return self._uid == uid


class ExecutorRoutes:
    """Channels to executors and to masters, which are opened at the first call. Thread-safe."""

    def __init__(self, masters: MasterChannel) -> None:
        self._masters = masters
        self._lock = threading.Lock()
        self._listing = threading.RLock()
        self._channels: dict[tuple[str, bool], Any] = {}  #: by (address, whether it is used for relaying)
        self._probes: dict[str, _Probe] = {}  #: by address
        self._uids: dict[str, str] = {}  #: by address, according to the masters
        self._tickets: dict[tuple[str, int], bytes] = {}  #: by the uids of executor and job
        self._was_direct = True  #: whether the last executor was found; if not, the next probe is not awaited
        self._relay = ""  #: address of the master that has relayed last

    def read(
        self,
        address: str,
        uid: str,
        method: str,
        request: Any,
        timeout_s: float | None = None,
        on_call: Callable[[Any], None] = lambda call: None,
    ) -> Generator[Any, None, None]:
        """Yield the replies of an executor. Without `uid`, it is the one that has registered this address.
        `on_call` gets each gRPC call, so that another thread can cancel it.

        Raises:
            NotFound: This very executor says so.
            Unavailable: No route works.
        """
        uid, data = uid or self._uid_at(address), request.SerializeToString()
        channels, job_uid = self._channels, getattr(request, "task", request).job_uid

        def through(master: str) -> Generator[Any, None, None]:
            if master:
                relay = self._channel(master, relays=True).unary_stream(api.path(api.ReadExecutor))
                call = relay(
                    api.encode(api.ReadExecutor(uid, method, data)),
                    timeout=timeout_s,
                    metadata=self._masters.metadata(master),
                )
            else:
                call = call_executor(self._channel(address), uid, method, data, timeout_s, self._ticket(uid, job_uid))
            on_call(call)
            received = False
            try:
                for reply in call:
                    received, self._relay = True, master or self._relay
                    yield decode_reply(method, api.decode_reply(api.ReadExecutor, reply) if master else reply)
            except grpc.RpcError as failure:
                error = read_error(failure)
                if call.cancelled() or channels is not self._channels:  # or `close` was called
                    raise Canceled("the call was canceled") from None
                if isinstance(error, Unavailable) and not master:
                    self._probes.pop(address, None)
                if isinstance(error, Unauthenticated) and not master:
                    self._tickets.pop((uid, job_uid), None)
                    error = _TicketEnded(str(error))
                raise Interrupted(f"reading from executor {address}: {error}") if received else error from None
            finally:
                call.cancel()

        errors: list[TiflowError] = []
        for master in self._routes(address, uid, job_uid, errors):
            try:
                yield from through(master)
                self._uids[address] = uid
                return
            except (Interrupted, Canceled):
                raise
            except (Unavailable, FailedPrecondition) as error:
                errors.append(error)
        self._uids.pop(address, None)  # another executor may have this address now
        if method == "FetchStored" and (refusals := [one for one in errors if isinstance(one, FailedPrecondition)]):
            raise refusals[0]
        reasons = "; ".join(dict.fromkeys(map(str, errors)))
        raise Unavailable(f"executor {address} answers neither directly nor through a master: {reasons}")

    def close(self) -> None:
        with self._lock:
            channels, self._channels, self._probes = list(self._channels.values()), {}, {}
        for channel in channels:
            channel.close()

    def _routes(self, address: str, uid: str, job_uid: int, errors: list[TiflowError]) -> Generator[str, None, None]:
        """Yield the masters to try, and "" for a direct call. The caller adds the error of each to `errors`."""
        probe = self._probe(address, uid, job_uid)
        self._was_direct = direct = probe.finds(uid, PROBE_WAIT_S * self._was_direct)
        if direct:
            yield ""
            if isinstance(errors[-1], _TicketEnded):
                yield ""
        yield from dict.fromkeys((self._relay or self._masters.preferred, *self._masters.addresses))
        if not direct and probe.finds(uid, PROBE_S_MAX):
            yield ""

    def _probe(self, address: str, uid: str, job_uid: int) -> _Probe:
        with self._listing:
            probe = self._probes.get(address)
            if probe is None or (time.monotonic() > probe.began_s + PROBE_AGAIN_S and not probe.finds(uid, 0)):
                self._tickets.pop((uid, job_uid), None)
                probe = self._probes[address] = _Probe(self._channel(address), self._ticket(uid, job_uid))
            return probe

    def _ticket(self, uid: str, job_uid: int) -> bytes:
        """Return b"" if the leader does not answer. Raises Rejected."""
        if ticket := self._tickets.get((uid, job_uid), b""):
            return ticket
        with self._listing, suppress(FailedPrecondition, Unavailable):
            if len(self._tickets) >= TICKETS_MAX:
                self._tickets = {}
            request = api.GetTicket(job_uid, uid)
            ticket = self._tickets.get((uid, job_uid)) or self._masters.call(request, timeout_s=TICKET_S)
            self._tickets[uid, job_uid] = ticket
        return ticket

    def _uid_at(self, address: str) -> str:
        with self._listing:  # the threads of a pool all ask at once
            if not (uid := self._uids.get(address)):
                executors = self._masters.call(api.ListExecutors())
                uids = {one.address: one.uid for one in sorted(executors, key=lambda one: one.incarnation)}
                uid, self._uids = uids.get(address, ""), uids
            return uid

    def _channel(self, address: str, *, relays: bool = False) -> Any:
        with self._lock:
            if (address, relays) not in self._channels:
                options = RELAY_OPTIONS if relays else DIRECT_OPTIONS
                self._channels[address, relays] = self._masters.open_channel(
                    address, self._masters.tls, options, to_master=relays
                )
            return self._channels[address, relays]
