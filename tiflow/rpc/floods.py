"""The defense of a gRPC port against floods from callers without valid credentials.

All connections of a process share gRPC's threads and its queue of new calls, and to send a call costs far less than
to refuse it. So a host that floods a port loses its connections, and for a while gets no new ones. A slow flood shows
as refused calls. A fast one keeps gRPC too busy to pass calls to Python, so only the kernel's byte counts show it.
The first call of an honest client may wait as long, but behind calls that are accepted, and it stops sending.
"""

import asyncio
import time
from collections import Counter
from contextlib import suppress
from typing import Any, Final

import grpc
import structlog

from tiflow.daemon import connections
from tiflow.rpc.server import host_of

REFUSALS_MAX, WINDOW_S = 500, 2.5  #: of all hosts together
HANDSHAKE_BYTES: Final = 8 << 10  #: of each connection, which are not counted
BYTES_MAX: Final = 32 << 10  #: between two checks, of the connections of a host that have no accepted call
CHECK_S: Final = 0.25
STRIKES: Final = 3  #: checks within WINDOW_S at which a host has sent more, while the port accepted no call
IDLE_CPU_S: Final = 0.002  #: other threads that used less since the last check had no flood to read
RECHECKED: Final = 200  #: accepted connections per check, because their descriptors may have been reused
BLOCK_S: Final = 10.0

_UNDECIDED, _ACCEPTED, _ENDED = "undecided", "accepted", "refused after it was accepted"

log = structlog.get_logger()


class Floods(grpc.GenericRpcHandler):  # type: ignore[misc]
    """Watches a server. Add it as the last handler, so that it also counts calls of unknown methods.

    A `peer` is the remote end of a connection, as `context.peer()` returns it.
    """

    def __init__(self) -> None:
        self._peers: dict[str, str] = {}  #: without those that have made no call, or only refused ones
        self._refusals: Counter[str] = Counter()  #: by host
        self._window_end_s = 0.0
        self._skipped: list[int] = []  #: descriptors of accepted connections
        self._unaccepted: dict[connections.Peer, int] = {}  #: at the last check, and their bytes
        self._strikes: list[tuple[str, float]] = []  #: hosts and times
        self._has_accepted = False  #: since the last check
        self._suspects: dict[str, float] = {}  #: hosts that lost their connections, and until when that counts
        self._blocked: dict[str, float] = {}  #: hosts, and until when

    def begin(self, peer: str) -> None:
        """Do not suspect a connection while its token is checked, which may take a whole election."""
        if peer not in self._peers:
            self._add(peer, _UNDECIDED)

    def accept(self, peer: str) -> None:
        self._has_accepted = True
        if self._peers.get(peer) is not _ACCEPTED:
            self._add(peer, _ACCEPTED)

    def refuse(self, peer: str) -> None:
        self._refusals[host_of(peer)] += 1
        if self._peers.pop(peer, None) in (_ACCEPTED, _ENDED):
            self._add(peer, _ENDED)

    def _add(self, peer: str, standing: str) -> None:
        self._peers[peer] = standing
        if len(self._peers) > 2 * connections.FILES_MAX:  # `check` moves open connections to the end
            self._peers = dict(list(self._peers.items())[connections.FILES_MAX :])

    def service(self, _: Any) -> Any:
        async def unknown(_: Any, context: Any) -> None:
            self._refusals[host_of(context.peer())] += 1
            await context.abort(grpc.StatusCode.UNIMPLEMENTED, "method not found")

        return grpc.stream_stream_rpc_method_handler(unknown)

    async def run(self, port: int) -> None:
        """Disconnect and block the hosts that flood the port, until canceled."""
        while True:
            cpu_s = time.process_time() - time.thread_time()
            await asyncio.sleep(CHECK_S)
            is_busy = time.process_time() - time.thread_time() - cpu_s > IDLE_CPU_S
            if is_busy or self._refusals or self._blocked:
                with suppress(OSError):  # no file can be opened at the moment
                    await self.check(port, time.monotonic())

    async def check(self, port: int, now_s: float) -> None:
        del self._skipped[:RECHECKED]
        listeners, peers = await asyncio.to_thread(connections.find, port, set(self._skipped))
        unaccepted, sent = {}, Counter[str]()
        is_stalled, self._has_accepted = not self._has_accepted, False
        for peer, size_bytes in peers.items():
            if standing := self._peers.pop(key := _as_in_grpc(peer), None):
                self._peers[key] = standing
            if standing is _ACCEPTED:
                self._skipped.append(peer.descriptor)
                continue
            unaccepted[peer] = size_bytes
            if standing is None and is_stalled:
                sent[peer.host] += max(0, size_bytes - max(self._unaccepted.get(peer, 0), HANDSHAKE_BYTES))
        self._unaccepted = unaccepted
        flooding = self._keep_sending(sent, now_s) | self._most_refused(now_s)
        self._block(listeners, flooding, now_s)
        # after blocking, so that the host cannot reconnect in between
        if closed := [peer for peer in unaccepted if peer.host in flooding or peer.host in self._blocked]:
            await asyncio.to_thread(connections.disconnect_all, closed)

    def _keep_sending(self, sent: Counter[str], now_s: float) -> set[str]:
        self._strikes += ((host, now_s) for host, size_bytes in sent.items() if size_bytes > BYTES_MAX)
        recent = [(host, at_s) for host, at_s in self._strikes if at_s > now_s - WINDOW_S]
        hosts = {host for host, count in Counter(host for host, _ in recent).items() if count >= STRIKES}
        self._strikes = [strike for strike in recent if strike[0] not in hosts]
        return hosts

    def _most_refused(self, now_s: float) -> set[str]:
        hosts, count = set(), self._refusals.total()
        for host, of_host in self._refusals.most_common():
            if count < REFUSALS_MAX:
                break
            hosts.add(host)
            count -= of_host
        if hosts or now_s >= self._window_end_s:
            self._refusals, self._window_end_s = Counter(), now_s + WINDOW_S
        return hosts

    def _block(self, listeners: list[int], flooding: set[str], now_s: float) -> None:
        """Block a host at its second flood: the first may be one large request with a wrong token. A host that has
        had an accepted call is only disconnected, because an executor there would lose its lease."""
        for host in [host for host, until_s in self._blocked.items() if until_s <= now_s]:
            connections.set_blocked(listeners, host, is_blocked=False)
            del self._blocked[host]
        self._suspects = {host: until_s for host, until_s in self._suspects.items() if until_s > now_s}
        for host in flooding - self._blocked.keys():
            if host in self._suspects and not self._has_members(host):
                connections.set_blocked(listeners, host, is_blocked=True)
                self._blocked[host] = now_s + BLOCK_S
                remedy = "give its clients valid credentials, or block it in a firewall"
                log.warning("host_blocked", throttle="flood", host=host, seconds=BLOCK_S, remedy=remedy)
            self._suspects[host] = now_s + 2 * BLOCK_S

    def _has_members(self, host: str) -> bool:
        return any(standing is _ACCEPTED and host_of(peer) == host for peer, standing in self._peers.items())


def _as_in_grpc(peer: connections.Peer) -> str:
    return f"ipv6:%5B{peer.host}%5D:{peer.port}" if ":" in peer.host else f"ipv4:{peer.host}:{peer.port}"
