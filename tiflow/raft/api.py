"""Interfaces between consensus and the rest of tiflow. Entries are opaque bytes; this package does not know jobs."""

import ssl
from collections.abc import Callable, Iterator
from typing import Any, Protocol

import grpc
from msgspec import Struct

from tiflow.raft.storage.disk_space import DiskSpace


class StateMachine(Protocol):
    """The replicated state machine. Except for `load`, all calls come from the thread of the event loop."""

    def apply(self, entry: bytes) -> Any:
        """Apply one committed entry and return the reply for its proposer.

        An exception stops the process, so this method must not raise for any entry that it can decode.
        """

    def snapshot(self) -> Iterator[bytes]:
        """Capture the current state cheaply and return its encoding in slices, each produced in about 2 ms."""

    def load(self, data: bytes) -> Callable[[], None]:
        """Decode what `snapshot` has produced, and return a quick function that replaces the state with the result.

        This may take long and run in another thread, so it must not use the contents of the present state.
        """


class ExternalState:
    """A part of the state that the state machine writes to disk itself, in the background, and omits from snapshots.

    Changes to this part are numbered. A snapshot may replace log entries only after the changes that those entries
    caused are on this member's disk. This base class serves state machines that have no external state.
    """

    def needed(self, snapshot: bytes | None) -> int:
        """Return the number of the last change that `snapshot` depends on. None means the current state."""
        return 0

    def require(self, number: int) -> bool:
        """Whether all changes up to `number` are on disk. Starts to fetch any that never reached this member."""
        return True


class Member(Struct, frozen=True):
    """A configured master. `name` is its identity, `address` the `host:port` of its gRPC server."""

    name: str
    address: str

    @property
    def entry(self) -> str:
        """The master as it is written in the setting `peers` and in the roster (storage/roster.py)."""
        return self.address if self.name == self.address else f"{self.name}={self.address}"


class Security(Protocol):
    """How members authenticate each other. Without TLS, the first three methods return None."""

    def channel_credentials(self) -> grpc.ChannelCredentials | None:
        """Return credentials for one connection attempt."""

    def context(self, *, server_side: bool) -> ssl.SSLContext | None:
        """Return a TLS context for one direct connection, in which both sides need a certificate. Raises OSError."""

    def master_host(self) -> str | None:
        """Return the name that the certificate of a member must have."""

    def channel_options(self, address: str) -> list[tuple[str, str]]:
        """Return additional options for a channel to a member."""

    def is_for(self, context: Any, host: str) -> bool:
        """Whether the client certificate of a gRPC call names `host`; `context` is the servicer context."""

    def explain(self, address: str, details: str) -> str:
        """Return the certificate problem that prevented a connection to `address`, or "" if there is none. `details`
        is gRPC's error message. Blocks for up to 2 s."""


class PeerStatus(Struct, frozen=True, kw_only=True):
    """The leader's view of a follower."""

    name: str
    match_index: int
    lag: int  #: number of entries in the leader's log that the follower has not acknowledged
    connected: bool
    last_contact_ms: int | None  #: time since the follower's last reply; None: no reply in this term
    #: Whether the follower no longer answers, for example because its disk hangs. Its process may still answer other
    #: requests, but it does not count as healthy and gets no blobs.
    silent: bool


class NodeStatus(Struct, frozen=True, kw_only=True):
    """The status that a master reports."""

    name: str
    address: str
    cluster_id: str
    role: str  #: leader, follower, candidate or forming
    term: int
    leader: str | None  #: name of the leader; None: unknown
    #: time since the last message from a leader; 0 on the leader; None: no message yet
    leader_contact_ms: int | None = None
    commit_index: int
    applied_index: int
    last_index: int
    first_index: int
    durable_index: int
    log_bytes: int
    snapshot_index: int
    snapshot_age_s: float | None
    learner: bool = False  #: whether the master lost its disk and cannot vote until it has caught up
    disk: DiskSpace = DiskSpace()
    peers: tuple[PeerStatus, ...] = ()  #: status of the followers; empty unless this master is the leader
