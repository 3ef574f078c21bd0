"""The Raft core: pysyncobj's election and replication loop with our log, snapshots, transport and safety rules.

The core never blocks and does not depend on asyncio: the caller drives it with `_onTick` and with messages, and the
core requests a tick with `wake`. It overrides name-mangled private methods, so the library is pinned to the audited
file (docs/contributing/pysyncobj.md). A comment at each override names the bug that it prevents; tests
reproduce all of these bugs with the unmodified library.
"""

from collections import deque
from collections.abc import Callable, Iterable
from random import Random
from time import thread_time
from typing import Any, Final

import structlog
from msgspec import Struct
from pysyncobj import SyncObjConf
from pysyncobj.transport import Transport

from tiflow.raft.api import ExternalState, StateMachine
from tiflow.raft.consensus.library import FOLLOWER, LEADER, Fatal, Peer, RaftLimits, RaftTiming, now_s
from tiflow.raft.consensus.replication import Replication
from tiflow.raft.storage.disk_space import is_no_space, is_shortage
from tiflow.raft.storage.snapshot import Snapshot, SnapshotStore
from tiflow.raft.storage.wal import ENTRY_BYTES_MAX, WriteAheadLog
from tiflow.raft.wire.codec import NO_OP, REGULAR, Message

log = structlog.get_logger()

SNAPSHOT_RETRY_S: Final = 10.0  # delay after a snapshot that did not fit on the disk
APPLY_MAX: Final = 1000  # entries applied in one tick, so that a long replay does not delay heartbeats
APPLY_S_MAX: Final = 0.003  # time limit for applying entries in one tick, for the same reason
# A snapshot rewrites the whole state, so the log may grow with the state, up to this share of the newest snapshot's
# size. The share is small because the log is also in memory.
LOG_SHARE: Final = 0.25
# A snapshot is also due when replaying the log would take this long, plus a second for each SNAPSHOT_BYTES_PER_S of
# the newest snapshot. With small rows, that is half the time to load a snapshot, and five times the time to write it.
REPLAY_S_MAX: Final = 1.0
SNAPSHOT_BYTES_PER_S: Final = 50 << 20
UNKNOWN_VOTE: Final = "?"  # an earlier vote may be lost, so the member does not vote again in this term

#: callback of a proposal, called once with its reply or with the failure
Answer = Callable[[Any, "ProposalFailure | None"], None]


class ProposalFailure(Struct, frozen=True):
    """The reason why a proposal has no reply. Unless `outcome_unknown`, the proposal was not logged."""

    outcome_unknown: bool


class _LoadedSnapshot(Snapshot, frozen=True):
    replace_state: Callable[[], None]  #: the result of `StateMachine.load`


class _NoPoller:
    """Replaces pysyncobj's poller. The event loop drives the core, so there is nothing to poll."""

    def poll(self, timeout: float) -> None: ...


class Core(Replication):
    """The Raft state of a member. `transport` is a tiflow.raft.consensus.persist_first.HeldTransport."""

    def __init__(
        self,
        name: str,
        others: Iterable[Peer],
        *,
        wal: WriteAheadLog,
        snapshots: SnapshotStore,
        machine: StateMachine,
        transport: Transport,
        rng: Random,
        timing: RaftTiming,
        limits: RaftLimits,
        wake: Callable[[], None],
        external: ExternalState | None = None,
    ) -> None:
        self._external = external or ExternalState()
        self._wal = wal
        self._snapshots = snapshots
        self._machine = machine
        self._raft_transport = transport
        self._rng = rng
        self._timing = timing
        self._limits = limits
        self._wake = wake
        self.peers = {str(other.id): other for other in others}

        self._commit_known = 1
        self._proposals: deque[tuple[bytes, Answer]] = deque()
        self._waiting: dict[int, tuple[int, Answer]] = {}
        self._leading_term = 0  # newest term in which this member was the leader and applied the term's first entry

        self._init_elections()
        self.may_vote = True  #: whether the member may vote: it has not lost its disk, or has caught up
        # A term, and the first commit index received from the leader of that term.
        self._catch_up_target: tuple[int, int] | None = None

        self._init_replication()
        self._keep_from = 0
        self._previous_snapshot = 0  # index of the snapshot that is being replaced
        self._needed = 0  # last change to the external state that the snapshot being written depends on
        # A received snapshot that cannot be installed yet, with its sender and term.
        self._received: tuple[Peer, int, _LoadedSnapshot] | None = None
        self._snapshot_forced = False
        self._snapshot_not_before = 0.0
        self.snapshot_error: BaseException | None = None  #: why the last snapshot was not written
        self._bytes_since_snapshot, self._replay_s = 0, 0.0

        conf = SyncObjConf(
            autoTick=False,
            raftMinTimeout=timing.election_min_s,
            raftMaxTimeout=timing.election_max_s,
            appendEntriesPeriod=timing.heartbeat_s,
            leaderFallbackTimeout=timing.leader_fallback_s,
            connectionTimeout=max(10.0, timing.election_max_s),
            commandsWaitLeader=False,
            appendEntriesUseBatch=True,
            appendEntriesBatchSizeBytes=ENTRY_BYTES_MAX + len(REGULAR) + 1,
            dynamicMembershipChange=False,
            useFork=False,
        )
        super().__init__(Peer(name), list(self.peers.values()), conf, nodeClass=Peer, transport=transport)
        self._restore()
        self._await_peers()
        if not self.peers:
            self._deadline = 0.0  # a single member need not wait for a leader

    # ---- interface for the node

    @property
    def state(self) -> int:
        """FOLLOWER, CANDIDATE or LEADER."""
        return int(self._SyncObj__raftState)

    @property
    def leading(self) -> bool:
        """Whether this member is the leader and has applied all entries of earlier terms."""
        return self.state == LEADER and self._leading_term == self.raftCurrentTerm

    @property
    def leader_name(self) -> str | None:
        leader = self._SyncObj__raftLeader
        return None if leader is None else str(leader.id)

    @property
    def outstanding(self) -> int:
        """Number of proposals without a reply."""
        return len(self._proposals) + len(self._waiting)

    @property
    def next_tick_at(self) -> float:
        """Time on pysyncobj's clock at which the leader sends its next append, or another member campaigns."""
        return float(self._SyncObj__newAppendEntriesTime) if self.state == LEADER else self._deadline

    @property
    def has_applied_all(self) -> bool:
        """Whether this member is the leader and has applied its whole log, so that replies change nothing."""
        return self.state == LEADER and self.raftLastApplied == self._wal.last_index

    @property
    def following(self) -> bool:
        """Whether this member only receives entries from a leader, so that nothing waits for its next tick."""
        return self.state == FOLLOWER and self._SyncObj__raftLeader is not None and not self._campaign_now

    @property
    def busy(self) -> bool:
        """Whether the core needs another tick immediately."""
        return self._SyncObj__raftCommitIndex > self.raftLastApplied or self._campaign_now

    def join(self, *, may_vote: bool, term_floor: int) -> None:
        """Start to take part in elections.

        The member may have forgotten its votes in terms up to `term_floor`, so it does not vote in those terms.
        """
        self.may_vote = may_vote
        if term_floor > self.raftCurrentTerm:
            self._SyncObj__setCurrentTerm(term_floor, UNKNOWN_VOTE)

    def lacks(self, index: int, term: int) -> bool:
        """Whether this committed entry is neither in the log nor in the snapshot."""
        return index >= self._wal.first_index and self._wal.term_of(index) != term

    def become_learner(self) -> None:
        """Stop leading, campaigning and voting until this member has caught up."""
        self.resign()
        self.may_vote = self._campaign_now = False
        self._pre_votes = set()
        self._catch_up_target = None

    def propose(self, entry: bytes, answer: Answer) -> None:
        """Queue an entry. The next tick appends the entry if this member is the leader, and otherwise fails it."""
        self._proposals.append((REGULAR + entry, answer))

    def send_round(self) -> int:
        """Send appends and return the number of this round.

        Replies from a majority prove that this member was still the leader when the round began.
        """
        self.round += 1
        self._send_to_majority()
        return self.round

    def has_majority(self, count: int) -> bool:
        """Whether `count` members, including this one, are a majority."""
        return count * 2 > len(self.peers) + 1

    def force_snapshot(self) -> bool:
        """Take a snapshot at the next tick. Return False if the newest one already covers all applied entries."""
        if self.raftLastApplied <= self._snapshots.index:
            return False
        self._snapshot_forced = True
        return True

    def match_index(self, peer: Peer) -> int:
        return int(self._SyncObj__raftMatchIndex.get(peer, 0))

    def last_contact(self, peer: Peer) -> float | None:
        """Return the time of the last reply from `peer` on pysyncobj's clock, or None."""
        return self._SyncObj__lastResponseTime.get(peer)  # type: ignore[no-any-return]

    def hand_over(self, peer: Peer) -> bool:
        """Ask `peer` to start an election now. Return False if it does not have the complete log yet."""
        if peer.id in self._postponed:
            self._send_now(peer, now_s())
        if self.match_index(peer) != self._wal.last_index:
            return False
        self._raft_transport.send(peer, {"type": "timeout_now", "term": self.raftCurrentTerm})
        return True

    def resign(self) -> None:
        """Step down and become a follower."""
        self._SyncObj__setState(FOLLOWER)
        self._SyncObj__raftLeader = None
        self._deadline = now_s() + self._SyncObj__generateRaftTimeout()

    # ---- replacements for objects of the library; the setters ignore the objects that its constructor creates

    @property
    def _SyncObj__raftLog(self) -> WriteAheadLog:
        return self._wal

    @_SyncObj__raftLog.setter
    def _SyncObj__raftLog(self, value: object) -> None: ...

    @property
    def _SyncObj__serializer(self) -> SnapshotStore:
        return self._snapshots

    @_SyncObj__serializer.setter
    def _SyncObj__serializer(self, value: object) -> None: ...

    @property
    def _poller(self) -> _NoPoller:
        return _NoPoller()

    @_poller.setter
    def _poller(self, value: object) -> None: ...

    # ---- persist first: an entry is not committed or applied on this member before it is on its own disk.
    # The library's leader counts itself for its whole log, so its commit index may be ahead of the disk.

    @property
    def _SyncObj__raftCommitIndex(self) -> int:
        return min(self._commit_known, self._wal.durable_index)

    @_SyncObj__raftCommitIndex.setter
    def _SyncObj__raftCommitIndex(self, value: int) -> None:
        self._commit_known = value

    # ---- messages

    def _SyncObj__onMessageReceived(self, node: Peer, message: Message) -> None:
        kind = message["type"]
        if kind == "append_entries":
            self._handle_append(node, message)
        elif kind == "next_node_idx":
            self._handle_append_reply(node, message)
        elif kind == "pre_vote":
            self._handle_pre_vote_request(node, message)
        elif kind == "pre_vote_reply":
            self._handle_pre_vote_reply(node, message)
        elif kind == "response_vote":
            self._handle_vote(node, message)
        elif kind in ("request_vote", "timeout_now") and not self.may_vote:
            log.info("raft_vote_refused", sender=node.id, reason="this member lost data and has not caught up")
        elif kind == "timeout_now" and self._wal.space.short:
            log.info("raft_leadership_refused", sender=node.id, disk=self._wal.space.state)
        else:
            super()._SyncObj__onMessageReceived(node, message)

    # ---- proposals

    def _checkCommandsToApply(self) -> None:
        """Append all proposals since the last tick at once (group commit)."""
        if self.state == LEADER and self._proposals:
            term = self.raftCurrentTerm
            index = self._wal.last_index
            while self._proposals:
                command, answer = self._proposals.popleft()
                index += 1
                self._wal.add(command, index, term)
                self._waiting[index] = (term, answer)
            self._send_to_majority()
        while self._proposals:
            self._proposals.popleft()[1](None, ProposalFailure(outcome_unknown=False))

    def _SyncObj__setState(self, state: int) -> None:
        was = self.state
        super()._SyncObj__setState(state)
        if was == LEADER and state != LEADER:
            self.leader_heard_at = now_s()
            # the library would answer pending proposals only when another entry overwrites them, or never
            self.fail_proposals()
        if state == LEADER:
            self._failures = self._campaigns = 0
            self._campaign_now = False
            self.rounds_answered.clear()
            self._sent_at.clear()

    def fail_proposals(self) -> None:
        """Fail all pending proposals, because this member no longer leads or is stopping."""
        waiting, self._waiting = self._waiting, {}
        for _, answer in waiting.values():
            answer(None, ProposalFailure(outcome_unknown=True))
        while self._proposals:
            self._proposals.popleft()[1](None, ProposalFailure(outcome_unknown=False))

    def _SyncObj__applyLogEntries(self) -> bool:
        """Apply committed entries, at most APPLY_MAX of them. An exception of the state machine is fatal.

        The library would apply the failed entry again in each tick, forever, on every member.
        """
        applied = self.raftLastApplied
        until = min(self._SyncObj__raftCommitIndex, applied + APPLY_MAX)
        if until <= applied:
            return False
        place = applied + 1 - self._wal.first_index
        if place < 0:
            raise Fatal(f"entry {applied + 1} is missing: the log begins at entry {self._wal.first_index}")
        began_s, began_cpu_s = now_s(), thread_time()
        for command, index, term in self._wal[place : place + until - applied]:
            reply = self._SyncObj__doApplyCommand(command)
            self._SyncObj__raftLastApplied = index
            self._bytes_since_snapshot += len(command)
            waiting = self._waiting.pop(index, None)
            if waiting is not None:
                assert waiting[0] == term
                waiting[1](reply, None)
            elif term == self.raftCurrentTerm and self.state == LEADER:
                self._leading_term = term  # the leader's no-op: all entries of earlier terms are applied
            if now_s() - began_s > APPLY_S_MAX:
                break
        # A master that is kept waiting for the CPU must not spend the rest on snapshots.
        self._replay_s += min(now_s() - began_s, thread_time() - began_cpu_s)
        return False

    def _SyncObj__doApplyCommand(self, command: bytes) -> Any:
        if command[:1] == REGULAR:
            try:
                return self._machine.apply(command[1:])
            except Exception as error:
                raise Fatal(f"the state machine raised {error!r} for an entry of {len(command) - 1} bytes") from error
        if command[:1] != NO_OP:
            raise Fatal(f"the log contains an entry of kind {command[:1]!r}, which would change members or versions")
        return None

    # ---- snapshots

    def _restore(self) -> None:
        """Restore the state and the log from the disk."""
        snapshot = self._snapshots.load()
        if snapshot is None:
            if self._wal.first_index > 1:
                raise Fatal(f"the log begins at entry {self._wal.first_index}, but the snapshot is missing")
            return
        if snapshot.index < self._wal.first_index:
            raise Fatal(f"the log begins at entry {self._wal.first_index}, but the snapshot ends at {snapshot.index}")
        self._adopt(self._load(snapshot))

    def _load(self, snapshot: Snapshot) -> _LoadedSnapshot:
        """Decode a snapshot. A running member does this in a thread, because it takes seconds for a large state."""
        try:
            replace_state = self._machine.load(snapshot.body)
        except Exception as error:
            raise Fatal(f"the state machine cannot restore snapshot {snapshot.index}: {error!r}") from error
        return _LoadedSnapshot(snapshot.index, snapshot.term, snapshot.body, replace_state)

    def _adopt(self, snapshot: _LoadedSnapshot) -> None:
        snapshot.replace_state()
        self._wal.adopt_snapshot(snapshot.index, snapshot.term)
        self._SyncObj__raftLastApplied = snapshot.index
        self._commit_known = max(self._commit_known, snapshot.index)
        self._bytes_since_snapshot, self._replay_s = 0, 0.0

    def _SyncObj__loadDumpFile(self, clearJournal: bool) -> None:
        raise AssertionError("pysyncobj must not load snapshots")

    def _SyncObj__tryLogCompaction(self) -> None:
        if self._received is not None:
            received, self._received = self._received, None
            if received[1] == self.raftCurrentTerm:
                self._install(*received)
        if self._snapshots.saving:
            self._continue_snapshot()
            return
        covered = self.raftLastApplied - max(self._snapshots.index, 1)
        due = covered >= self._limits.snapshot_entries or self._bytes_since_snapshot >= self._limits.snapshot_bytes
        due = due and not self._may_log_grow()
        if self._replay_s > REPLAY_S_MAX and not self.busy:
            due = due or self._replay_s > REPLAY_S_MAX + self._snapshots.size / SNAPSHOT_BYTES_PER_S
        if not (due or self._snapshot_forced) or covered <= 0:
            return
        if now_s() < self._snapshot_not_before and not self._snapshot_forced:
            return
        self._snapshot_forced = False
        self.snapshot_error = None
        self._bytes_since_snapshot, self._replay_s = 0, 0.0
        index = self.raftLastApplied
        term = self._wal.term_of(index)
        assert term is not None
        self._keep_from = self._first_kept_index(index)
        self._previous_snapshot = self._snapshots.index
        self._wal.rotate(self._keep_from)
        try:
            self._snapshots.begin(index, term, self._machine.snapshot())
        except OSError as error:
            self._on_snapshot_failed(error)
            return
        self._needed = self._external.needed(None)
        self._continue_snapshot()

    def _may_log_grow(self) -> bool:
        """Whether the log is small compared with the state, and still leaves room on the disk for a snapshot."""
        space, size = self._wal.space, self._snapshots.size
        log_bytes_max = LOG_SHARE * size
        # Until then, the log takes up to `log_bytes_max`, and the state may grow by as much.
        has_room = space.free_bytes - space.reserve_bytes > size + 2 * log_bytes_max
        return has_room and self._bytes_since_snapshot < log_bytes_max

    def _continue_snapshot(self) -> None:
        if self._external.require(self._needed):
            self._snapshots.step(self._on_snapshot_saved, self._on_snapshot_failed, self._wake)

    def _first_kept_index(self, index: int) -> int:
        size = 0
        oldest = max(self._wal.first_index, index - self._limits.kept_entries)
        for candidate in range(index, oldest, -1):
            size += len(self._wal[candidate - self._wal.first_index][0])
            if size > self._limits.kept_bytes:
                return candidate
        return oldest

    def _on_snapshot_saved(self, index: int) -> None:
        keep_from = self._keep_from
        if self._previous_snapshot in self._snapshots.indexes_in_transfer:
            # Without the entries after that snapshot, its receiver would need the next snapshot too, and so on.
            keep_from = min(keep_from, self._previous_snapshot)
        self._wal.compact(keep_from)
        log.info("raft_snapshot_saved", index=index, log_entries=len(self._wal))

    def _on_snapshot_failed(self, error: BaseException) -> None:
        if is_shortage(error):
            log.error("raft_snapshot_postponed", error=str(error), retry_in_s=SNAPSHOT_RETRY_S)
            self._snapshots.abort()
            self._snapshot_not_before = now_s() + SNAPSHOT_RETRY_S
            self.snapshot_error = error
            # retry the snapshot, unless the disk is full: then each attempt would add a segment to the log
            if not is_no_space(error):
                self._bytes_since_snapshot = max(self._limits.snapshot_bytes, self._snapshots.size)
            return
        raise Fatal(f"cannot write the snapshot: {error!r}") from error

    def _handle_snapshot_chunk(self, node: Peer, chunk: tuple[int, int, bytes, bool]) -> None:
        index, offset, data, last = chunk
        term = self.raftCurrentTerm

        def loaded(result: _LoadedSnapshot | BaseException) -> None:
            self._install(node, term, result)
            self._wake()

        if index <= self.raftLastApplied:
            self._SyncObj__sendNextNodeIdx(node, reset=True)
            return
        if self._received is not None and self._received[1] == term and not data:  # a heartbeat
            self._SyncObj__sendNextNodeIdx(node, snapshot_offset=offset)
            return
        self._received = None  # the file of that snapshot is about to be replaced
        if self._wal.space.short or self._disk_stalled:
            return  # the leader starts over when there is room again
        try:
            received = self._snapshots.receive(offset, data, last=last, load=self._load, loaded=loaded)
        except OSError as error:
            if not is_shortage(error):
                raise
            self._snapshots.discard_incoming()
            return
        # reply to each chunk: replies move the sender's window, and a leader without replies steps down
        self._SyncObj__sendNextNodeIdx(node, reset=received is None, snapshot_offset=received or 0)

    def _install(self, node: Peer, term: int, result: _LoadedSnapshot | BaseException) -> None:
        if isinstance(result, Fatal):
            raise result
        if isinstance(result, OSError) and not is_shortage(result):
            raise Fatal(f"cannot store the snapshot from {node.id}: {result!r}") from result
        if isinstance(result, BaseException):
            log.error("raft_snapshot_rejected", sender=node.id, error=str(result))
        elif self.raftLastApplied < result.index and self._wal.term_of(result.index) == result.term:
            # The snapshot proves that the log is committed up to here (Raft paper, section 7). Apply those entries,
            # because they may be the only source of their external state besides the sender.
            self._commit_known = max(self._commit_known, result.index)
            self._snapshots.discard_verified()
        elif result.index > self.raftLastApplied:
            # never install an older snapshot: it would remove entries that this member has acknowledged
            if not self._external.require(self._external.needed(result.body)) or self._snapshots.saving:
                # keep the snapshot: the wait can be long, and after a refusal the leader would resend all of it
                self._received = node, term, result
                return
            self._snapshots.install(result)
            self._adopt(result)
            self._wal.rotate(result.index)
            self._wal.compact(result.index)
            self._deadline = now_s() + self._SyncObj__generateRaftTimeout()
            log.info("raft_snapshot_installed", index=result.index, sender=node.id)
        if self.raftCurrentTerm == term and self._SyncObj__raftLeader == node:
            self._SyncObj__sendNextNodeIdx(node, reset=True)

    def _catch_up(self, term: int, leader_commit: int) -> None:
        """Restore the vote of a member that lost its disk, once it has all committed entries that it acknowledged.

        Two conditions ensure this. First, the member has committed an entry of the leader's own term, and with it all
        entries committed in earlier terms. Second, it has committed all entries up to the commit index in the
        leader's first message of this term.
        """
        if self._catch_up_target is None or self._catch_up_target[0] != term:
            self._catch_up_target = (term, leader_commit)
        commit = self._SyncObj__raftCommitIndex
        if commit >= self._catch_up_target[1] and self._wal.term_of(commit) == term:
            self.may_vote = True
            log.info("raft_member_caught_up", commit_index=commit)
