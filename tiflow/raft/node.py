"""The public interface of consensus: `RaftNode` offers proposals, linearizable reads, status and leadership transfer.

Entries are bytes, and are applied to the state machine once a majority has them on disk. The node opens its parts,
and ticks the Raft algorithm in consensus/core.py. `_tick` shows everything that happens in a tick, in its order.
"""

import asyncio
import contextlib
import math
import random
import time
from collections import deque
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import grpc
import structlog
from msgspec import Struct

from tiflow.daemon.histogram import Histogram
from tiflow.daemon.tasks import Scope
from tiflow.errors import (
    FailedPrecondition,
    InvalidArgument,
    NoSpace,
    NotLeader,
    OutcomeUnknown,
    ResourceExhausted,
    TiflowError,
    Unavailable,
)
from tiflow.raft import address_watch
from tiflow.raft.api import ExternalState, Member, NodeStatus, PeerStatus, Security, StateMachine
from tiflow.raft.config import RaftConfig
from tiflow.raft.consensus.core import Core, ProposalFailure
from tiflow.raft.consensus.library import CANDIDATE, LEADER, Fatal, Peer, RaftLimits, RaftTiming, now_s
from tiflow.raft.disk import Disk
from tiflow.raft.membership import Membership
from tiflow.raft.network.handlers import RaftHandlers
from tiflow.raft.network.transport import PeerTransport, RaftServicer
from tiflow.raft.storage.disk_space import DiskSpace
from tiflow.raft.storage.identity import DirectoryLock
from tiflow.raft.storage.wal import ENTRY_BYTES_MAX
from tiflow.raft.ticker import TICK_S, Ticker

__all__ = ["RaftConfig", "RaftNode", "ReadStart"]

log = structlog.get_logger()

PROPOSALS_MAX: Final = 10_000
PROPOSALS_BYTES_MAX: Final = 64 << 20
SILENT_TIMEOUTS_MAX: Final = 2  # a follower forgets its leader after this many election timeouts without a message
SILENT_S_MIN: Final = 5.0  # a leader waits as long for a follower, and at least this long, before it calls it silent
TRANSFER_TIMEOUT_S: Final = 3.0
SETTLED_S: Final = 60.0  # a peer that has connected more recently may still be starting, and slow to take over
SETTLED_LAG_MAX: Final = 100  # the entries that may be on their way to a healthy peer
HANDOVER_PAUSE_S: Final = 1.0  # how long new entries are refused, so that a follower with enough space can take over
HANDOVER_RETRY_S: Final = 5.0  # retry interval of a leader whose disk is nearly full


class ReadStart(Struct):
    """The read round, the term and the commit index at the start of a read."""

    number: int
    term: int
    read_index: int


class _Round(ReadStart):
    """A pending read round, and the barriers that wait for it."""

    waiters: list[asyncio.Future[int]]


class RaftNode:
    """A member of the cluster. Use it from a single event loop, whose thread owns all state.

    After a disk error, a damaged log or an exception of the state machine, the member stops and sets the exception in
    `fatal`. The process must then exit, and may be restarted.
    """

    def __init__(
        self,
        config: RaftConfig,
        machine: StateMachine,
        *,
        rng: random.Random | None = None,
        security: Security | None = None,
        external: ExternalState | None = None,
    ) -> None:
        config.check()
        self.config = config
        self._machine = machine
        self._rng = rng or random.Random()
        self._security = security
        self._external = external
        self._directory = Path(config.data_dir)
        self._ticker = Ticker(self._tick)
        self.membership = Membership(config, self._directory, self._rng, self._ticker, self._fail)
        self._members = self.membership.members
        self._servicer = RaftServicer()
        self._is_open = False
        self.fatal: asyncio.Future[None]
        self._on_role: list[Callable[[str, int], None]] = []
        self._published: tuple[str, int] = ("forming", 0)
        self._proposed_bytes = 0
        self._transferring = False
        self._transfer_began_s = 0.0
        self._handover = Scope("handover")
        self._barrier_waiting: list[asyncio.Future[int]] = []
        self._round: _Round | None = None
        self._snapshot_waiting: list[asyncio.Future[int]] = []
        self._led_term = 0  # newest term in which this member knew the leader
        self.leader_changes = 0
        #: recent leaders, for display: term, name, Unix time in ms
        self.leaders: deque[tuple[int, str, int]] = deque(maxlen=10)
        self.commit_seconds = Histogram()

    # ---- start and stop

    def add_to_server(self, server: grpc.aio.Server) -> None:
        """Serve the streams of the peers on `server`. Call this before `server.start()`. The server must accept
        messages of 14 MiB; otherwise it rejects snapshots and large entries."""
        server.add_generic_rpc_handlers((RaftHandlers(self._servicer),))

    async def reconnect(self) -> None:
        """Open new connections to the peers, so that their certificates are verified again."""
        await self._transport.reconnect()

    async def check_address(self) -> None:
        """Raise FailedPrecondition if another process answers as this member at its address. Works before `start`."""
        await address_watch.check_address(self.membership, self._security)

    async def watch_address(self) -> None:
        """Raise FailedPrecondition as soon as another process has taken this member's place, at any address."""
        await address_watch.watch_address(self.membership, self._security)

    async def start(self) -> None:
        """Recover the state from disk and start the member. Returns before a leader is elected.

        Raises OSError, and FailedPrecondition if the directory is in use, damaged, or belongs to another member.
        """
        self._loop = asyncio.get_running_loop()
        self.fatal = self._loop.create_future()
        self.fatal.add_done_callback(lambda future: future.cancelled() or future.exception())  # mark as read
        self._directory.mkdir(0o700, parents=True, exist_ok=True)
        self._lock = DirectoryLock(self._directory)
        try:
            self._open()
        except BaseException:
            self._lock.close()
            raise
        self._ticker.start()
        self._servicer.attach(self._transport)
        self.membership.form_cluster_if_alone()
        self._transport.start()
        self._ticker.request()

    def _open(self) -> None:
        config = self.config
        self.membership.load()
        self._disk = Disk(config, self._directory, self.membership.identity, self._ticker, self._fail)
        self._wal, self._snapshots = self._disk.wal, self._disk.snapshots
        shortest, longest = config.election_timeout_ms
        try:
            peers = {name: Peer(name) for name in sorted(self._members) if name != config.name}
            self._transport = PeerTransport(
                name=config.name,
                members=config.members,
                peers=peers,
                wal=self._wal,
                greet=self.membership.greeting,
                greeted=self.membership.after_hello,
                received=self._after_messages,
                failed=self._fail,
                security=self._security,
                direct_address=config.direct_address if peers else "",
            )
            self._core = Core(
                config.name,
                peers.values(),
                wal=self._wal,
                snapshots=self._snapshots,
                machine=self._machine,
                transport=self._transport,
                rng=self._rng,
                timing=RaftTiming(
                    heartbeat_s=config.heartbeat_ms / 1000,
                    election_min_s=shortest / 1000,
                    election_max_s=longest / 1000,
                    leader_fallback_s=config.leader_fallback_ms / 1000,
                ),
                limits=RaftLimits(snapshot_entries=config.snapshot_entries, snapshot_bytes=config.snapshot_bytes),
                wake=self._ticker.request,
                external=self._external,
            )
        except Fatal as error:
            self._disk.abandon()
            raise FailedPrecondition(f"{self._directory}: {error}") from error
        except BaseException:
            self._disk.abandon()
            raise
        self.membership.attach(self._core, self._transport, self._wal)
        self._disk.start_writer(self._on_durable)
        self._is_open = True

    async def stop(self) -> None:
        """Close all streams, flush the write-ahead log and stop. Pending proposals fail with OutcomeUnknown."""
        if not self._is_open:
            return
        self._servicer.attach(None)
        self._halt()
        await self._transport.close()
        if not self.fatal.done():
            self._wal.flush()
        await self._disk.close()
        self._lock.close()
        self._is_open = False
        log.info("raft_stopped", name=self.config.name)

    def _fail(self, error: BaseException) -> None:
        if self.fatal.done():
            return
        log.critical("raft_node_failed", name=self.config.name, directory=str(self._directory), error=repr(error))
        self.fatal.set_exception(error)
        self._servicer.attach(None)
        self._halt()
        self._transport.end_sessions()

    def _halt(self) -> None:
        """Stop ticking and fail everything that is pending."""
        self._ticker.stop()
        self._core.fail_proposals()
        self._handover.cancel()
        self._fail_barriers()
        for future in self._snapshot_waiting:
            _fail_future(future, Unavailable("this master is stopping"))
        self._snapshot_waiting = []
        self._publish("follower", self.term)

    # ---- requests

    @property
    def cluster_id(self) -> str:
        """The id of the cluster, or "" before this master has joined one."""
        return self.membership.cluster_id

    @property
    def is_leader(self) -> bool:
        """Whether this master is the leader and its state machine has applied all entries of earlier terms."""
        return self._ticker.running and self._core.leading

    @property
    def term(self) -> int:
        return int(self._core.raftCurrentTerm)

    @property
    def leader(self) -> Member | None:
        """The leader that this master knows, or None.

        A leader that has been silent for too long is not returned. The core itself remembers a dead leader until the
        next election, and no election begins without a majority.
        """
        name, silent_s = self._core.leader_name, self._leader_silent_s()
        if name is None or silent_s is None or silent_s > SILENT_TIMEOUTS_MAX * self.election_timeout_s:
            return None
        return self._members[name]

    def _leader_silent_s(self) -> float | None:
        heard_at = self._core.leader_heard_at
        if self._core.state == LEADER:
            return 0.0
        return None if heard_at is None else now_s() - heard_at

    @property
    def election_timeout_s(self) -> float:
        """The longest election timeout. It grows while the members are slow."""
        return self._core.election_max_s

    @property
    def disk(self) -> DiskSpace:
        """The free space as `propose` sees it. It changes only between two iterations of the event loop."""
        return self._wal.space

    def no_space(self) -> NoSpace:
        """Return the error for an entry that the disk has no room for."""
        return NoSpace(self._wal.space.refusal(self._directory))

    @property
    def fsync_seconds(self) -> Histogram:
        return self._disk.writer.write_seconds

    @property
    def format_of_all(self) -> int | None:
        """The highest command format that all members understood when they last connected, or None if one of them
        has not connected since this member started."""
        if len(self.membership.formats) != len(self._members):
            return None
        return min(self.membership.formats.values())

    def on_role(self, callback: Callable[[str, int], None]) -> None:
        """Register a callback for changes of (role, term). The role is "leader" only once `is_leader` is true."""
        self._on_role.append(callback)

    async def propose(self, entry: bytes, *, use_reserve: bool = False) -> Any:
        """Replicate `entry` and return the state machine's reply.

        Returns once a majority has the entry on disk and this leader has applied it. With `use_reserve`, the entry is
        accepted even if the disk is nearly full.

        Raises OutcomeUnknown if leadership was lost in the meantime. After any other error the entry was not logged:
        NotLeader, NoSpace (the disk is nearly full), ResourceExhausted (too large, or too many pending entries).
        """
        if len(entry) > ENTRY_BYTES_MAX:
            raise ResourceExhausted(f"the entry must have at most {ENTRY_BYTES_MAX} bytes, got {len(entry)}")
        leads, space = self.is_leader, self._wal.space
        if leads and space.short:
            if space.exhausted or not use_reserve:
                raise self.no_space()
            # if all disks are short of space, every transfer is refused, so reject entries only briefly at the start
            # of each transfer
            if self._transferring and self._loop.time() < self._transfer_began_s + HANDOVER_PAUSE_S:
                raise ResourceExhausted("the leadership is being transferred; retry later")
        elif not leads or self._transferring:
            raise NotLeader(None if self._transferring else self._leader_address())
        if self._core.outstanding >= PROPOSALS_MAX or self._proposed_bytes + len(entry) > PROPOSALS_BYTES_MAX:
            raise ResourceExhausted(
                f"{self._core.outstanding} proposals ({self._proposed_bytes} bytes) are pending; retry later"
            )
        future: asyncio.Future[Any] = self._loop.create_future()
        began_s = now_s()

        def answer(reply: Any, lost: ProposalFailure | None) -> None:
            self._proposed_bytes -= len(entry)
            if future.done():
                return  # the caller was canceled
            if lost is None:
                self.commit_seconds.observe(now_s() - began_s)
                future.set_result(reply)
            elif lost.outcome_unknown:
                future.set_exception(OutcomeUnknown("this master lost leadership before the entry was committed"))
            else:
                future.set_exception(NotLeader(self._leader_address()))

        self._proposed_bytes += len(entry)
        self._core.propose(entry, answer)
        self._ticker.request()
        return await future

    def begin_read(self) -> ReadStart:
        """Record the start of a read whose `barrier` follows later. Raises NotLeader.

        This sends nothing. If a majority acknowledges an entry in the meantime, the barrier needs no messages."""
        self._check_leader()
        self._core.round += 1
        return ReadStart(self._core.round, self.term, int(self._core.raftCommitIndex))

    async def barrier(self, start: ReadStart | None = None) -> int:
        """Wait until a read of the state machine is linearizable, and return the applied index. Raises NotLeader.

        On return, the state includes all entries committed before the call, and a majority has confirmed that this
        master was still the leader after the call. With `start`, both guarantees refer to the call of `begin_read`.
        """
        self._check_leader()  # allowed during a leadership transfer, because executors need it for their leases
        if start is not None and start.term == self.term and self._round_is_over(start):
            return int(self._core.raftLastApplied)
        future: asyncio.Future[int] = self._loop.create_future()
        self._barrier_waiting.append(future)
        self._ticker.request()
        return await future

    def status(self) -> NodeStatus:
        """Return the status of this master. On the leader, it includes the status of the followers."""
        core, wal = self._core, self._wal
        leader, silent_s = self.leader, self._leader_silent_s()
        peers: tuple[PeerStatus, ...] = ()
        if self.is_leader:
            peers = tuple(self._peer_status(peer) for _, peer in sorted(core.peers.items()))
        return NodeStatus(
            name=self.config.name,
            address=self._members[self.config.name].address,
            cluster_id=self.cluster_id,
            role=self._role(),
            term=self.term,
            leader=leader.name if leader is not None else None,
            leader_contact_ms=None if silent_s is None else round(silent_s * 1000),
            commit_index=int(core.raftCommitIndex),
            applied_index=int(core.raftLastApplied),
            last_index=wal.last_index,
            first_index=wal.first_index,
            durable_index=wal.durable_index,
            log_bytes=wal.log_bytes,
            snapshot_index=self._snapshots.index,
            snapshot_age_s=self._snapshots.age_s(),
            learner=not core.may_vote,
            disk=wal.space,  # as of the last tick, which is what proposals see
            peers=peers,
        )

    async def transfer(self, to: str | None = None) -> Member:
        """Transfer leadership to `to`, or to the peer that can take over soonest, and return the new leader.

        New proposals are rejected during the transfer.

        Raises NotLeader, InvalidArgument (no such peer), Unavailable (the peer did not take over in time).
        """
        self._check_leader()
        core = self._core
        if to is not None and to not in core.peers:
            raise InvalidArgument(f"{to} is not a peer of {self.config.name}; its peers are: {', '.join(core.peers)}")
        candidates = [peer for name, peer in core.peers.items() if to in (None, name) and core.isNodeConnected(peer)]
        if not candidates:
            raise Unavailable("no peer is connected" if to is None else f"{to} is not connected")
        target = max(candidates, key=lambda peer: (self._is_settled(peer), core.match_index(peer), str(peer.id)))
        deadline = self._loop.time() + TRANSFER_TIMEOUT_S
        self._transferring, self._transfer_began_s = True, self._loop.time()
        asked = False
        try:
            # this member becomes a follower when it learns of the new term, and learns the new leader later
            while (leader := self.leader) is None or leader.name == self.config.name:
                if self._loop.time() > deadline:
                    raise Unavailable(f"{target.id} did not take over within {TRANSFER_TIMEOUT_S:.0f} s")
                if core.state == LEADER and not asked:
                    asked = core.hand_over(target)
                await asyncio.sleep(0.005)
        finally:
            self._transferring = False
        log.info("raft_leadership_transferred", to=leader.name)
        return leader

    def _is_settled(self, peer: Peer) -> bool:
        """Whether a peer has run for a while, and keeps up with this leader."""
        core, now = self._core, now_s()
        answers = now - (core.last_contact(peer) or 0.0) < self.election_timeout_s
        keeps_up = self._wal.last_index - core.match_index(peer) <= SETTLED_LAG_MAX
        return answers and keeps_up and now - core.connected_at.get(peer.id, now) >= SETTLED_S

    async def snapshot(self) -> int:
        """Take a snapshot unless the newest one is current, and return the index of the last entry that it covers."""
        if not self._ticker.running:
            raise Unavailable("this master is not running")
        if not self._core.force_snapshot():
            return self._snapshots.index
        future: asyncio.Future[int] = self._loop.create_future()
        self._snapshot_waiting.append(future)
        self._ticker.request()
        return await future

    def _check_leader(self) -> None:
        if not self.is_leader:
            raise NotLeader(self._leader_address())

    def _leader_address(self) -> str | None:
        leader = self.leader
        if leader is None or leader.name == self.config.name:
            return None
        return leader.address

    def _peer_status(self, peer: Peer) -> PeerStatus:
        match = self._core.match_index(peer)
        connected = bool(self._core.isNodeConnected(peer))
        contact = self._core.last_contact(peer)  # the time of the election, until the follower replies
        silent_s = math.inf if contact is None else now_s() - contact
        last_contact_ms = None
        if contact is not None and match:
            last_contact_ms = round(silent_s * 1000)
        is_late = silent_s > max(SILENT_S_MIN, SILENT_TIMEOUTS_MAX * self.election_timeout_s)
        return PeerStatus(
            name=str(peer.id),
            match_index=match,
            lag=self._wal.last_index - match,
            connected=connected,
            last_contact_ms=last_contact_ms,
            silent=is_late or not (match or connected),
        )

    # ---- the tick

    def _after_messages(self) -> None:
        if not self._ticker.running:
            return
        idle = self._wal.on_disk
        self._wal.flush()  # before the tick, because the leader waits for the reply
        position = self._wal.position
        if idle and not self._wal.on_disk and self._disk.writer.quick and self._disk.writer.wait(position):
            self._mark_durable(position)
        if self._core.following and not self._wal.on_disk:
            return  # applying earlier entries now would delay the reply, so `_on_durable` requests the tick
        if not self._core.has_applied_all or self._round is not None:
            self._ticker.request_soon(is_follower=self._core.following)

    def _on_durable(self, position: int) -> None:
        if self._ticker.running:
            self._mark_durable(position)
            # committed entries can be applied now; without peers, no reply would cause the tick that commits them
            if self._core.busy or self._core.following or not self._core.peers:
                self._ticker.request_soon(is_follower=self._core.following)

    def _mark_durable(self, position: int) -> None:
        self._transport.slowness.disk.add(self._wal.waiting_s())
        self._wal.mark_durable(position)
        self._transport.release()

    def _tick(self, previous_at: float) -> None:
        if previous_at > 0:
            waited_s = self._ticker.ticked_at - previous_at
            self._transport.slowness.loop.add(waited_s - TICK_S / 2)  # part of the wait was intended
        try:
            self._check_disk_space()
            if self.membership.identity is not None:
                self._core._onTick()
            self._wal.flush()
            self._advance_reads()
        except Exception as error:  # noqa: BLE001  the core may be inconsistent
            self._fail(error)
            return
        self._publish_leadership()
        self._answer_snapshot_requests()
        self.membership.save_voting_right()
        pause = TICK_S
        if self.membership.identity is not None:
            pause = min(TICK_S, self._core.next_tick_at - now_s())
        self._ticker.request_after(pause)
        if self._core.busy and self.membership.identity is not None:
            self._ticker.request()

    def _check_disk_space(self) -> None:
        was, now = self._wal.space, self._disk.guard.space
        self._wal.space = now
        if now.state != was.state:
            log_event = log.error if now.short else log.info
            log_event(
                f"raft_disk_{now.state}",
                directory=str(self._directory),
                free=now.free_bytes,
                needed=now.reserve_bytes,
            )
        if now.short and not len(self._handover) and self.is_leader and self._core.peers:
            self._handover.spawn(self._hand_over_leadership())

    async def _hand_over_leadership(self) -> None:
        """Transfer leadership to a follower with enough disk space. Followers that are short of space refuse."""
        for name in sorted(self._core.peers, key=lambda name: -self._core.match_index(self._core.peers[name])):
            with contextlib.suppress(TiflowError):
                await self.transfer(name)
                return
        await asyncio.sleep(HANDOVER_RETRY_S)

    def _publish_leadership(self) -> None:
        core = self._core
        term = self.term
        self._publish(self._role(), term)
        if term != self._led_term and core.leader_name is not None:
            self.leader_changes += self._led_term > 0
            self._led_term = term
            self.leaders.append((term, core.leader_name, time.time_ns() // 1_000_000))

    def _answer_snapshot_requests(self) -> None:
        if self._snapshot_waiting and not self._snapshots.saving:
            waiting, self._snapshot_waiting = self._snapshot_waiting, []
            for future in waiting:
                if self._core.snapshot_error is not None:
                    _fail_future(future, Unavailable(f"no room for the snapshot: {self._core.snapshot_error}"))
                elif not future.done():
                    future.set_result(self._snapshots.index)

    def _role(self) -> str:
        if self.membership.identity is None:
            return "forming"
        if self._core.leading:
            return "leader"
        # an elected leader that has not applied its first entry is still shown as a candidate
        return "candidate" if self._core.state in (CANDIDATE, LEADER) else "follower"

    def _publish(self, role: str, term: int) -> None:
        if (role, term) == self._published:
            return
        if role == "leader" and self._published[0] == "leader":
            self._publish("follower", term)  # leadership was lost and regained within one tick
        was, self._published = self._published, (role, term)
        if role != was[0]:
            log.info("raft_role_changed", name=self.config.name, role=role, term=term)
        for callback in self._on_role:
            self._notify(callback, role, term)

    def _notify(self, callback: Callable[..., None], *arguments: Any) -> None:
        try:
            callback(*arguments)
        except Exception:  # a bug in a callback must not stop the node
            log.exception("raft_callback_failed", callback=repr(callback))

    # ---- read rounds: at most one is pending; later barriers wait for the next one

    def _advance_reads(self) -> None:
        if self._round is None and not self._barrier_waiting:
            return
        core = self._core
        if not core.leading or (self._round is not None and self._round.term != self.term):
            self._fail_barriers()
            return
        if self._round is not None and self._round_is_over(self._round):
            for future in self._round.waiters:
                if not future.done():
                    future.set_result(int(core.raftLastApplied))
            self._round = None
        if self._round is None and self._barrier_waiting:
            waiters, self._barrier_waiting = self._barrier_waiting, []
            self._round = _Round(core.send_round(), self.term, int(core.raftCommitIndex), waiters)
            if not core.peers:
                self._ticker.request()

    def _round_is_over(self, current: ReadStart) -> bool:
        answered = sum(number >= current.number for number in self._core.rounds_answered.values())
        return self._core.has_majority(1 + answered) and self._core.raftLastApplied >= current.read_index

    def _fail_barriers(self) -> None:
        waiters = self._barrier_waiting + (self._round.waiters if self._round is not None else [])
        self._barrier_waiting, self._round = [], None
        for future in waiters:
            _fail_future(future, NotLeader(self._leader_address()))


def _fail_future(future: asyncio.Future[Any], error: Exception) -> None:
    if not future.done():
        future.set_exception(error)
