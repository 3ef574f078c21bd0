"""The handshake between masters, and the reasons to refuse a peer."""

from typing import Final

from msgspec import Struct

from tiflow.raft.storage.roster import Roster, entry_of, generation, has_replaced, replaced_message
from tiflow.raft.wire import raft_pb2 as pb

#: Newest supported protocol version. Increase it for messages that peers must understand, but not for fields that
#: they may ignore. Keep supporting the version of the previous release.
PROTOCOL: Final = 3
PROTOCOL_OLDEST: Final = 3


class Greeting(Struct, frozen=True):
    """The properties of a member that it announces in a Hello, the first message of each stream."""

    cluster_id: str
    name: str
    members: tuple[str, ...]
    fresh: bool
    term: int
    origin: str = ""
    format: int = 1
    process: pb.Process | None = None
    acknowledged: dict[str, tuple[int, int]] = {}  #: see `Replication.acknowledged`
    roster: Roster = {}  #: the saved roster or, without a `cluster_id`, the roster that the member proposes

    def hello(self, session: int, to: str = "") -> pb.Hello:
        """Return the Hello of a stream. Of two streams between the same members, the higher `session` is kept."""
        index, term = self.acknowledged.get(to, (0, 0))
        return pb.Hello(
            protocol=PROTOCOL,
            protocol_oldest=PROTOCOL_OLDEST,
            cluster_id=self.cluster_id,
            name=self.name,
            members=self.members,
            fresh=self.fresh,
            term=self.term,
            session=session,
            origin=self.origin,
            format=self.format,
            process=self.process,
            acknowledged_index=index,
            acknowledged_term=term,
            roster=self.roster,
        )


def refusal(own: Greeting, peer: pb.Hello) -> str | None:
    """Return the reason to refuse the peer that sent the Hello `peer`, or None."""
    oldest = peer.protocol_oldest
    if peer.protocol < PROTOCOL_OLDEST or oldest > PROTOCOL:
        behind = peer.name if peer.protocol < PROTOCOL_OLDEST else own.name
        return (
            f"{peer.name} supports protocol {_version_range(oldest, peer.protocol)}, {own.name} supports "
            f"{_version_range(PROTOCOL_OLDEST, PROTOCOL)}; upgrade {behind}"
        )
    if peer.format < own.format - 1:  # it could not read the first entry that this member writes as a leader
        return f"{peer.name} supports only format {peer.format}, and {own.name} has {own.format}; upgrade {peer.name}"
    if peer.cluster_id and own.cluster_id and peer.cluster_id != own.cluster_id:
        return f"{peer.name} belongs to cluster {peer.cluster_id}, {own.name} to cluster {own.cluster_id}"
    if peer.cluster_id and own.cluster_id and peer.origin != own.origin:
        return (
            f"{peer.name} and {own.name} were not restored from the same backup ({peer.origin or 'none'}, "
            f"{own.origin or 'none'}); restore all members again from the same files"
        )
    if peer.name == own.name:
        return f"two members have the name {own.name}"
    if peer.cluster_id and own.cluster_id:
        return _refusal_of_member(own, peer)
    return other_peers(own, peer) if tuple(peer.members) != own.members else None


def _refusal_of_member(own: Greeting, peer: pb.Hello) -> str | None:
    """Return why the members disagree about each other, or None. They may disagree about a third master, which
    happens while that master is being replaced."""
    own_entry, peer_entry = entry_of(own.name, own.members), entry_of(peer.name, peer.members)
    if has_replaced(own.roster, peer_entry, peer.roster) or has_replaced(peer.roster, own_entry, own.roster):
        if generation(own.roster) > generation(peer.roster):
            return replaced_message(peer_entry, own.roster)
        return replaced_message(own_entry, peer.roster)
    if peer_entry not in own.members or own_entry not in peer.members:
        return other_peers(own, peer)
    return None


def other_peers(own: Greeting, peer: pb.Hello) -> str:
    """Return the message for two masters whose settings disagree."""
    return (
        f"{peer.name} has the peers {', '.join(peer.members)}; {own.name} has {', '.join(own.members)}; configure "
        "the same peers on all masters, and restart them one by one"
    )


def _version_range(oldest: int, newest: int) -> str:
    return str(newest) if oldest == newest else f"{oldest} to {newest}"
