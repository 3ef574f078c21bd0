"""The work of the leader during one term: sessions, leases, placement and dispatch.

All of it is volatile and rebuilt in each term from the replicated state. The loop is level-triggered: it reads the
state, proposes the commands that are due, and dispatches what was committed. A lost wake-up only causes a delay.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Container, Coroutine, Sequence
from typing import Any

import structlog
from msgspec.structs import replace

from tiflow.daemon.eventloop import Wakeup
from tiflow.daemon.turns import Turns
from tiflow.errors import (
    AlreadyExists,
    FailedPrecondition,
    Internal,
    NoSpace,
    OutcomeUnknown,
    Rejected,
    TiflowError,
    Unavailable,
)
from tiflow.framework.port import CANCELED, DRAINED
from tiflow.master.archive.archive import Archive
from tiflow.master.blobs.replicator import Keeper
from tiflow.master.leader.blocked_tasks import Waits
from tiflow.master.leader.builds import Builds
from tiflow.master.leader.dispatch import Orders, Reveal, interruption
from tiflow.master.leader.hold import HoldTimer
from tiflow.master.leader.items import ItemReader
from tiflow.master.leader.job_faults import Faults
from tiflow.master.leader.leases import Leases
from tiflow.master.leader.members import MemberTracker
from tiflow.master.leader.placing import Placing
from tiflow.master.leader.pool_leases import Clients
from tiflow.master.leader.rebalancing import Rebalancing
from tiflow.master.leader.result_limit import limit_results
from tiflow.master.leader.schedules import Firing
from tiflow.master.leader.session import Session, revoked_tasks
from tiflow.master.leader.steps import StepRequests
from tiflow.master.leader.task_events import task_event
from tiflow.master.leader.traces import Traces
from tiflow.master.leader.watchers import Watchers
from tiflow.master.replica.proposer import Proposer
from tiflow.raft.node import RaftNode
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.rpc.api import Task
from tiflow.rpc.to_peers import Channels
from tiflow.sched.apply.admission import LIMITS
from tiflow.sched.apply.executors import copy_error
from tiflow.sched.apply.machine import Machine
from tiflow.sched.plan.duties import due, due_timers, next_due_ms, recalled
from tiflow.sched.state.commands import (
    FORMAT,
    CancelJob,
    CloseGroups,
    ExpireExecutor,
    ExpireJob,
    MarkState,
    RegisterExecutor,
    SetLimits,
    TaskEvent,
    TaskEvents,
)
from tiflow.sched.state.commit import State
from tiflow.sched.state.model import Executor
from tiflow.security.principal import Caller
from tiflow.security.signed import KEY_BYTES

WAIT_MIN_S = 0.005
NO_SPACE_PAUSE_S = 1.0
MARK_EVERY_S = 10.0  #: interval between marks at which masters compare their states, in seconds
BLOCK_INTERVAL_S = 0.025  #: interval at which waiting tasks are blocked and unblocked, in seconds
SILENT_S = 3.0  #: an executor without a heartbeat for this time may be dead, although its lease has not expired
GRANT_GATHER_S = 0.02  #: heartbeats that arrive within this time share a majority round, in seconds
GATHER_PER_STRETCH = 0.04  #: this part of the stretch is added to it, at most half of the configured interval
EXPIRED_AT_ONCE = 32  #: executors that are expired between two plans
KEPT_AT_ONCE = 5_000  #: jobs of a `Kept` message that are looked up without a pause
BATCHES_PENDING_MAX = 8  #: maximum number of uncommitted event batches per executor; a correct executor sends 2

log = structlog.get_logger()


class LeaseNotEnded(Unavailable):
    """Another executor has this name or uid. It may be dead, so the new one should keep trying."""


class Leader:
    """One term of leadership. Created once the term's first entry is applied; `run` is canceled when the term
    ends."""

    def __init__(
        self,
        term: int,
        raft: RaftNode,
        machine: Machine,
        proposer: Proposer,
        *,
        ttl_s: float,
        keepalive_s: float,
        masters: tuple[str, ...],
        archive: Archive,
        channels: Channels,
        results_bytes_max: int = 0,
        stretch_s_max: float = 0.0,
        paused: Callable[[], bool] = lambda: False,
        trusts_clock: Callable[[], bool] = lambda: True,
        traces: Traces | None = None,
        reveal: Reveal = lambda job, names, caller: {},
        project_share: float = 1.0,
        secret_keys: Container[str] | None = None,
    ) -> None:
        self.term = term
        self.project_share = project_share  #: see `MasterSecurity`
        self.traces = traces
        self.sessions: dict[str, Session] = {}
        self._raft = raft
        self._machine = machine
        self._proposer = proposer
        self._ttl_s = ttl_s
        self._keepalive_s = keepalive_s
        self._results_bytes_max = results_bytes_max  #: 0: unlimited
        self._masters = masters
        self._archive = archive
        self._leases = Leases(ttl_s, stretch_s_max)
        self._turns = Turns()
        self.hold = HoldTimer(self._leases)
        self.clients = Clients(asyncio.get_running_loop().time)
        self.waits = Waits(raft.cluster_id, asyncio.get_running_loop().time)
        self.watchers = Watchers()
        self.blobs: Keeper | None = None  #: set by the master
        self.wall_ms = proposer.wall_ms
        self._wake = Wakeup()
        self._tasks_wait = asyncio.Event()
        self._paused = paused
        self._mark_s = asyncio.get_running_loop().time() + MARK_EVERY_S
        self._faults = Faults(proposer)
        self._builds = Builds(proposer)
        self._grants: list[tuple[Session, pb.LeaseGrant]] = []
        self._grants_wait = asyncio.Event()
        self._tasks: set[asyncio.Task[None]] = set()
        self.orders = Orders(term, machine, self.sessions, self._faults, self._spawn, traces, reveal, secret_keys)
        self.placing = Placing(
            machine, proposer, self.sessions, self.orders, self._faults, self._is_placement_paused, self._spawn
        )
        self.rebalancing = Rebalancing(machine, proposer, self.placing, self.orders)
        self.members = MemberTracker(term, machine, self.sessions, self._faults.fail_job)
        self.steps = StepRequests(machine, proposer, self.watchers, project_share, self._spawn, self.wake)
        self._trusts_clock = trusts_clock
        self.items = ItemReader(machine, self.sessions, channels)
        self._firing = Firing(machine, proposer, self.items, trusts_clock, self._spawn, self.wake, project_share)

    def wake(self) -> None:
        """Wake up the loop because there may be work."""
        self._wake.set()

    async def run(self) -> None:
        """Lead until canceled, or until leadership is found to be lost."""
        self._leases.begin_term(self._machine.state, asyncio.get_running_loop().time())
        self.clients.begin_term(self._machine.state)
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(self._schedule_with_retry())
                group.create_task(self._grant_leases())
                group.create_task(self._block_tasks())
                group.create_task(self.members.run())
                if most := self._results_bytes_max:
                    group.create_task(limit_results(self._machine, self._proposer, most, self.wake))
                if self.traces:
                    group.create_task(self.traces.run())
                group.create_task(self.rebalancing.run())
        except* TiflowError as errors:
            log.info("leadership_ended", term=self.term, reason=str(errors.exceptions[0]))
        finally:
            redirect = _redirect(self._raft)
            for session in list(self.sessions.values()):
                session.close(redirect)
            self.sessions.clear()
            for task in list(self._tasks):
                task.cancel()

    # ---- the loop

    async def _schedule_with_retry(self) -> None:
        """Run the loop, and retry if the disk is full. Leases are still renewed in the meantime."""
        while True:
            try:
                await self._schedule()
            except NoSpace as error:
                log.warning("scheduling_paused", reason=str(error))
                await self.placing.revoke()  # cancel and drain still work
                self.orders.send_ended_jobs()
                self.orders.send_access()
                await asyncio.sleep(NO_SPACE_PAUSE_S)

    async def _schedule(self) -> None:
        loop = asyncio.get_running_loop()
        while True:
            if progress := self.hold.progress(self._machine.state, loop.time()):
                await self._proposer.propose_internal(progress)
            state = self._machine.state
            now_ms = self._proposer.now_ms()
            expired = [
                (uid, incarnation)
                for uid, incarnation in self._leases.expired(loop.time())[:EXPIRED_AT_ONCE]
                if not self._forget_stale_lease(uid, incarnation)
            ]
            for command in due(state, expired, now_ms, self.clients.expired(state)):
                try:
                    await self._propose_duty(command)
                except Internal as error:  # the next round retries it; continue with the others
                    log.error("command_failed", command=command, reason=str(error))
            await self._firing.fire_due()
            if state.steps.timers and self._trusts_clock() and (timers := due_timers(state, self.wall_ms())):
                await self._proposer.propose_internal(timers)
            await self._set_limits(state)
            await self._mark_state(loop.time())
            self.orders.send_ended_jobs()
            self.orders.send_access()
            self.placing.times.prune(state)
            if await self.placing.place(now_ms):
                await asyncio.sleep(0)
            else:
                await self._wait_for_work(loop)

    async def _set_limits(self, state: State) -> None:
        """Apply the limits of this release once the upgrade is finalized."""
        if state.limits != LIMITS and state.format == FORMAT:
            await self._proposer.propose_internal(SetLimits(LIMITS))
            log.info("limits_set", limits=LIMITS)

    async def _mark_state(self, now_s: float) -> None:
        """Mark the log so that the masters compare their states, if anything has changed."""
        marks, revision = self._machine.state.marks, self._machine.state.revision
        if len(self._masters) > 1 and now_s >= self._mark_s and (not marks or marks[-1].revision < revision):
            self._mark_s = now_s + MARK_EVERY_S
            await self._proposer.propose_internal(MarkState())

    async def _wait_for_work(self, loop: asyncio.AbstractEventLoop) -> None:
        """Wait until woken, or until the next lease, retry, deadline or schedule is due."""
        waits = [1.0]
        leases_s = (self._leases.next_s(), self.clients.next_s())
        waits += [lease_s - loop.time() for lease_s in leases_s if lease_s is not None]
        now_ms = self._proposer.now_ms()
        if (due_ms := next_due_ms(self._machine.state, now_ms)) is not None:
            waits.append((due_ms - now_ms) / 1_000)
        if (fire_ms := self._firing.next_in_ms()) is not None:
            waits.append(fire_ms / 1_000)
        if (timers := self._machine.state.steps.timers) and self._trusts_clock():
            waits.append((timers[0][0] - self.wall_ms()) / 1_000)
        if self._machine.state.orphans:
            waits.append(0.0)
        if (delay_ms := self._placement_delay_ms(now_ms)) > 0:
            waits.append(delay_ms / 1_000)
        await self._wake.wait(max(min(waits), WAIT_MIN_S))

    def _placement_delay_ms(self, now_ms: int) -> int:
        """Return how long placement must still wait: executors of the lost cluster may still run the restored
        jobs. Their number is not known."""
        state = self._machine.state
        return state.restored_at_ms + int(self._leases.duration_s_max * 1_000) - now_ms if state.restored_from else 0

    def _is_placement_paused(self) -> bool:
        return self._paused() or self._placement_delay_ms(self._proposer.now_ms()) > 0

    def _forget_stale_lease(self, uid: str, incarnation: int) -> bool:
        """Drop the lease if its incarnation is no longer alive in the state. Return whether it was dropped."""
        executor = self._machine.state.executors.get(uid)
        if executor is not None and executor.alive and executor.incarnation == incarnation:
            return False
        self._leases.forget(uid, incarnation)
        return True

    async def _propose_duty(self, command: object) -> None:
        if isinstance(command, ExpireExecutor):
            await self._expire(command)
        elif isinstance(command, CloseGroups):
            if await self._proposer.propose_internal(command):
                log.info("job_failed", uid=command.uid, reason=command.failure)
        elif isinstance(command, ExpireJob):
            if reason := await self._proposer.propose_internal(command):
                log.info("job_failed", uid=command.uid, reason=reason)
        elif isinstance(command, CancelJob):
            await self._proposer.propose_internal(command)
        else:
            raise AssertionError(f"unknown duty {command!r}")

    async def _expire(self, command: ExpireExecutor) -> None:
        executor = self._machine.state.executors.get(command.uid)
        await self._proposer.propose_internal(command)
        self._leases.forget(command.uid, command.incarnation)
        write = log.info if command.goodbye else log.warning
        write("executor_expired", executor=executor.name if executor else command.uid, reason=command.reason)
        session = self.sessions.get(command.uid)
        # the session may belong to a newer incarnation
        if session is not None and session.incarnation == command.incarnation:
            del self.sessions[command.uid]
            session.close(pb.LeaderMessage(expired=pb.Expired()))
        self.wake()

    # ---- tasks that wait for other jobs

    def record_wait(self, task: Task, job_uid: int) -> None:
        """See `Waits.record_wait`."""
        self._tasks_wait.set()
        self.waits.record_wait(self._machine.state, task, job_uid)

    async def _block_tasks(self) -> None:
        """Block tasks while they wait, so that they hold no slot."""
        while True:
            if not (self.waits or self._machine.state.tasks_blocked):
                self._tasks_wait.clear()
                await self._tasks_wait.wait()
            await asyncio.sleep(BLOCK_INTERVAL_S)
            state = self._machine.state
            if not (changes := self.waits.changes(state)):
                continue
            executors = {row.executor: None for one in changes if (row := state.placements.get(one.placement))}
            try:
                await asyncio.gather(*map(self._proposer.propose_internal, changes))
            except (NoSpace, Rejected) as error:
                log.warning("tasks_not_blocked", reason=str(error))
                await asyncio.sleep(NO_SPACE_PAUSE_S)
            for uid in executors:
                if (session := self.sessions.get(uid)) is not None:
                    self.orders.send_blocked(session)
            self.wake()

    # ---- sessions

    async def open_session(self, hello: pb.Hello, caller: Caller) -> Session:
        """Admit an executor: register it or resume its incarnation, and queue all messages that it needs.

        Raises:
            Rejected: The executor is not admitted, for example because its name is taken.
            NotLeader, OutcomeUnknown: The executor should retry, perhaps on another master.
        """
        if hello.gone:
            return self._open_final_report(hello)
        if hello.cluster_id not in ("", self._raft.cluster_id):
            if hello.cluster_id != self._machine.state.restored_from:
                raise FailedPrecondition(_wrong_cluster(self._raft.cluster_id, hello.cluster_id))
            if hello.incarnation:  # an incarnation of the lost cluster: its tasks must stop
                session = Session(hello.uid, hello.incarnation, self.term)
                session.close(pb.LeaderMessage(expired=pb.Expired()))
                return session
        executor = self._machine.state.executors.get(hello.uid)
        if hello.incarnation:
            known = executor is not None and executor.alive and executor.incarnation == hello.incarnation
            if not known or not self._renew(hello.uid, hello.incarnation):
                session = Session(hello.uid, hello.incarnation, self.term)
                session.close(pb.LeaderMessage(expired=pb.Expired()))
                return session
            assert executor is not None
        else:
            executor = await self._register(hello)
            self._renew(executor.uid, executor.incarnation)
        if (old := self.sessions.pop(hello.uid, None)) is not None:
            old.close()
        session = Session(executor.uid, executor.incarnation, self.term, executor.name, self._turns)
        session.draining, session.relay, session.merges = hello.draining, caller.forwarded, hello.reads_more
        session.caller, session.key, session.machine = caller, hello.key[:KEY_BYTES], hello.machine[:64]
        self.sessions[executor.uid] = session
        self._welcome(session, executor, set(hello.held))
        origin = {"caller": caller.name} | ({"relay": session.relay} if session.relay else {})
        log.info(
            "session_opened", executor=executor.name, incarnation=executor.incarnation, held=len(hello.held), **origin
        )
        self.wake()
        return session

    @property
    def _stretch_ms(self) -> int:
        return self._leases.stretch_ms(self._machine.state)

    def log_ms(self) -> int:
        return self._proposer.now_ms()

    def lease_ages_ms(self) -> dict[str, int]:
        return self._leases.ages_ms(asyncio.get_running_loop().time())

    def lease_age_s(self) -> float:
        """See `Leases.age_s`."""
        return self._leases.age_s(asyncio.get_running_loop().time())

    def _renew(self, uid: str, incarnation: int) -> bool:
        return self._leases.grant(uid, incarnation, asyncio.get_running_loop().time(), self._stretch_ms)

    def _open_final_report(self, hello: pb.Hello) -> Session:
        """Open a session for the final report of a dead executor: its last results, then a goodbye that ends the
        incarnation. The reporter has killed all tasks, so there is no need to wait for the lease. Reports of ended
        incarnations are ignored."""
        if hello.cluster_id != self._raft.cluster_id:
            raise FailedPrecondition(_wrong_cluster(self._raft.cluster_id, hello.cluster_id))
        session = Session(hello.uid, hello.incarnation, self.term)
        executor = self._machine.state.executors.get(hello.uid)
        if executor is None or not executor.alive or executor.incarnation != hello.incarnation:
            session.close(pb.LeaderMessage(expired=pb.Expired()))
            return session
        old = self.sessions.get(hello.uid)
        if old is not None and old.incarnation == hello.incarnation:  # stop placing tasks on the executor
            del self.sessions[hello.uid]
            old.close()
        session.final_report = True
        return session

    async def _register(self, hello: pb.Hello) -> Executor:
        state = self._machine.state
        command = RegisterExecutor(
            uid=hello.uid,
            boot_id=hello.boot_id,
            name=hello.name,
            address=hello.address,
            slots=hello.slots,
            labels=dict(sorted(hello.labels.items())),
            version=hello.version,
            capacity=dict(sorted(hello.capacity.items())),
            location=hello.location,
        )
        old = state.executors.get(hello.uid)
        try:
            # refused here, so that the repeated attempts of a copy stay out of the log
            if old is not None and old.alive and old.address != hello.address:
                raise copy_error(old, command)
            executor = await self._proposer.propose_internal(command)
        except AlreadyExists as error:
            holder = self.sessions.get(state.names.get(hello.name, hello.uid))
            if holder is None or asyncio.get_running_loop().time() - holder.beat_at_s > SILENT_S:
                raise LeaseNotEnded(f"waiting for the end of an old lease: {error}") from None
            raise
        assert isinstance(executor, Executor)
        return executor

    def _welcome(self, session: Session, executor: Executor, held: set[int]) -> None:
        state = self._machine.state
        placements = [p for p in state.placements_on(executor.uid) if p.incarnation == executor.incarnation]
        lineage = state.lineage(self._raft.cluster_id)
        session.send(
            pb.LeaderMessage(
                welcome=pb.Welcome(
                    cluster_id=self._raft.cluster_id,
                    replaces=state.restored_from,
                    histories=[pb.History(id=one.id, after=one.after) for one in lineage],
                    # an open cluster may have clients of the previous release, which know only the top directory
                    store_dir=f"cluster-{lineage[-1].id}",
                    incarnation=executor.incarnation,
                    term=self.term,
                    ttl_ms=int(self._ttl_s * 1_000),
                    keepalive_ms=int(self._keepalive_s * 1_000),
                    stretch_ms=self._stretch_ms,
                    masters=self._masters,
                    access=self.orders.access(),
                    unknown=sorted(held - {p.id for p in placements}),
                )
            )
        )
        self.orders.assign(session, [p for p in placements if p.id not in held])
        self.orders.send_blocked(session)
        recall = recalled(state, self._proposer.now_ms()).get(executor.uid, ())
        ending: dict[str, list[int]] = {}
        for p in placements:
            job = state.jobs[p.job_id]
            if reason := CANCELED if job.closed else DRAINED if p.id in recall else interruption(job, p):
                ending.setdefault(reason, []).append(p.id)
        for reason, ids in ending.items():
            revoke = pb.Revoke(term=self.term, placements=sorted(ids), reason=reason)
            session.send(pb.LeaderMessage(revoke=revoke))
        if tasks := [revoked_tasks(p) for p in placements if p.revoked]:
            session.send(pb.LeaderMessage(revoke=pb.Revoke(term=self.term, tasks=tasks)))

    async def read_session(self, session: Session, messages: AsyncIterator[pb.ExecutorMessage]) -> None:
        """Process the messages of an executor until its stream ends."""
        pending: set[asyncio.Task[None]] = set()
        answering: asyncio.Task[None] | None = None
        async for message in messages:
            await self._turns.wait()
            if session.closed:
                return
            kind = message.WhichOneof("body")
            if kind == "heartbeat":
                self._take_heartbeat(session, message.heartbeat)
            elif kind == "events":
                if len(pending) >= BATCHES_PENDING_MAX:  # stop reading until a batch is committed
                    await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
                task = self._spawn(self._process_events(session, message.events))
                pending.add(task)
                task.add_done_callback(pending.discard)
            elif kind == "step_calls":
                self.steps.take(session, message.step_calls.calls)
            elif kind == "report":
                self.members.take_report(session, message.report)
            elif kind == "draining":
                session.draining = True
            elif kind == "held":
                placed = self._machine.state.on_executor.get(session.executor_uid, ())
                if not session.matches(placed, message.held.placements):
                    log.error("session_diverged", executor_uid=session.executor_uid)
                    session.close()  # the executor reconnects with a Hello and receives its complete state
            elif kind == "kept":
                if answering is None or answering.done():  # each may be large; the executor asks again later
                    answering = self._spawn(self._answer_kept(session, message.kept.job_uids))
            elif kind == "goodbye":
                await asyncio.gather(*pending)  # commit the last results first
                if not session.closed:
                    await self._expire_session(session)
                return

    def _take_heartbeat(self, session: Session, beat: pb.Heartbeat) -> None:
        now_s = asyncio.get_running_loop().time()
        session.take_heartbeat(beat, now_s)
        for command in self._builds.take_new(self._machine.state, session) if session.preparing else ():
            self._spawn(self._builds.note(command))
        if self._renew(session.executor_uid, session.incarnation):
            self._leases.confirm(session.executor_uid, beat.lease_left_ms / 1_000, now_s)
            hold = self.hold.grant(self._machine.state, now_s)
            grant = pb.LeaseGrant(seq=beat.seq, term=self.term, hold=hold, stretch_ms=self._stretch_ms)
            self._grants.append((session, grant))
            self._grants_wait.set()

    def job_deleted(self, uid: int) -> None:
        """Tell executors to remove the data of a job. An executor that misses the message asks later (`Kept`)."""
        self._spawn(self.orders.send_deleted(pb.Deleted(job_uids=[uid])))
        if self.blobs is not None:
            self.blobs.note_deletion(uid)

    async def _answer_kept(self, session: Session, uids: Sequence[int]) -> None:
        for start in range(0, len(uids), KEPT_AT_ONCE):
            try:
                deleted = await self._archive.deleted(list(uids[start : start + KEPT_AT_ONCE]))
            except TiflowError:
                return  # archived jobs are only in the database; the executor asks again
            if deleted:
                session.send(pb.LeaderMessage(deleted=pb.Deleted(job_uids=deleted)))
            await asyncio.sleep(WAIT_MIN_S)
            if session.closed:
                return

    async def _expire_session(self, session: Session) -> None:
        reason = "its agent died and its tasks were killed" if session.final_report else "it was shut down"
        command = ExpireExecutor(session.executor_uid, session.incarnation, reason, goodbye=not session.final_report)
        await self._expire(command)
        session.close(pb.LeaderMessage(expired=pb.Expired()))

    def close_session(self, session: Session) -> None:
        """Close a session whose stream has ended. The lease continues, because the executor may reconnect."""
        session.close()
        if self.sessions.get(session.executor_uid) is session:
            del self.sessions[session.executor_uid]
            log.info("session_closed", executor_uid=session.executor_uid, incarnation=session.incarnation)

    def _spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def _process_events(self, session: Session, events: pb.Events) -> None:
        """Propose a batch of events and acknowledge it once it is committed. Batches are proposed and acknowledged in
        order."""
        state = self._machine.state
        # `apply` ignores events about the tasks of other executors, but the steps before it would not
        uid, placed = session.executor_uid, state.placements.get
        own = [one for one in events.events if (row := placed(one.placement)) is None or row.executor == uid]
        command = TaskEvents(uid, session.incarnation, tuple(map(task_event, own)))
        self.members.record_ends(command.events)
        traced = self.traces.reported(uid, own) if self.traces else ()
        self.placing.times.record(state, own)
        await session.can_propose.wait()
        try:
            self.placing.place_next(command)
            await self._propose_events(session, command)
        except (Unavailable, OutcomeUnknown):
            session.close(_redirect(self._raft))  # the executor reconnects and sends the batch again
            return
        except Rejected as error:
            # acknowledge the batch, or the executor would resend it forever
            log.error("events_rejected", throttle="events", executor_uid=session.executor_uid, reason=str(error))
        finally:
            if self.traces:
                self.traces.end(traced)
        has_tasks = session.executor_uid in self._machine.state.on_executor  # then it has more to report
        session.send(pb.LeaderMessage(events_ack=pb.EventsAck(seq=events.seq)), urgent=has_tasks)
        self.wake()

    def _uid_of(self, event: TaskEvent) -> int:
        placement = self._machine.state.placements.get(event.placement)
        return placement.uid if placement is not None else 0

    async def _propose_events(self, session: Session, command: TaskEvents) -> None:
        """Propose events, and retry while the disk is full. Later batches of the session wait in the meantime.
        Closing the session instead would make the executor lose its lease."""
        waited = False
        try:
            while True:
                try:
                    await self._faults.propose(
                        command.events, lambda events: replace(command, events=events), self._uid_of
                    )
                    return
                except NoSpace:
                    if session.closed or not (waited or session.can_propose.is_set()):
                        raise
                    waited = True
                    session.can_propose.clear()
                    await asyncio.sleep(NO_SPACE_PAUSE_S)
        finally:
            if waited:
                session.can_propose.set()

    async def _grant_leases(self) -> None:
        """Acknowledge heartbeats, each after a majority round that began after its receipt: a leader that was paused
        and replaced must not renew a lease that its successor lets expire."""
        while True:
            await self._grants_wait.wait()
            await asyncio.sleep(
                GRANT_GATHER_S + min(GATHER_PER_STRETCH * self._stretch_ms / 1_000, self._keepalive_s / 2)
            )
            self._grants_wait.clear()
            grants, self._grants = self._grants, []
            await self._raft.barrier()
            wall_ms = self._proposer.wall_ms()
            for session, grant in grants:
                grant.wall_ms = wall_ms
                session.send(pb.LeaderMessage(lease_grant=grant))


def _wrong_cluster(own: str, other: str) -> str:
    return (
        f"this is cluster {own}, but the executor belongs to {other}; join must list masters of one cluster only; if "
        "the masters have lost their data, restore them and restart the executor"
    )


def _redirect(raft: RaftNode) -> pb.LeaderMessage:
    leader = raft.leader
    address = leader.address if leader is not None and not raft.is_leader else ""
    return pb.LeaderMessage(redirect=pb.Redirect(leader=address))
