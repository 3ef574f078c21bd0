"""Settings of a member."""

from msgspec import Struct

from tiflow.errors import InvalidArgument
from tiflow.raft.api import Member


class RaftConfig(Struct, frozen=True, kw_only=True):
    """Settings of a member.

    `members` lists all masters, including this one. With a single member, nothing is replicated.
    """

    name: str
    members: tuple[Member, ...]
    data_dir: str
    listen_address: str = ""  #: address of the gRPC server, for error messages; "": the address in `members`
    direct_address: str = ""  #: host:port for connections without gRPC; port 0: any free port; "": gRPC only
    heartbeat_ms: int = 100
    election_timeout_ms: tuple[int, int] = (500, 1000)
    leader_fallback_ms: int = 1000
    snapshot_entries: int = 50_000
    snapshot_bytes: int = 16 << 20
    format: int = 1  #: highest command format that this release can read; announced to peers
    disk_reserve_bytes: int = 0  #: with less free space the master rejects proposals and gives up leadership
    fsync: bool = True  #: whether writes are synced to disk; false only in tests

    def check(self) -> None:
        """Validate the settings. Raises InvalidArgument with the setting and the remedy."""
        names = [member.name for member in self.members]
        shortest, longest = self.election_timeout_ms
        if self.name not in names:
            raise InvalidArgument(f"master {self.name} is not in its own list of members: {', '.join(names)}")
        if len(set(names)) != len(names):
            raise InvalidArgument(f"members must have different names: {', '.join(sorted(names))}")
        if self.heartbeat_ms < 1 or shortest <= 3 * self.heartbeat_ms or longest <= shortest:
            raise InvalidArgument(
                f"election-timeout = {shortest}-{longest} ms: must be a range, and longer than three heartbeats of "
                f"{self.heartbeat_ms} ms"
            )
        if self.leader_fallback_ms <= self.heartbeat_ms:
            raise InvalidArgument(f"leader-fallback = {self.leader_fallback_ms} ms: must be longer than a heartbeat")
