"""Log replication: how followers handle appends, and what the leader sends.

A commit needs only a majority. So the leader sends each entry immediately to the fastest followers that complete a
majority, and the other followers receive batches in place of their heartbeats. If the majority has not answered
within HEDGE_S, the others receive their batch at once. A follower that is overtaken is no longer among the fastest.

Sources: the "thrifty" variant in Moraru et al., "There is more consensus in egalitarian parliaments" (2013), and the
hedged requests in Dean and Barroso, "The tail at scale" (2013).
"""

from math import inf
from typing import Final

from tiflow.raft.consensus.election import Election
from tiflow.raft.consensus.library import LEADER, Fatal, Peer, RaftLimits, now_s
from tiflow.raft.storage.disk_space import is_shortage
from tiflow.raft.storage.wal import Entry
from tiflow.raft.wire.codec import BadMessage, Message

BATCH_S: Final = 0.08  # after this time, a follower that is not needed for a majority receives a new entry at once
HEDGE_S: Final = 0.01  # the longest delay that a stalled follower adds to a commit or a read
APPEND_ENTRIES_MAX: Final = 2048
BACKLOG_BYTES_MAX: Final = 4 << 20  # maximum size of the queue for one peer; more is sent when the peer replies
SNAPSHOT_WINDOW_BYTES: Final = 2 << 20  # maximum amount of snapshot data that is sent but not acknowledged


class Replication(Election):
    """Replaces the messages that the library sends, and corrects received messages before the library sees them."""

    _limits: RaftLimits
    _commit_known: int

    def _init_replication(self) -> None:
        self._verified: int | None = None  # index up to which the current message has verified the log
        self._last_round = 0
        # sorted by match index; in a tie, the peer that replied first comes first
        self._fastest: list[Peer] = list(self.peers.values())
        self._sent_at: dict[str, float] = {}  # time of the last append, by name of the peer
        self._postponed: set[str] = set()  # peers that wait for their next batch
        self._hedge_at = inf  # when they receive it, unless a majority answers first
        self.round = 0  #: number of the newest read round; part of each append
        self.rounds_answered: dict[str, int] = {}  #: newest read round that each peer has answered
        #: Index and term of the last committed entry that each peer has acknowledged. No leader ever removes such an
        #: entry, so a peer that lacks it has lost data. The values are kept when this member steps down.
        self.acknowledged: dict[str, tuple[int, int]] = {}

    def _handle_append(self, node: Peer, message: Message) -> None:
        if message["term"] < self.raftCurrentTerm:
            # the library ignores the message, and the deposed leader would not learn of the new term
            notice = {"type": "pre_vote_reply", "term": self.raftCurrentTerm, "id": 0, "granted": False}
            self._raft_transport.send(node, notice)
            return
        self._leader_contact_at = self.leader_heard_at = now_s()
        self._failures = self._campaigns = 0
        self._last_round = message["round"]
        leader_commit = message["commit_index"]
        if "chunk" in message:
            # the library would commit up to the leader's commit index before the log has been compared
            super()._SyncObj__onMessageReceived(node, message | {"commit_index": self._commit_known})
            self._handle_snapshot_chunk(node, message["chunk"])
        else:
            if self._disk_stalled:
                message = message | {"entries": []}  # the entries would pile up in memory; the leader resends them
            self._verified = None
            super()._SyncObj__onMessageReceived(node, self._sanitize_append(message))
            self._verified = None
        if not self.may_vote:
            self._catch_up(message["term"], leader_commit)

    def _sanitize_append(self, message: Message) -> Message:
        """Return an equivalent append that is safe for the library.

        The library deletes all entries after `prevLogIdx`, including matching ones that it has acknowledged, and
        commits up to the end of its log. So remove the entries that the log already has, and limit the commit index
        to the entries that this append verifies.
        """
        wal = self._wal
        entries: list[Entry] = message["entries"]
        previous: int = message["prevLogIdx"]
        first, last = wal.first_index, wal.last_index
        if previous < first:
            covered = first - previous  # entries in our snapshot, and therefore committed
            if len(entries) < covered or entries[covered - 1][2] != wal[0][2]:
                return message
            return self._sanitize_append(
                message | {"prevLogIdx": first, "prevLogTerm": wal[0][2], "entries": entries[covered:]}
            )
        if wal.term_of(previous) != message["prevLogTerm"]:
            return message  # the library rejects the append, and its reply says at which index to continue
        verified = previous + len(entries)
        matching = 0
        while matching < len(entries) and wal.term_of(entries[matching][1]) == entries[matching][2]:
            matching += 1
        self._verified = verified
        commit = max(self._commit_known, min(message["commit_index"], verified))
        if matching == len(entries):
            return message | {
                "prevLogIdx": last,
                "prevLogTerm": wal[-1][2],
                "entries": [],
                "commit_index": commit,
            }
        cut = previous + matching + 1
        if cut <= self._commit_known:
            raise Fatal(
                f"leader {self.leader_name} would overwrite entry {cut}, but entry {self._commit_known} is committed"
            )
        return message | {
            "prevLogIdx": cut - 1,
            "prevLogTerm": wal.term_of(cut - 1),
            "entries": entries[matching:],
            "commit_index": commit,
        }

    def _SyncObj__sendNextNodeIdx(
        self,
        node: Peer,
        reset: bool = False,
        nextNodeIdx: int | None = None,
        success: bool = False,
        snapshot_offset: int = 0,
    ) -> None:
        if success and self._verified is not None:
            next_index = self._verified + 1  # not the end of the log, which has not been compared
        elif reset:
            # both logs contain the committed entries; the library's hints can contradict each other forever
            next_index = max(self._SyncObj__raftCommitIndex, self._wal.first_index) + 1
        else:
            next_index = nextNodeIdx or self._wal.last_index + 1
        if self._disk_stalled:
            return  # the reply would have to wait for the disk, like the previous ones
        self._raft_transport.send(
            node,
            {
                "type": "next_node_idx",
                "next_node_idx": next_index,
                "reset": reset,
                "success": success,
                "round": self._last_round,
                "snapshot_offset": snapshot_offset,
            },
        )

    def _onTick(self, timeToWait: float = 0.0) -> None:
        if self.state == LEADER:
            if self._commit_known < self._wal.last_index:
                self._advance_commit()
            self._remember_acknowledgements()
        super()._onTick(timeToWait)

    def _remember_acknowledgements(self) -> None:
        for name, peer in self.peers.items():
            index = min(self._SyncObj__raftMatchIndex[peer], self._commit_known)
            if index > self.acknowledged.get(name, (0, 0))[0] and (term := self._wal.term_of(index)):
                self.acknowledged[name] = (index, term)

    def _advance_commit(self) -> None:
        """Commit all entries that are stored on a majority. The library reaches the same index, one entry at a time.

        Only an entry of the current term is committed by counting replicas (Raft paper, section 5.4.2 and figure 8).
        """
        matched = sorted((self._SyncObj__raftMatchIndex[peer] for peer in self.peers.values()), reverse=True)
        if not matched:
            return  # single member: the library commits
        majority_index = matched[(len(matched) + 1) // 2 - 1]  # this member has the entry, too
        if majority_index > self._commit_known and self._wal.term_of(majority_index) == self.raftCurrentTerm:
            self._SyncObj__raftCommitIndex = majority_index
            self._wal.setRaftCommitIndex(self._SyncObj__raftCommitIndex)

    def _handle_append_reply(self, node: Peer, message: Message) -> None:
        if message["term"] != self.raftCurrentTerm or self.state != LEADER:
            return  # a reply to the leader of another term says nothing about this log
        next_index: dict[Peer, int] = self._SyncObj__raftNextIndex
        sent_up_to = next_index[node]
        requested, last = message["next_node_idx"], self._wal.last_index
        if (message["success"] or message["reset"]) and not 1 < requested <= last + 1:
            raise BadMessage(f"the peer requests entry {requested}, but the log ends at entry {last}")
        super()._SyncObj__onMessageReceived(node, message)
        if message["success"]:
            # the library would continue after the acknowledged entries, and resend those that are in transit
            next_index[node] = max(next_index[node], sent_up_to)
            if node is not self._fastest[0]:
                self._fastest.sort(key=self._SyncObj__raftMatchIndex.__getitem__, reverse=True)
        answered = self.rounds_answered
        answered[node.id] = max(answered.get(node.id, 0), message["round"])
        if self._hedge_at != inf and self._has_all_answers():
            self._hedge_at = inf
            self._plan_next_append()
        if message["success"] or message["reset"]:
            self._snapshots.cancel(node.id)
        else:
            self._snapshots.acknowledge(node.id, message["snapshot_offset"])
        if next_index[node] <= self._wal.last_index and (node.id not in self._postponed or not message["success"]):
            self._send_entries(node, heartbeat=False)

    def _has_all_answers(self) -> bool:
        """Whether a majority has the whole log, and has answered the newest read round."""
        last, count = self._wal.last_index, 0
        for name, peer in self.peers.items():
            if self._SyncObj__raftMatchIndex[peer] == last and self.rounds_answered.get(name, 0) >= self.round:
                count += 1
        return count >= (len(self.peers) + 1) // 2

    # ---- sending

    def _SyncObj__sendAppendEntries(self) -> None:
        # the library's version would block during a snapshot transfer, or spin if there is no snapshot yet
        now = now_s()
        early = now - self._timing.heartbeat_s / 2  # so that the heartbeats of all peers share a tick
        for name, peer in self.peers.items():
            if name in self._postponed or self._sent_at.get(name, early) <= early:
                self._send_now(peer, now)
        self._plan_next_append()

    def _send_to_majority(self) -> None:
        """Send new entries and the number of the read round."""
        now, needed = now_s(), (len(self.peers) + 1) // 2
        for peer in self._fastest:
            if needed > 0 or now >= self._sent_at[peer.id] + BATCH_S:
                self._send_now(peer, now)
                needed -= self.isNodeConnected(peer)
            else:
                self._postponed.add(peer.id)
                self._hedge_at = min(self._hedge_at, now + HEDGE_S)
        self._plan_next_append()

    def _send_now(self, peer: Peer, now: float) -> None:
        self._send_entries(peer, heartbeat=True)
        self._sent_at[peer.id] = now
        self._postponed.discard(peer.id)

    def _plan_next_append(self) -> None:
        if not self._postponed:
            self._hedge_at = inf
        heartbeat_at = min(self._sent_at.values(), default=inf) + self._timing.heartbeat_s
        self._SyncObj__newAppendEntriesTime = min(heartbeat_at, self._hedge_at)

    def _send_entries(self, peer: Peer, *, heartbeat: bool) -> None:
        """Send missing entries to `peer` until its queue is full. With `heartbeat`, send at least one message."""
        if not self.isNodeConnected(peer):
            return
        next_index: dict[Peer, int] = self._SyncObj__raftNextIndex
        if next_index[peer] <= self._wal.first_index:
            self._send_snapshot(peer, heartbeat=heartbeat)
            return
        sent = not heartbeat
        while not sent or (
            next_index[peer] <= self._wal.last_index and self._raft_transport.backlog_bytes(peer) < BACKLOG_BYTES_MAX
        ):
            entries = self._entries_from(next_index[peer])
            previous = next_index[peer] - 1
            self._raft_transport.send(
                peer,
                {
                    "type": "append_entries",
                    "term": self.raftCurrentTerm,
                    "commit_index": self._SyncObj__raftCommitIndex,
                    "round": self.round,
                    "prevLogIdx": previous,
                    "prevLogTerm": self._wal.term_of(previous),
                    "entries": entries,
                },
            )
            next_index[peer] += len(entries)
            sent = True

    def _entries_from(self, index: int) -> list[Entry]:
        place = index - self._wal.first_index
        entries = self._wal[place : place + APPEND_ENTRIES_MAX]
        size = 0
        for count, entry in enumerate(entries):
            size += len(entry[0])
            if size > self._limits.append_bytes and count:
                return entries[:count]
        return entries

    def _send_snapshot(self, peer: Peer, *, heartbeat: bool) -> None:
        try:
            transfer = self._snapshots.transfer(peer.id)
        except OSError as error:
            if is_shortage(error):
                return  # the next heartbeat tries again
            raise
        if transfer is None:
            raise Fatal(f"the log begins at entry {self._wal.first_index}, but there is no snapshot")
        sent = not heartbeat
        while not transfer.finished and transfer.sent - transfer.acknowledged < SNAPSHOT_WINDOW_BYTES:
            self._send_chunk(peer, (transfer.index, *self._snapshots.next_chunk(transfer)))
            sent = True
        if not sent:
            self._send_chunk(peer, (transfer.index, transfer.sent, b"", False))

    def _send_chunk(self, peer: Peer, chunk: tuple[int, int, bytes, bool]) -> None:
        self._raft_transport.send(
            peer,
            {
                "type": "append_entries",
                "term": self.raftCurrentTerm,
                "commit_index": self._SyncObj__raftCommitIndex,
                "round": self.round,
                "chunk": chunk,
            },
        )
