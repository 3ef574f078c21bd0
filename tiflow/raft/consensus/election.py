"""Elections with pre-vote, so that a member that returns from a partition does not depose a healthy leader."""

from random import Random
from typing import Final

import structlog
from pysyncobj import SyncObj
from pysyncobj.transport import Transport

from tiflow.raft.consensus.library import CANDIDATE, DISK_STALL_S, FOLLOWER, LEADER, Peer, RaftTiming, now_s
from tiflow.raft.storage.snapshot import SnapshotStore
from tiflow.raft.storage.wal import WriteAheadLog
from tiflow.raft.wire.codec import Message

log = structlog.get_logger()

_BACKOFF_DOUBLINGS: Final = 3
#: Lower limits of timeouts, as multiples of the delay of slow members (slowness.py). A write may have to wait for the
#: previous write, and an election needs two writes in sequence: the candidate's and then the voter's.
_STALL_DELAYS: Final = 3
_ELECTION_DELAYS: Final = 4
_FALLBACK_DELAYS: Final = 6
PEER_WAIT_S: Final = 1.0  # longer than the pause between a peer's attempts to connect


class Election(SyncObj):  # type: ignore[misc]
    """Overrides the library's election deadline.

    The deadline expires only after a successful pre-vote, or when the leader asks for an election.
    """

    _wal: WriteAheadLog
    _snapshots: SnapshotStore
    _raft_transport: Transport
    _rng: Random
    _timing: RaftTiming
    peers: dict[str, Peer]
    may_vote: bool

    def _init_elections(self) -> None:
        self._campaign_now = False
        self._deadline = 0.0
        self._pre_vote_id = 0
        self._pre_votes: set[str] = set()
        self.connected_at: dict[str, float] = {}  #: when each peer last connected
        self._failures = 0  # number of pre-votes and elections since the last contact with a leader
        self._campaigns = 0  # number of elections among them
        self._leader_contact_at = -1e9
        #: like `_leader_contact_at`, but not reset when the connection ends
        self.leader_heard_at: float | None = None
        # term of this member's last election, and the members that voted for it
        self._voters: tuple[int, set[str]] = (0, set())
        self._delay_s = 0.0  # delay of the fastest majority; 0: that majority is not slow

    def _await_peers(self) -> None:
        """Delay elections briefly until all peers are connected. A peer may know that this member has lost data."""
        self._awaited = set(self.peers)
        self._awaited_until = now_s() + PEER_WAIT_S

    def _awaits_peers(self, now: float) -> bool:
        return bool(self._awaited) and now < self._awaited_until

    def _adapt_timeouts(self) -> None:
        if not (self._delay_s or self._raft_transport.slowness):
            return
        connected = (name for name, peer in self.peers.items() if self.isNodeConnected(peer))
        delay_s = self._raft_transport.slowness.of_majority_s(connected, len(self.peers) + 1)
        if delay_s and not self._delay_s and self.peers:
            log.info("raft_timeouts_extended", delay_s=round(delay_s, 1), reason="processes or disks are slow")
        has_shrunk, self._delay_s = delay_s < self._delay_s, delay_s
        if has_shrunk:
            self._deadline = min(self._deadline, now_s() + self.election_max_s)
        self.conf.leaderFallbackTimeout = max(self._timing.leader_fallback_s, _FALLBACK_DELAYS * delay_s)

    @property
    def _election_min_s(self) -> float:
        return max(self._timing.election_min_s, _ELECTION_DELAYS * self._delay_s)

    @property
    def election_max_s(self) -> float:
        return self._timing.election_max_s * self._election_min_s / self._timing.election_min_s

    @property
    def _SyncObj__raftElectionDeadline(self) -> float:
        return 0.0 if self._campaign_now else float("inf")

    @_SyncObj__raftElectionDeadline.setter
    def _SyncObj__raftElectionDeadline(self, value: float) -> None:
        # the library sets 0 after a timeout_now message, in which the leader asks for an election
        self._campaign_now = value == 0
        if value:
            self._deadline = value
            # this member has received a message from a leader or voted, so replies to older pre-votes are stale
            self._pre_votes = set()

    def _SyncObj__generateRaftTimeout(self) -> float:
        low, high = self._timing.election_min_s, self._timing.election_max_s
        return self._rng.uniform(low, high) * (self._election_min_s / low)

    def _onTick(self, timeToWait: float = 0.0) -> None:
        now = now_s()
        self._adapt_timeouts()
        if self.state == LEADER and self.peers and (self._disk_stalled or self._wal.space.state == "full"):
            waiting_s = round(self._wal.waiting_s(), 1)
            log.error("raft_disk_stalled", waiting_s=waiting_s, disk=self._wal.space.state, action="resigning")
            self.resign()
            # followers with extended timeouts wait for this member until it asks for votes
            self._deadline = min(self._deadline, now + self._timing.election_max_s)
        if self.state != LEADER and not self._campaign_now and now >= self._deadline:
            self._request_pre_votes(now)
        campaigning = self._campaign_now and self.state != LEADER
        super()._onTick(0.0)
        if campaigning:
            self._campaign_now = False
            if self.state == CANDIDATE:
                self._deadline = now_s() + self._retry_delay_s(self._vote_wait_s())  # soon after a split vote

    @property
    def _disk_stalled(self) -> bool:
        return self._wal.waiting_s() > max(DISK_STALL_S, _STALL_DELAYS * self._delay_s)

    def _request_pre_votes(self, now: float) -> None:
        if self._awaits_peers(now):
            self._deadline = now + self._rng.uniform(0.5, 1.5) * self._timing.heartbeat_s
            return
        self._deadline = now + self._retry_delay_s()
        if not self.may_vote or not self.hasQuorum or self._disk_stalled:
            return
        if self._delay_s and self.peers and self._wal.space.state == "full":  # it would always be first, and resign
            return
        if not self.peers:
            self._campaign_now = True
            return
        if not (self._pre_votes and self._delay_s):  # the replies of slow members may arrive after several retries
            self._pre_vote_id += 1
            self._pre_votes = {self.selfNode.id}
        message = {
            "type": "pre_vote",
            "term": self.raftCurrentTerm,
            "id": self._pre_vote_id,
            "last_log_index": self._wal.last_index,
            "last_log_term": self._wal[-1][2],
        }
        for peer in self.peers.values():
            self._raft_transport.send(peer, message)

    def _vote_wait_s(self) -> float:
        """Return how long to wait for the votes of slow members, which the next election would make stale.

        The wait grows only as elections fail, because the measured delay may be a stall that has ended."""
        self._campaigns += 1
        return min(self._timing.heartbeat_s * 2.0 ** min(self._campaigns, 16), _ELECTION_DELAYS * self._delay_s)

    def _retry_delay_s(self, at_least_s: float = 0.0) -> float:
        backoff_s: float = self._timing.heartbeat_s * 2 ** min(self._failures, _BACKOFF_DOUBLINGS)
        self._failures += 1
        return self._rng.uniform(0.5, 1.5) * max(backoff_s, at_least_s)

    def _handle_pre_vote_request(self, peer: Peer, message: Message) -> None:
        now = now_s()
        ours = (self._wal[-1][2], self._wal.last_index)
        up_to_date = (message["last_log_term"], message["last_log_index"]) >= ours
        is_time = self.may_vote and message["term"] >= self.raftCurrentTerm and self._leader_timed_out(now, peer)
        reply = {
            "type": "pre_vote_reply",
            "term": self.raftCurrentTerm,
            "id": message["id"],
            "granted": is_time and up_to_date and not self._awaits_peers(now),
        }
        self._raft_transport.send(peer, reply)
        if is_time and not up_to_date and self._campaigns_for(peer):
            self._request_pre_votes(now)

    def _campaigns_for(self, lagging: Peer) -> bool:
        """Whether to campaign in place of a follower that has timed out first, but lags and so cannot win.

        Only the first of the other followers does so, because several would split the vote."""
        leader = self._SyncObj__raftLeader
        if self._failures or leader is None or self.state != FOLLOWER:
            return False
        return all(self.selfNode.id < name for name in self.peers.keys() - {lagging.id, leader.id})

    def _leader_timed_out(self, now: float, asking: Peer) -> bool:
        # only a leader that may be slow deserves a longer wait, and one that asks for votes has stepped down
        has_leader = self._SyncObj__raftLeader not in (None, asking)
        limit = now - (self._election_min_s if has_leader else self._timing.election_min_s)
        if self.state == LEADER:
            alive = sum((self.last_contact(peer) or 0.0) > limit for peer in self.peers.values())
            return not self.has_majority(1 + alive)
        return self._leader_contact_at <= limit

    def _handle_pre_vote_reply(self, peer: Peer, message: Message) -> None:
        if message["term"] > self.raftCurrentTerm and (message["id"] == 0 or self.state != LEADER):
            # otherwise two members of different terms could reject each other forever
            self._SyncObj__setCurrentTerm(message["term"], None)
            self._SyncObj__setState(FOLLOWER)
            self._SyncObj__raftLeader = None
        if message["granted"] and message["id"] == self._pre_vote_id and self.state != LEADER and self._pre_votes:
            self._pre_votes.add(str(peer.id))
            if self.has_majority(len(self._pre_votes)):
                self._pre_votes = set()
                self._campaign_now = True

    def _handle_vote(self, peer: Peer, message: Message) -> None:
        term = message["term"]
        if term != self.raftCurrentTerm:
            return  # a stale reply must not reset the voters of the current term
        if self._voters[0] != term:
            self._voters = (term, set())
        voters = self._voters[1]
        if peer.id not in voters:  # the library counts messages, so it would count a duplicate as a second vote
            voters.add(str(peer.id))
            super()._SyncObj__onMessageReceived(peer, message)

    def _SyncObj__onNodeConnected(self, node: Peer) -> None:
        super()._SyncObj__onNodeConnected(node)
        self._awaited.discard(node.id)
        self.connected_at[node.id] = now_s()
        if self.state == LEADER:
            # the peer may have lost its disk, and with it acknowledged entries, so it has to acknowledge them again
            self._SyncObj__raftMatchIndex[node] = 0

    def _SyncObj__onNodeDisconnected(self, node: Peer) -> None:
        super()._SyncObj__onNodeDisconnected(node)
        self._snapshots.cancel(node.id)
        if node == self._SyncObj__raftLeader:
            # the leader has probably exited. An early election is harmless because of the pre-vote
            self._leader_contact_at = -1e9
            delay_s = self._rng.uniform(0.5, 2.5) * self._timing.heartbeat_s
            self._deadline = min(self._deadline, now_s() + delay_s)
        elif self._SyncObj__raftLeader is None and node.id == self._SyncObj__votedForNodeId:
            # the vote for this candidate has set a timeout that may be extended
            self._deadline = min(self._deadline, now_s() + self._timing.election_max_s)
