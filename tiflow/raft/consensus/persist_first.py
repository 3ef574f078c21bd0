"""A transport that persists first: messages that depend on the write-ahead log are sent only after it is on disk."""

from collections import deque
from typing import Final

from pysyncobj.transport import Transport

from tiflow.raft.consensus.library import Peer
from tiflow.raft.consensus.slowness import Slowness
from tiflow.raft.storage.wal import WriteAheadLog
from tiflow.raft.wire import raft_pb2 as pb
from tiflow.raft.wire.codec import Message, decode, encode

# Message types that depend on the write-ahead log. A leader's appends are not among them, because the leader counts
# its own copy of an entry only once that copy is durable.
_PERSIST_FIRST: Final = frozenset({"request_vote", "response_vote", "next_node_idx"})


class HeldTransport(Transport):  # type: ignore[misc]
    """Delays votes, vote requests and acknowledgements until the log records behind them are on disk."""

    def __init__(self, wal: WriteAheadLog) -> None:
        super().__init__(None, None, [])
        self._wal = wal
        self.slowness = Slowness()
        self._held: deque[tuple[int, Peer, pb.Message]] = deque()

    def send(self, node: Peer, message: Message) -> bool:
        # encode the current term, so that a leader can recognize replies that belong to another term
        encoded = encode(message, message.get("term") or self._wal.term)
        if self.slowness:
            encoded.delay_ms = round(self.slowness.own_s() * 1000)
        if message["type"] in _PERSIST_FIRST and self._wal.durable_position < self._wal.position:
            self._held.append((self._wal.position, node, encoded))
        else:
            self.emit(node, encoded)
        return True

    def release(self) -> None:
        """Send the delayed messages whose log records are on disk now."""
        while self._held and self._held[0][0] <= self._wal.durable_position:
            _, node, encoded = self._held.popleft()
            self.emit(node, encoded)

    def drop_held(self, node: Peer) -> None:
        """Drop the delayed messages for `node`, because their stream has ended."""
        self._held = deque(item for item in self._held if item[1] != node)

    def receive(self, node: Peer, message: pb.Message) -> None:
        """Pass a received message to pysyncobj. Raises BadMessage."""
        self.slowness.report(node.id, message.delay_ms / 1000)
        self._onMessageReceived(node, decode(message))

    def emit(self, node: Peer, message: pb.Message) -> None:
        """Send a message. Messages to one node must arrive in order."""
        raise NotImplementedError

    def backlog_bytes(self, node: Peer) -> int:
        """Return the size of the messages that are queued for `node`."""
        raise NotImplementedError
