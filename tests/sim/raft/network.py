"""The simulated network. Sessions between members can break, and each direction (a wire) can stall, lose, duplicate
or reorder messages.

A session corresponds to a stream: messages of an older session never arrive in a newer one.
"""

import heapq
import itertools
from collections import deque
from random import Random
from typing import Any

from tests.sim.raft.loop import Clock
from tests.sim.raft.oracle import Oracle
from tests.sim.raft.weather import Weather
from tiflow.raft.consensus.library import Peer
from tiflow.raft.consensus.replication import BACKLOG_BYTES_MAX
from tiflow.raft.network.transport import PeerTransport
from tiflow.raft.wire import raft_pb2 as pb

Wire = tuple[str, str]

WINDOW_MESSAGES = 20  # in transit to one peer; with more, its leader waits
LATE_S = 5.0
END = None  # the last item of a session


class Session:
    """A stream between two members. Replaces transport._Session at both ends."""

    def __init__(self, number: int) -> None:
        self.number = number

    def end(self) -> None: ...  # called by the transport for replaced sessions


class SimTransport(PeerTransport):
    """The real transport, except that it sends messages to the simulated network."""

    network: "Network"  # set in a subclass by Member

    def start(self) -> None: ...  # the simulation opens the sessions

    def emit(self, node: Peer, message: pb.Message) -> None:
        session = self._links[str(node.id)].session
        if session is not None:
            self.network.send((self._name, str(node.id)), session, message)  # type: ignore[arg-type]

    def backlog_bytes(self, node: Peer) -> int:
        waiting = self.network.wires.get((self._name, str(node.id)), ())
        return BACKLOG_BYTES_MAX if len(waiting) >= WINDOW_MESSAGES else 0

    def resend_hello(self) -> None:
        for name, link in self._links.items():
            if link.session is not None:
                self.network.send((self._name, name), link.session, self._hello(name, link.session.number))  # type: ignore[arg-type]
                self._join(link)

    # --- for the network

    def open(self, peer: str, session: Session) -> None:
        """Start a session with `peer` by sending a Hello."""
        link = self._links[peer]
        if link.session is not None:
            self._disconnect(link)
        link.session, link.number = session, session.number  # type: ignore[assignment]
        self.network.send((self._name, peer), session, self._hello(peer, session.number))

    def close_session(self, peer: str) -> None:
        self._disconnect(self._links[peer])

    def session_of(self, peer: str) -> Any:
        """Return the session with `peer`, or None if it has not been accepted as a member of the same cluster."""
        link = self._links[peer]
        return link.session if link.joined else None

    def take(self, peer: str, item: "pb.Hello | bytes") -> None:
        """Handle a received item, like the reader of a real stream."""
        link = self._links[peer]
        if isinstance(item, pb.Hello):
            self._handle_hello(link, item)
        elif link.joined:
            try:
                self.receive(link.peer, pb.Message.FromString(item))
            except Exception as error:  # noqa: BLE001 - like the real transport
                self._failed(error)
                return
            self._received()


class Network:
    """All sessions and messages in transit. `weather` has the probabilities of faults of single messages."""

    def __init__(self, rng: Random, clock: Clock, oracle: Oracle, weather: Weather) -> None:
        self.rng = rng
        self.clock = clock
        self.oracle = oracle
        self.drop, self.double, self.shuffle, self.late = weather.drop, weather.double, weather.shuffle, weather.late
        self._late: list[tuple[float, int, Wire, Session, bytes]] = []  # a heap, ordered by arrival time
        self.wires: dict[Wire, deque[pb.Hello | bytes | None]] = {}
        self.cuts: set[frozenset[str]] = set()
        self.stalls: dict[Wire, float] = {}  # end of the stall of each wire
        self._sessions: dict[frozenset[str], Session] = {}
        self._count = 0
        self._order = itertools.count()

    def end_faults(self) -> None:
        self.drop = self.double = self.shuffle = self.late = 0.0
        self._late.clear()
        self.cuts.clear()
        self.stalls.clear()

    def connected(self, pair: frozenset[str]) -> bool:
        return pair in self._sessions

    def connect(self, a: str, b: str) -> Session:
        """Create a session between two members."""
        self._count += 1
        session = self._sessions[frozenset((a, b))] = Session(self._count)
        self.wires[a, b], self.wires[b, a] = deque(), deque()
        return session

    def send(self, wire: Wire, session: Session, message: pb.Message | pb.Hello) -> None:
        if self._sessions.get(frozenset(wire)) is not session:
            return  # the peer has ended the session
        queue = self.wires[wire]
        if isinstance(message, pb.Hello):
            queue.append(message)
            return
        self.oracle.sent(*wire, message)
        if self.drop and self.rng.random() < self.drop:
            return
        data = message.SerializeToString()
        if self.late and self.rng.random() < self.late:
            due = self.clock.now + self.rng.uniform(0.0, LATE_S)
            heapq.heappush(self._late, (due, next(self._order), wire, session, data))
            return
        queue.append(data)
        if self.double and self.rng.random() < self.double:
            queue.append(data)

    def deliverable(self) -> list[Wire]:
        """Return the wires on which an item can arrive now."""
        now = self.clock.now
        while self._late and self._late[0][0] <= now:
            _, _, wire, session, data = heapq.heappop(self._late)
            if self._sessions.get(frozenset(wire)) is session:
                self.wires[wire].append(data)
        return [wire for wire, queue in self.wires.items() if queue and self.stalls.get(wire, 0.0) <= now]

    def receive(self, wire: Wire) -> "pb.Hello | bytes | None":
        queue = self.wires[wire]
        place = 0
        if self.shuffle and len(queue) > 1 and self.rng.random() < self.shuffle:
            place = self.rng.randrange(len(queue))
            if not isinstance(queue[place], bytes) or isinstance(queue[0], pb.Hello):
                place = 0  # keep a Hello first and the end of the session last
        item = queue[place]
        del queue[place]
        if not queue and frozenset(wire) not in self._sessions:
            del self.wires[wire]
        return item

    def break_session(self, a: str, b: str, *, keep: bool, notify: tuple[str, ...]) -> None:
        """End a session. The members in `notify` see its end, with `keep` after the messages that are in transit."""
        if self._sessions.pop(frozenset((a, b)), None) is None:
            return
        for src, dst in ((a, b), (b, a)):
            queue = self.wires.pop((src, dst))
            if dst in notify:
                self.wires[src, dst] = deque([*(queue if keep else ()), END])

    def forget(self, name: str) -> None:
        """Drop all items in transit to a member that has ended."""
        for wire in [wire for wire in self.wires if wire[1] == name]:
            del self.wires[wire]
