"""Builds the parts of the leader for one term, and runs them."""

import asyncio
from collections.abc import Coroutine, Iterator
from time import monotonic
from typing import Any, NoReturn

import structlog

from tiflow.daemon.tasks import first
from tiflow.errors import (
    NoSpace,
    Rejected,
    TiflowError,
)
from tiflow.master.archive.archive import Archive
from tiflow.master.auth.identity import MasterIdentity
from tiflow.master.auth.secret_store import SecretStore
from tiflow.master.blobs.replicator import BlobReplicator
from tiflow.master.leader.blocked_tasks import Waits
from tiflow.master.leader.dispatch import Dispatcher
from tiflow.master.leader.executors.executor_leases import ExecutorLeases
from tiflow.master.leader.executors.registration import Registration
from tiflow.master.leader.executors.session_reader import SessionReader
from tiflow.master.leader.executors.task_reports import TaskReports
from tiflow.master.leader.items import ItemReader
from tiflow.master.leader.job_faults import JobFaults
from tiflow.master.leader.placement import Placer
from tiflow.master.leader.pool_leases import PoolLeases
from tiflow.master.leader.progress import ProgressTracker
from tiflow.master.leader.releaser import Releaser
from tiflow.master.leader.schedules import ScheduleRunner
from tiflow.master.leader.scheduling_loop import NO_SPACE_PAUSE_S, SchedulingLoop, restore_delay_ms
from tiflow.master.leader.steps import StepRequests
from tiflow.master.leader.term import Term
from tiflow.master.leader.watchers import Watchers
from tiflow.master.replica.comparison import Comparison
from tiflow.master.replica.replica import Replica
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.rpc.api import Task

BLOCK_INTERVAL_S = 0.025  #: interval at which waiting tasks are blocked and unblocked, in seconds

log = structlog.get_logger()


class Leader:
    """Everything that exists only while this master leads. All of it is volatile, and each term rebuilds it from the
    replicated state. A `Leader` is created once the first entry of its term is applied."""

    def __init__(
        self,
        number: int,
        replica: Replica,
        archive: Archive,
        identity: MasterIdentity,
        secrets: SecretStore,
        comparison: Comparison,
    ) -> None:
        self.term = term = Term(number, replica)
        self.sessions = term.sessions
        self._machine = replica.machine
        self._proposer = replica.proposer
        self._comparison = comparison
        now_s = asyncio.get_running_loop().time
        faults = JobFaults(replica.proposer)
        masters = tuple(member.address for member in replica.members)

        self.leases = ExecutorLeases(term)
        self.pool_leases = PoolLeases(now_s)
        self.waits = Waits(replica.raft.cluster_id, now_s)
        self.watchers = Watchers()
        self.blobs = BlobReplicator(replica, term.sessions, archive)
        self.progress = ProgressTracker(replica.machine, self.watchers)
        self.items = ItemReader(replica.machine, term.sessions, replica.channels)

        # from the state to the executors
        self.dispatcher = Dispatcher(term, faults, identity, secrets)
        self.placer = Placer(term, self.dispatcher, faults, self.blobs.catalog.holders, self._is_placement_paused)
        self._releaser = Releaser(term)
        self._loop = SchedulingLoop(
            term,
            self.leases,
            self.pool_leases,
            ScheduleRunner(term, self.items),
            self.placer,
            self.dispatcher,
            self._releaser,
        )

        # from the executors to the state
        self.registration = Registration(term, self.leases, self.dispatcher, masters)
        reports = TaskReports(term, self.placer, self.watchers, faults)
        steps = StepRequests(term, self.watchers, archive, self.waits, self.placer)
        self.session_reader = SessionReader(term, self.leases, reports, steps, self.progress, archive)

    def wake(self) -> None:
        """Wake the scheduling loop, because there may be work."""
        self.term.wake()

    async def run(self) -> None:
        """Lead until canceled, or until the leadership is found to be lost."""
        self.leases.table.begin_term(self._machine.state, asyncio.get_running_loop().time())
        self.pool_leases.begin_term(self._machine.state)
        async with self.term.tasks:
            try:
                await first(*self._loops())
            except TiflowError as error:
                log.info("leadership_ended", term=self.term.number, reason=str(error))
            finally:
                redirect = self.term.redirect()
                for session in list(self.sessions.values()):
                    session.close(redirect)
                self.sessions.clear()

    def _loops(self) -> Iterator[Coroutine[Any, Any, NoReturn]]:
        """Yield the loops of a term. A loop that returned would end the term, so their type forbids it."""
        yield self._loop.run()
        yield self._releaser.run()
        yield self.leases.grant()
        yield self._block_tasks()
        yield self.blobs.run()

    def _is_placement_paused(self) -> bool:
        if self._comparison.undecided:
            return True
        return restore_delay_ms(self._machine.state, self.leases, self._proposer.now_ms()) > 0

    def job_deleted(self, uid: int) -> None:
        """Tell executors to remove the data of a job. An executor that misses the message asks later (`Kept`)."""
        self.term.spawn(self.dispatcher.send_deleted(pb.Deleted(job_uids=[uid])))

    # ---- tasks that wait for other jobs

    def record_wait(self, task: Task, job_uid: int) -> None:
        """See `Waits.record_wait` and `GpuRefusals.check_deadlock`."""
        self.waits.record_wait(self._machine.state, task, job_uid)
        if self.placer.gpus and (waiter := self.waits.waiter(task, job_uid)):
            self.placer.gpus.check_deadlock(self._machine.state, waiter, self.waits.awaited(), monotonic())

    async def _block_tasks(self) -> NoReturn:
        """Block tasks while they wait, so that they hold no slot."""
        while True:
            if not (self.waits or self._machine.state.tasks_blocked):
                self.waits.added.clear()
                await self.waits.added.wait()
            await asyncio.sleep(BLOCK_INTERVAL_S)
            state = self._machine.state
            changes = self.waits.changes(state)
            if not changes:
                continue
            rows = (state.placements.get(one.placement) for one in changes)
            executors = {row.executor: None for row in rows if row}
            try:
                await asyncio.gather(*map(self._proposer.propose_internal, changes))
            except (NoSpace, Rejected) as error:
                log.warning("tasks_not_blocked", reason=str(error))
                await asyncio.sleep(NO_SPACE_PAUSE_S)
            for uid in executors:
                session = self.sessions.get(uid)
                if session is not None:
                    self.dispatcher.send_blocked(session)
            self.wake()
