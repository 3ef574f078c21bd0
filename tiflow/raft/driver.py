"""The driver of a member: it opens the data directory, ticks the Raft core, runs the disk threads, and shuts down.

The thread of the event loop owns all state. Messages, proposals and finished writes request a tick, and the loop runs
at most one tick per iteration. If nothing requests a tick, the next one runs at the next deadline, after TICK_S at
most. A follower acknowledges entries without a tick, and applies them in batches, which takes less CPU time.
"""

import asyncio
import random
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final, TypeVar

import grpc
import msgspec
import structlog

from tiflow.daemon.eventloop import TIMER_STEP_S
from tiflow.daemon.pacing import starvation
from tiflow.errors import FailedPrecondition
from tiflow.raft.api import ExternalState, Security, StateMachine
from tiflow.raft.config import RaftConfig
from tiflow.raft.consensus.core import Core
from tiflow.raft.consensus.library import Fatal, Peer, RaftLimits, RaftTiming, now_s
from tiflow.raft.network import clone_detection
from tiflow.raft.network.handlers import RaftHandlers
from tiflow.raft.network.handshake import Greeting, other_peers
from tiflow.raft.network.transport import PeerTransport, RaftServicer
from tiflow.raft.storage import roster
from tiflow.raft.storage.disk_space import DiskGuard
from tiflow.raft.storage.identity import (
    FILE_NAME,
    DirectoryLock,
    Identity,
    form,
    load_identity,
    new_cluster_id,
    proposed_roster,
    read_identity,
    save_identity,
)
from tiflow.raft.storage.snapshot import SnapshotStore
from tiflow.raft.storage.wal import WalFile, WriteAheadLog
from tiflow.raft.storage.writer import WalWriter

log = structlog.get_logger()
T = TypeVar("T")

TICK_S: Final = 0.15  # longer than a heartbeat interval, so that idle members wake only for heartbeats
#: Minimum interval between the ticks that messages trigger in a follower. It is shorter than a heartbeat interval.
FOLLOWER_TICK_S: Final = 0.08
ADDRESS_CHECK_S: Final = 5.0  # interval of `watch_address`
ADDRESS_TIMEOUT_S: Final = 1.0  # short, because it delays the start if the address drops packets


def _entries(config: RaftConfig) -> dict[str, str]:
    """Return each member's roster entry by name. A single member has no peers, so its address may change."""
    if len(config.members) == 1:
        return {config.name: config.name}
    return {member.name: member.entry for member in config.members}


class RaftDriver:
    """A running member. The subclass RaftNode adds the public interface.

    After a disk error, a damaged log or an exception of the state machine, the member stops and sets the exception in
    `fatal`. The process must then exit, and may be restarted.
    """

    def __init__(
        self,
        config: RaftConfig,
        machine: StateMachine,
        *,
        rng: random.Random | None,
        security: Security | None,
        external: ExternalState | None,
    ) -> None:
        self._external = external
        config.check()
        self._config = config
        self._machine = machine
        self._rng = rng or random.Random()
        self._security = security
        self._directory = Path(config.data_dir)
        self._members = {member.name: member for member in config.members}
        self._names = tuple(sorted(self._members))
        self._entries = _entries(config)
        self._peer_entries = tuple(sorted(self._entries.values()))
        self._entry = self._entries[config.name]
        self._proposal: roster.Roster = {}  # the roster that this member proposes, until it has joined
        self._formats = {config.name: config.format}  # each member's command format, from its last Hello
        self._servicer = RaftServicer()
        self._process = clone_detection.this_process(config.listen_address or self._members[config.name].address)
        self._ticked_at = float("-inf")
        self._identity: Identity | None = None
        self._tick_due = False
        self._timer: asyncio.TimerHandle | None = None
        self._timer_due = 0.0  # on the clock of the event loop
        self._running = False
        self.fatal: asyncio.Future[None]
        self._loop: asyncio.AbstractEventLoop
        self._core: Core
        self._wal: WriteAheadLog
        self._file: WalFile
        self._writer: WalWriter
        self._snapshots: SnapshotStore
        self._transport: PeerTransport
        self._disk: ThreadPoolExecutor
        self._guard: DiskGuard
        self._lock: DirectoryLock

    @property
    def cluster_id(self) -> str:
        """The id of the cluster, or "" before this master has joined one."""
        return self._identity.cluster_id if self._identity is not None else ""

    @property
    def member_addresses(self) -> tuple[str, ...]:
        """The addresses of the current members. During a replacement, they differ from the settings."""
        if self._identity is None or len(self._members) == 1:
            return tuple(member.address for member in self._members.values())
        return tuple(entry.rpartition("=")[2] for entry in self._identity.members)

    # ---- hooks, implemented by RaftNode

    def _awaits_replies(self) -> bool:
        raise NotImplementedError

    def _before_tick(self) -> None:
        raise NotImplementedError

    def _after_core_tick(self) -> None:
        """Called after the core's tick. An exception is fatal, just like an exception in the core."""
        raise NotImplementedError

    def _after_tick(self) -> None:
        raise NotImplementedError

    def _on_halt(self) -> None:
        """Called when the member stops. Must fail everything that is pending."""
        raise NotImplementedError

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
        identity = self._identity or read_identity(self._directory)
        if identity is None:
            return
        member = self._members[self._config.name]
        found = await clone_detection.identify(member, self._security, ADDRESS_TIMEOUT_S)
        if found is not None and found.cluster_id == identity.cluster_id and found.process.id != self._process.id:
            raise FailedPrecondition(clone_detection.runs_twice(member, found.process, self._process))

    async def watch_address(self) -> None:
        """Raise FailedPrecondition as soon as another process has taken this member's place, at any address."""
        while True:
            await self._ask_absent_peers()
            await asyncio.sleep(ADDRESS_CHECK_S)
            await self.check_address()

    async def _ask_absent_peers(self) -> None:
        """Ask unconnected peers why they are absent. A peer that does not list this machine never calls it."""
        for name, member in self._members.items():
            if name == self._config.name or self._transport.connected(name):
                continue
            found = await clone_detection.identify(member, self._security, ADDRESS_TIMEOUT_S)
            if found is None:
                continue
            # a restore can keep the cluster id, but it restarts the numbering of generations
            if self._identity and (found.cluster_id, found.origin) == (self.cluster_id, self._identity.origin):
                own = self._identity.roster
                is_newer = roster.generation(found.roster) > roster.generation(own)
                if is_newer and roster.has_replaced(found.roster, self._entry, own):
                    raise FailedPrecondition(roster.replaced_message(self._entry, found.roster))
            if self._entry not in found.members:
                log.warning(
                    "raft_peers_differ", throttle=("peers", name), reason=other_peers(self._greeting(), found)
                )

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
        self._running = True
        self._servicer.attach(self._transport)
        if self._identity is None and len(self._names) == 1:
            identity = Identity(cluster_id=new_cluster_id(self._rng), name=self._config.name, members=self._names)
            log.warning("raft_cluster_formed", cluster_id=identity.cluster_id, directory=str(self._directory))
            self._adopt_identity(identity)
        self._transport.start()
        self._request_tick()

    def _open(self) -> None:
        config = self._config
        self._identity = load_identity(self._directory, name=self._entry, members=self._peer_entries)
        self._file = WalFile(self._directory, fsync=config.fsync)
        if self._identity is not None and not self._file.existed:
            self._file.close()
            raise FailedPrecondition(
                f"{self._directory} belongs to cluster {self._identity.cluster_id}, but its write-ahead log, which "
                "holds the votes of this master, is missing; remove the directory so that the master can join again"
            )
        if self._identity is None and not self._is_fresh():
            self._file.close()
            raise FailedPrecondition(
                f"{self._directory} contains a log, but not its {FILE_NAME}, so its cluster is unknown; restore that "
                "file, or remove the directory so that the master can join again"
            )
        self._guard = DiskGuard(self._directory, config.disk_reserve_bytes)
        self._disk = ThreadPoolExecutor(1, thread_name_prefix="raft-disk")
        self._wal = WriteAheadLog(self._file.recovered, lambda ops, position: self._writer.submit(ops, position))
        self._snapshots = SnapshotStore(self._directory, run=self._run_in_disk_thread, fsync=config.fsync)
        shortest, longest = config.election_timeout_ms
        try:
            peers = {name: Peer(name) for name in self._names if name != config.name}
            self._transport = PeerTransport(
                name=config.name,
                members=config.members,
                peers=peers,
                wal=self._wal,
                greet=self._greeting,
                greeted=self._after_hello,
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
                wake=self._request_tick,
                external=self._external,
            )
        except Fatal as error:
            self._file.close()
            self._disk.shutdown()
            raise FailedPrecondition(f"{self._directory}: {error}") from error
        except BaseException:
            self._file.close()
            self._disk.shutdown()
            raise
        if self._identity is not None:
            self._core.join(may_vote=self._identity.may_vote, term_floor=self._identity.term_floor)
        self._writer = WalWriter(
            self._file,
            lambda position: self._call_in_loop(self._on_durable, position),
            lambda error: self._call_in_loop(self._fail, error),
            self._guard,
        )

    def _is_fresh(self) -> bool:
        """Whether this member has never voted and has never logged an entry."""
        recovered = self._file.recovered
        return recovered.term == 0 and len(recovered.entries) <= 1 and not (self._directory / "snapshot").exists()

    async def stop(self) -> None:
        """Close all streams, flush the write-ahead log and stop. Pending proposals fail with OutcomeUnknown."""
        if not hasattr(self, "_writer"):
            return
        self._servicer.attach(None)
        self._halt()
        await self._transport.close()
        if not self._failed:
            self._wal.flush()
        await asyncio.to_thread(self._writer.stop)
        await asyncio.to_thread(self._disk.shutdown)
        self._snapshots.close()
        self._file.close()
        self._lock.close()
        del self._writer
        log.info("raft_stopped", name=self._config.name)

    @property
    def _failed(self) -> bool:
        return self.fatal.done()

    def _fail(self, error: BaseException) -> None:
        if self.fatal.done():
            return
        log.critical("raft_node_failed", name=self._config.name, directory=str(self._directory), error=repr(error))
        self.fatal.set_exception(error)
        self._servicer.attach(None)
        self._halt()
        self._transport.end_sessions()

    def _halt(self) -> None:
        """Stop ticking and fail everything that is pending."""
        self._running = False
        if self._timer is not None:
            self._timer.cancel()
        self._core.fail_proposals()
        self._on_halt()

    # ---- forming a cluster

    def _greeting(self) -> Greeting:
        wal = self._wal
        origin, own_roster = "", self._proposal
        if self._identity is not None:
            origin, own_roster = self._identity.origin, self._identity.roster
        return Greeting(
            cluster_id=self.cluster_id,
            name=self._config.name,
            members=self._peer_entries,
            fresh=wal.fresh,
            term=wal.term,
            origin=origin,
            format=self._config.format,
            process=self._process,
            acknowledged=self._core.acknowledged,
            roster=own_roster,
        )

    def _after_hello(self) -> None:
        self._formats |= {name: hello.format for name, hello in self._transport.greetings().items()}
        self._try_to_form_cluster()
        self._accept_replacement()
        self._check_for_lost_entries()

    def _check_for_lost_entries(self) -> None:
        """Become a learner if a peer remembers an acknowledgement of an entry that this member no longer has."""
        if self._identity is None or not self._running or not self._core.may_vote:
            return
        hellos = self._transport.greetings().values()
        for hello in hellos:
            if self._core.lacks(hello.acknowledged_index, hello.acknowledged_term):
                log.error(
                    "raft_entries_lost",
                    peer=hello.name,
                    acknowledged_index=hello.acknowledged_index,
                    last_index=self._wal.last_index,
                    reason="data-dir was restored from an old image, or the disk lost writes",
                    action="this master is a learner until it has caught up with a leader",
                )
                self._core.become_learner()
                floor = max(self._identity.term_floor, *(other.term for other in hellos))
                self._adopt_identity(msgspec.structs.replace(self._identity, may_vote=False, term_floor=floor))
                return

    def _try_to_form_cluster(self) -> None:
        if self._identity is not None or not self._running:
            return
        hellos = {self._entries[name]: hello for name, hello in self._transport.greetings().items()}
        identity = form(self._entry, self._peer_entries, hellos, self._rng)
        if identity is not None:
            self._adopt_identity(identity)
            return
        proposal = proposed_roster(self._entry, self._peer_entries, hellos)
        if proposal != self._proposal:
            self._proposal = proposal
            self._transport.resend_hello()

    def _accept_replacement(self) -> None:
        """Save the roster that a new machine proposes, and confirm it with a Hello."""
        if self._identity is None or not self._running:
            return
        for name, hello in self._transport.greetings().items():
            before = self._identity.roster
            if hello.cluster_id or not roster.accepts(self._entry, before, self._peer_entries, hello.roster):
                continue
            if self._save_identity(self._identity.with_roster(hello.roster)):
                old = ", ".join(entry for entry in before if entry not in hello.roster)
                log.warning("raft_member_replaced", old=old, new=self._entries[name])
                self._transport.resend_hello()
            return

    def _save_identity(self, identity: Identity) -> bool:
        """Save the identity. Return False if the disk has failed, which stops the member."""
        try:
            save_identity(self._directory, identity, fsync=self._config.fsync)
        except OSError as error:
            self._fail(error)
            return False
        self._identity = identity
        return True

    def _adopt_identity(self, identity: Identity) -> None:
        if not self._save_identity(identity):
            return
        self._core.join(may_vote=identity.may_vote, term_floor=identity.term_floor)
        log.info("raft_member_joined", cluster_id=identity.cluster_id, name=identity.name, may_vote=identity.may_vote)
        self._transport.resend_hello()
        self._request_tick()

    def _save_voting_right(self) -> None:
        """Record on disk that this member has caught up, so that it may still vote after a restart."""
        if self._core.may_vote and self._identity is not None and not self._identity.may_vote:
            self._adopt_identity(msgspec.structs.replace(self._identity, may_vote=True))

    # ---- the tick

    def _request_tick(self, due_at: float | None = None) -> None:
        if self._running and not self._tick_due:
            self._tick_due = True
            self._loop.call_soon(self._tick, due_at or self._loop.time())

    def _after_messages(self) -> None:
        if not self._running:
            return
        idle = self._wal.on_disk
        self._wal.flush()  # before the tick, because the leader waits for the reply
        position = self._wal.position
        if idle and not self._wal.on_disk and self._writer.quick and self._writer.wait(position):
            self._mark_durable(position)
        if self._core.following and not self._wal.on_disk:
            return  # applying earlier entries now would delay the reply, so `_on_durable` requests the tick
        if not self._core.has_applied_all or self._awaits_replies():
            self._tick_soon()

    def _tick_soon(self) -> None:
        if self._core.following:
            pause = self._ticked_at + FOLLOWER_TICK_S - now_s()
            if pause > 0:
                self._arm_timer(pause)
                return
        self._request_tick()

    def _on_durable(self, position: int) -> None:
        if self._running:
            self._mark_durable(position)
            # committed entries can be applied now; without peers, no reply would cause the tick that commits them
            if self._core.busy or self._core.following or not self._core.peers:
                self._tick_soon()

    def _mark_durable(self, position: int) -> None:
        self._transport.slowness.disk.add(self._wal.waiting_s())
        self._wal.mark_durable(position)
        self._transport.release()

    def _tick(self, due_at: float) -> None:
        self._tick_due = False
        starvation.note_delay(self._loop.time() - due_at)
        if not self._running:
            return
        now = now_s()
        if self._ticked_at > 0:
            self._transport.slowness.loop.add(now - self._ticked_at - TICK_S / 2)  # part of the wait was intended
        self._ticked_at = now
        try:
            self._before_tick()
            if self._identity is not None:
                self._core._onTick()
            self._wal.flush()
            self._after_core_tick()
        except Exception as error:  # noqa: BLE001  the core may be inconsistent
            self._fail(error)
            return
        self._after_tick()
        self._save_voting_right()
        pause = TICK_S
        if self._identity is not None:
            pause = min(TICK_S, self._core.next_tick_at - now_s())
        self._arm_timer(pause)
        if self._core.busy and self._identity is not None:
            self._request_tick()

    def _arm_timer(self, pause: float) -> None:
        pause = max(pause, 0.0) + TIMER_STEP_S
        due = self._loop.time() + pause
        if self._timer is not None:
            if due - pause / 2 <= self._timer_due <= due + TIMER_STEP_S:
                return  # a new timer for each tick would cost more than an early tick
            self._timer.cancel()
        self._timer, self._timer_due = self._loop.call_later(pause, self._on_timer), due

    def _on_timer(self) -> None:
        self._timer = None
        self._request_tick(self._timer_due)

    # ---- threads

    def _call_in_loop(self, callback: Callable[..., None], *arguments: Any) -> None:
        try:
            self._loop.call_soon_threadsafe(callback, *arguments)
        except RuntimeError:  # the event loop has been closed
            return

    def _run_in_disk_thread(self, work: Callable[[], T], done: Callable[[T | BaseException], None]) -> None:
        def finished(result: T | BaseException) -> None:
            if not self._running:
                return
            try:
                done(result)
                self._wal.flush()
            except Exception as error:  # noqa: BLE001  fatal, like an exception in a tick
                self._fail(error)

        ticked_at = self._ticked_at  # a slice of a snapshot is encoded in a tick, and the next one follows `done`

        def run() -> None:
            try:
                result: T | BaseException = work()
            except BaseException as error:  # noqa: BLE001  passed to `done`
                result = error
            time.sleep(starvation.rest_s(now_s() - ticked_at))
            self._call_in_loop(finished, result)

        self._disk.submit(run)
