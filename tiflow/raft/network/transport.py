"""The transport of messages between masters, with one stream for each pair of members.

The member whose name sorts first opens the stream, and reopens it when it ends. It uses a direct connection
(direct.py), or gRPC if the peer's port for direct connections cannot be reached. Each side first sends a Hello. A
member refuses a peer that is unknown, belongs to another cluster, was replaced, disagrees about the members, or is a
copy (clone_detection.py).
"""

import asyncio
import random
import secrets
import time
from collections.abc import Callable
from functools import partial
from typing import Any, Final

import grpc
import structlog

from tiflow.base.addresses import address_host
from tiflow.daemon.eventloop import next_round
from tiflow.daemon.tasks import Scope
from tiflow.errors import TiflowError
from tiflow.raft.api import Member, Security
from tiflow.raft.consensus.library import Peer
from tiflow.raft.consensus.persist_first import HeldTransport
from tiflow.raft.network import clone_detection
from tiflow.raft.network.channel import open_channel
from tiflow.raft.network.direct import TICKET_BYTES, DirectConnection, Listener, connect
from tiflow.raft.network.handshake import Greeting, refusal
from tiflow.raft.network.streams import GrpcStream, Stream
from tiflow.raft.storage.wal import WriteAheadLog
from tiflow.raft.wire import raft_pb2 as pb
from tiflow.raft.wire import raft_pb2_grpc
from tiflow.raft.wire.codec import BadMessage

log = structlog.get_logger()

QUEUE_BYTES_MAX: Final = 64 << 20
PING_S: Final = 0.75
PEER_TIMEOUT_S: Final = 3.0
CONNECT_TIMEOUT_S: Final = 2.0
HELLO_TIMEOUT_S: Final = 5.0
HELLO_BYTES_MAX: Final = 64 << 10  # limits what a caller can put into `refused`
IDENTIFY_TIMEOUT_S: Final = 4.0  # shorter than HELLO_TIMEOUT_S, so that the caller receives the refusal
RECONNECT_MIN_S: Final = 0.05
RECONNECT_MAX_S: Final = 0.5

_REFUSED = (grpc.StatusCode.FAILED_PRECONDITION, grpc.StatusCode.PERMISSION_DENIED)


class _Session:
    """A stream to a peer, with its number and its activity."""

    def __init__(self, number: int, stream: Stream) -> None:
        self.number = number
        self.stream = stream
        self.ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.received_at = time.monotonic()
        self.wrote = False  # whether anything was written since the last check of `_monitor_sessions`

    def send(self, batch: pb.Batch) -> None:
        self.wrote = True
        self.stream.send(batch)

    def end(self) -> None:
        if not self.ended.done():
            self.ended.set_result(None)


class _Link:
    """The state of the link to a peer."""

    def __init__(self, member: Member, peer: Peer) -> None:
        self.member = member
        self.peer = peer
        self.session: _Session | None = None
        self.number = 0
        self.greeting: pb.Hello | None = None  # the peer's Hello in the current session
        self.introduced: tuple[bytes, pb.Hello] | None = None  # ticket for a direct connection, and the peer's Hello
        self.direct = True  # whether the last attempt to connect directly succeeded
        self.joined = False  # whether the peer belongs to the same cluster, and pysyncobj considers it connected
        self.process_id = b""  # id of the process that last answered at the peer's address

    def other_process(self, hello: pb.Hello) -> pb.Process | None:
        """Return the process at the other end of the current stream, unless that process sent `hello`."""
        if self.greeting is None or self.greeting.process.id == hello.process.id:
            return None
        return self.greeting.process


class PeerTransport(HeldTransport):
    """The transport of a member, which runs in the event loop.

    `greet` returns the contents of our own Hello. `greeted` is called after a Hello from a peer, `received` after
    each batch, and `failed` when pysyncobj raises an exception.
    """

    def __init__(
        self,
        *,
        name: str,
        members: tuple[Member, ...],
        peers: dict[str, Peer],
        wal: WriteAheadLog,
        greet: Callable[[], Greeting],
        greeted: Callable[[], None],
        received: Callable[[], None],
        failed: Callable[[BaseException], None],
        security: Security | None,
        direct_address: str = "",
    ) -> None:
        """`direct_address` is the host:port for direct connections, or "" to accept none. Raises FailedPrecondition
        if the port is not available."""
        super().__init__(wal)
        self._name = name
        self._links = {m.name: _Link(m, peers[m.name]) for m in members if m.name != name}
        self._greet = greet
        self._greeted = greeted
        self._received = received
        self._failed = failed
        self._security = security
        self._listener = Listener(direct_address, security, self._serve_direct) if direct_address else None
        self._tasks = Scope("Raft transport")
        self._closed = False
        self.refused: dict[str, str] = {}  #: the reason for each refusal, by peer name
        self._last_errors: dict[str, str] = {}  #: gRPC's last error message, by peer name

    # ---- for the node

    def start(self) -> None:
        """Start accepting streams, and open streams to the peers whose names sort after ours."""
        self._tasks.spawn(self._monitor_sessions())
        if self._listener is not None:
            self._tasks.spawn(self._listener.run())
        for link in self._links.values():
            if self._name < link.member.name:
                self._tasks.spawn(self._dial(link))

    def end_sessions(self) -> None:
        """End all streams and open no new ones. The peers notice immediately."""
        self._closed = True
        for link in self._links.values():
            if link.session is not None:
                link.session.end()

    async def reconnect(self) -> None:
        """Replace each stream with a new one. Streams end one at a time, so that a leader keeps its majority."""
        for link in self._links.values():
            if link.session is not None:
                link.session.end()
                await asyncio.sleep(2 * RECONNECT_MAX_S)

    async def close(self) -> None:
        self.end_sessions()
        await self._tasks.close()

    def greetings(self) -> dict[str, pb.Hello]:
        """Return the Hello of each connected peer by name."""
        return {name: link.greeting for name, link in self._links.items() if link.greeting is not None}

    def connected(self, name: str) -> bool:
        return self._links[name].session is not None

    def resend_hello(self) -> None:
        """Send a changed Hello to all peers, and connect the peers that now belong to the same cluster."""
        for link in self._links.values():
            if link.session is not None:
                link.session.send(pb.Batch(hello=self._hello(link.member.name, link.session.number)))
                self._join(link)

    # ---- HeldTransport

    def emit(self, node: Peer, message: pb.Message) -> None:
        session = self._links[str(node.id)].session
        if session is None:
            return
        if session.stream.unsent_bytes <= QUEUE_BYTES_MAX:
            session.send(pb.Batch(messages=(message,)))
        elif not session.ended.done():
            log.warning("raft_peer_queue_exceeded", peer=node.id, queued_bytes=session.stream.unsent_bytes)
            session.end()

    def backlog_bytes(self, node: Peer) -> int:
        session = self._links[str(node.id)].session
        return session.stream.unsent_bytes if session is not None else 0

    # ---- streams

    async def serve(self, context: Any) -> None:
        """Serve an incoming gRPC stream until it ends."""
        try:
            async with asyncio.timeout(self.slowness.extend(HELLO_TIMEOUT_S)):
                first = await context.read()
        except TimeoutError:
            return
        if not isinstance(first, pb.Batch) or not first.HasField("hello"):
            await context.abort(grpc.StatusCode.INVALID_ARGUMENT, "the first message of a stream must be a Hello")
            return
        link = await self._admit(first.hello, context)
        if link is None:
            return
        session = _Session(first.hello.session, GrpcStream(context))
        await context.write(pb.Batch(hello=self._hello(link.member.name, session.number)))
        await self._run_session(link, session, first.hello)

    async def introduce(self, hello: pb.Hello, context: Any) -> pb.Introduction:
        """Return the port and a ticket for a direct connection."""
        link = await self._admit(hello, context)
        if link is None or self._listener is None:
            return pb.Introduction(hello=self._hello(hello.name, hello.session))
        ticket = secrets.token_bytes(TICKET_BYTES)
        link.introduced = (ticket, hello)
        return pb.Introduction(hello=self._hello(hello.name, hello.session), port=self._listener.port, ticket=ticket)

    async def _serve_direct(self, ticket: bytes, connection: DirectConnection) -> None:
        for link in self._links.values():
            if link.introduced is not None and secrets.compare_digest(link.introduced[0], ticket):
                hello, link.introduced = link.introduced[1], None
                if not self._is_superseded(link, hello):
                    await self._run_session(link, _Session(hello.session, connection), hello)
                return

    async def _admit(self, hello: pb.Hello, context: Any) -> _Link | None:
        """Return the link to the sender of `hello`, or None if the sender has a newer stream.

        If the sender is refused, the call is aborted.
        """
        link = self._links.get(hello.name)
        if hello.ByteSize() > HELLO_BYTES_MAX:
            await context.abort(
                grpc.StatusCode.INVALID_ARGUMENT, f"a Hello must have at most {HELLO_BYTES_MAX} bytes"
            )
        reason = refusal(self._greet(), hello)
        if link is None:
            reason = reason or f"{hello.name} is not a peer of {self._name}: {', '.join(self._greet().members)}"
        elif reason is None and self._has_wrong_certificate(context, link.member):
            reason = f"the caller named {hello.name} has no certificate for the host of {link.member.address}"
        else:
            reason = reason or await self._refusal_of_copy(link, hello)
        if reason is not None:
            self._record_refusal(hello.name, reason, incoming=True)
            await context.abort(grpc.StatusCode.FAILED_PRECONDITION, reason)
        return None if link is None or self._is_superseded(link, hello) else link

    async def _refusal_of_copy(self, link: _Link, hello: pb.Hello) -> str | None:
        """Return the reason to refuse a caller that may be a second process of its member, or None.

        This does not delay a restarted member, because the stream of the old process ended when that process exited.
        """
        connected = link.other_process(hello)
        if connected is not None:
            return clone_detection.runs_twice(link.member, connected, hello.process)
        if hello.process.id == link.process_id:
            return None
        found = await clone_detection.identify(link.member, self._security, self.slowness.extend(IDENTIFY_TIMEOUT_S))
        if found is None:
            return clone_detection.not_at_address(link.member, hello.process)
        link.process_id = found.process.id
        if found.process.id == hello.process.id:
            return None
        return clone_detection.runs_twice(link.member, found.process, hello.process)

    def identify(self) -> pb.Hello:
        own = self._greet()
        return pb.Hello(
            cluster_id=own.cluster_id,
            origin=own.origin,
            name=own.name,
            members=own.members,
            process=own.process,
            roster=own.roster,
        )

    def _is_superseded(self, link: _Link, hello: pb.Hello) -> bool:
        """Whether the peer already has a newer stream.

        Only an open stream counts, so a peer whose clock was set back is accepted again once that stream has ended.
        """
        return (link.session is not None and hello.session < link.number) or self._closed

    def _has_wrong_certificate(self, context: Any, member: Member) -> bool:
        """Whether the caller lacks a certificate for the host of `member`. TLS checks outgoing connections."""
        host = address_host(member.address)
        return self._security is not None and not self._security.is_for(context, host)

    async def _dial(self, link: _Link) -> None:
        pause = RECONNECT_MIN_S
        while not self._closed:
            began = time.monotonic()
            try:
                await self._dial_once(link)
            except grpc.aio.AioRpcError as error:
                await self._record_failure(link.member, error.code(), error.details() or "")
            except TiflowError as error:
                self._record_refusal(link.member.name, str(error))
            except (TimeoutError, ConnectionError, asyncio.InvalidStateError) as error:
                log.debug("raft_peer_unreachable", peer=link.member.name, error=repr(error))
            except Exception:  # after any error, keep trying to reach the peer
                log.exception("raft_connection_failed", throttle=("dial", link.member.name), peer=link.member.name)
            if time.monotonic() - began > 1.0:
                pause = RECONNECT_MIN_S
            await asyncio.sleep(pause * random.uniform(0.75, 1.25))
            pause = min(pause * 2, RECONNECT_MAX_S)

    async def _dial_once(self, link: _Link) -> None:
        channel = open_channel(link.member.address, self._security, self.slowness.extend(CONNECT_TIMEOUT_S))
        number = max(link.number + 1, time.time_ns())
        async with channel:
            stub = raft_pb2_grpc.RaftStub(channel)  # type: ignore[no-untyped-call]
            hello = self._hello(link.member.name, number)
            introduction = await stub.Introduce(hello, timeout=self.slowness.extend(HELLO_TIMEOUT_S))
            connection = await self._connect_directly(link, introduction) if introduction.port else None
            if connection is None:
                await self._run_grpc_session(link, stub, number)
                return
        try:
            if self._accepts(link, introduction.hello):
                await self._run_session(link, _Session(number, connection), introduction.hello)
        finally:
            connection.close()

    async def _connect_directly(self, link: _Link, introduction: pb.Introduction) -> DirectConnection | None:
        """Open a direct connection, or return None if the peer's port cannot be reached."""
        address = link.member.address
        try:
            connection = await connect(address, introduction.port, introduction.ticket, self._security)
        except OSError as error:
            if link.direct:  # log it once, not at each attempt
                log.warning(
                    "raft_direct_connection_failed",
                    peer=link.member.name,
                    port=introduction.port,
                    error=repr(error),
                    hint="using gRPC, which takes more CPU time; set raft.port and allow it in the firewall",
                )
            link.direct = False
            return None
        link.direct = True
        return connection

    def _accepts(self, link: _Link, hello: pb.Hello) -> bool:
        """Whether `hello` comes from the expected peer and the peer is not refused."""
        reason = refusal(self._greet(), hello)
        if hello.name != link.member.name:
            reason = f"{link.member.address} is {hello.name}, not {link.member.name}"
        if reason is not None:
            self._record_refusal(link.member.name, reason)
        return reason is None

    async def _run_grpc_session(self, link: _Link, stub: raft_pb2_grpc.RaftStub, number: int) -> None:
        call = stub.Stream()
        try:
            session = _Session(number, GrpcStream(call))
            try:
                await call.write(pb.Batch(hello=self._hello(link.member.name, number)))
                async with asyncio.timeout(self.slowness.extend(HELLO_TIMEOUT_S)):
                    first = await call.read()
            except asyncio.InvalidStateError:  # raised by grpc.aio for a write to a call that has ended
                first = None
            if not isinstance(first, pb.Batch):
                await self._record_failure(link.member, await call.code(), await call.details() or "")
            elif self._accepts(link, first.hello):
                await self._run_session(link, session, first.hello)
        finally:
            call.cancel()

    async def _run_session(self, link: _Link, session: _Session, hello: pb.Hello) -> None:
        if link.other_process(hello) is not None:
            return  # another process has connected during this handshake
        # our own Hello may have changed during the handshake
        session.send(pb.Batch(hello=self._hello(link.member.name, session.number)))
        if link.session is not None:
            link.session.end()
            self._disconnect(link)
        link.session, link.number = session, session.number
        self.refused.pop(link.member.name, None)
        self._last_errors.pop(link.member.name, None)
        log.info("raft_peer_connected", peer=link.member.name)
        tasks = Scope("Raft session")
        receiving = session.stream.run(partial(self._handle_batch, link, session))
        running = tasks.spawn(receiving, expected=(OSError, EOFError), on_error=session.end)
        try:
            self._handle_hello(link, hello)
            await asyncio.wait([running, session.ended], return_when=asyncio.FIRST_COMPLETED)
        finally:
            session.end()
            if link.session is session:
                log.info("raft_peer_disconnected", peer=link.member.name)
                self._disconnect(link)
            await tasks.close()

    def _handle_batch(self, link: _Link, session: _Session, batch: pb.Batch) -> None:
        if session.ended.done():
            return
        session.received_at = time.monotonic()
        if batch.HasField("hello"):
            self._handle_hello(link, batch.hello)
        messages = batch.messages
        if not messages or not link.joined:
            return
        try:
            for message in messages:
                self.receive(link.peer, message)
        except BadMessage as error:
            name = link.member.name
            log.error("raft_message_rejected", throttle=("rejected", name), peer=name, error=str(error))
            session.end()
        except Exception as error:  # noqa: BLE001  the core may be inconsistent, so the node must stop
            self._failed(error)
        else:
            self._received()

    async def _monitor_sessions(self) -> None:
        """Send empty batches on idle streams, for example between followers, and end streams whose peer is silent."""
        while True:
            await next_round(PING_S)
            now = time.monotonic()
            for link in self._links.values():
                session = link.session
                if session is None:
                    continue
                if now - session.received_at > self.slowness.extend(PEER_TIMEOUT_S):
                    log.warning(
                        "raft_peer_timed_out", peer=link.member.name, silent_s=round(now - session.received_at, 1)
                    )
                    session.end()
                elif not session.wrote:
                    session.send(pb.Batch())
                session.wrote = False

    def _hello(self, to: str, number: int) -> pb.Hello:
        return self._greet().hello(number, to)

    def _handle_hello(self, link: _Link, hello: pb.Hello) -> None:
        link.greeting = hello
        self._greeted()
        self._join(link)

    def _join(self, link: _Link) -> None:
        ours = self._greet().cluster_id
        if link.greeting is not None and not link.joined and ours and link.greeting.cluster_id == ours:
            link.joined = True
            self._onNodeConnected(link.peer)
            self._received()

    def _disconnect(self, link: _Link) -> None:
        link.session = link.greeting = None
        self.drop_held(link.peer)
        if link.joined:
            link.joined = False
            self._onNodeDisconnected(link.peer)
            self._received()

    async def _record_failure(self, member: Member, code: grpc.StatusCode, details: str) -> None:
        """Record a refusal by the peer, or a wrong certificate, which gRPC reports as UNAVAILABLE or
        UNAUTHENTICATED."""
        if code in _REFUSED or (code is grpc.StatusCode.UNAUTHENTICATED and "host" not in details):
            self._record_refusal(member.name, details)
        elif self._security is not None and self._last_errors.get(member.name) != details:
            self._last_errors[member.name] = details
            reason = await asyncio.to_thread(self._security.explain, member.address, details)
            if reason:
                self._record_refusal(member.name, reason)

    def _record_refusal(self, peer: str, reason: str, *, incoming: bool = False) -> None:
        known = peer in self._links
        # a caller can choose its name and influence the reason, so it must not be able to vary the throttle key
        key_peer = peer if known else ""
        key_reason = "" if incoming else reason
        key = ("refused", key_peer, key_reason)
        log.error("raft_peer_refused", throttle=key, peer=peer, reason=reason)
        if known:
            self.refused[peer] = reason


class RaftServicer(raft_pb2_grpc.RaftServicer):
    """The gRPC service of a master. It is created before the transport, which the node attaches when it starts."""

    def __init__(self) -> None:
        self._transport: PeerTransport | None = None

    def attach(self, transport: PeerTransport | None) -> None:
        self._transport = transport

    async def Stream(self, _: Any, context: Any) -> None:
        if self._transport is None:
            await context.abort(grpc.StatusCode.UNAVAILABLE, "this master is starting or stopping")
            return
        await self._transport.serve(context)

    async def Introduce(self, request: pb.Hello, context: Any) -> pb.Introduction | None:
        if self._transport is None:
            await context.abort(grpc.StatusCode.UNAVAILABLE, "this master is starting or stopping")
            return None
        return await self._transport.introduce(request, context)

    async def Identify(self, _: pb.IdentifyRequest, context: Any) -> pb.Hello | None:
        if self._transport is None:
            await context.abort(grpc.StatusCode.UNAVAILABLE, "this master is starting or stopping")
            return None
        return self._transport.identify()
