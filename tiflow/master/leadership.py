"""Follows the role of this master in Raft, and runs a `Leader` for each term in which this master leads."""

import asyncio
import contextlib

import structlog

from tiflow.daemon.pacing import give_way, in_slices
from tiflow.daemon.tasks import Scope
from tiflow.errors import OutcomeUnknown, TiflowError, Unavailable
from tiflow.master.api.handlers import Services
from tiflow.master.archive.archive import Archive
from tiflow.master.context import Context
from tiflow.master.leader.leader import Leader
from tiflow.master.replica.clock_reader import ClockReader
from tiflow.master.replica.clock_skew import check_clock_for_restore
from tiflow.sched.actions.admin.cluster import name_history
from tiflow.sched.actions.recovery import backups
from tiflow.sched.actions.recovery.outages import Gap
from tiflow.sched.state.state import State
from tiflow.spec.idempotency_keys import FENCES_PER_MS

LEAD_RETRY_S = 0.05  #: pause before this master leads again in the same term, in seconds
TRANSFER_S_MAX = 2.0
#: A new leader reads the whole state in slices, but first it leaves this time to the returning executors and clients.
TAKEOVER_S = 1.0
PROGRESS_CALLS = 50_000  #: a restore logs its progress whenever it has failed this many calls

log = structlog.get_logger()


class Leadership:
    def __init__(self, context: Context, services: Services) -> None:
        self._context = context
        self._services = services
        self._raft = context.raft
        self._clock_reader = ClockReader(context.machine, context.proposer, context.clocks)
        self._roles: asyncio.Queue[tuple[str, int]] = asyncio.Queue()  #: changes of the role, with their terms

    async def run(self) -> None:
        """Run a `Leader` whenever this master leads, until canceled. An error in the leader stops this master,
        because a leader that does nothing would block the whole cluster."""
        self._raft.on_role(lambda role, term: self._roles.put_nowait((role, term)))
        if self._raft.is_leader:
            self._roles.put_nowait(("leader", self._raft.term))
        role, term = await self._roles.get()
        while True:
            log.info("role_changed", role=role, term=term)
            async with Scope("role") as tasks:
                if role == "leader":
                    tasks.spawn(self._lead(term))
                role, term = await self._roles.get()

    async def transfer(self) -> None:
        """Transfer the leadership to an up-to-date follower, so that a planned stop needs no election."""
        if self._raft.is_leader and self._context.replica.other_members:
            with contextlib.suppress(TiflowError, TimeoutError):
                async with asyncio.timeout(TRANSFER_S_MAX):
                    await self._raft.transfer()

    async def _lead(self, term: int) -> None:
        while self._raft.is_leader and self._raft.term == term:
            gap = await self._clock_reader.measure_gap()
            async with self._context.proposer.leading(gap.confirmed_ms), contextlib.AsyncExitStack() as stack:
                try:
                    archive = await self._prepare(term, gap, stack)
                except (Unavailable, OutcomeUnknown) as error:
                    log.info("leadership_ended", term=term, reason=str(error))
                else:
                    await self._run_leader(term, archive)
            await asyncio.sleep(LEAD_RETRY_S)

    async def _prepare(self, term: int, gap: Gap, stack: contextlib.AsyncExitStack) -> Archive:
        """Do what must be done before the first request of a term. Return the archive, whose loops run until `stack`
        is left. Raises Unavailable, OutcomeUnknown."""
        context = self._context
        if _has_unnamed_history(context.state):
            restored_ms = max(context.state.clock.wall_ms, context.state.next_uid // FENCES_PER_MS)
            check_clock_for_restore(context.config, context.proposer.wall_ms(), restored_ms)
        await self._services.masters.upgrade.set_first_format()
        self._clock_reader.begin_term(gap)
        context.restoring = True
        try:
            archive = await stack.enter_async_context(self._services.storage.leading(term))
            if _has_unnamed_history(context.state):
                await self._finish_restore()
            await self._services.open_join.decide()
            await context.secrets.fetch_keys()
        finally:
            context.restoring = False
        return archive

    async def _finish_restore(self) -> None:
        """Fail the calls that must not repeat after a restore. Requests wait for this, so archiving is put off."""
        state, proposer = self._context.state, self._context.proposer
        in_doubt, wall_ms = backups.calls_in_doubt(state), proposer.wall_ms()
        uids = [uid async for uid in in_slices(in_doubt) if backups.failure_of(state, uid, wall_ms)]
        size = state.bounds.slice_rows
        with proposer.postponing_archiving():
            for start in range(0, len(uids), size):
                if start % PROGRESS_CALLS < size:
                    log.info("failing_unrepeatable_calls", done=start, count=len(uids))
                await proposer.propose_internal(backups.fail_unrepeatable, uids[start : start + size])
            await proposer.propose_internal(name_history)

    async def _run_leader(self, term: int, archive: Archive) -> None:
        """Lead until the leadership is lost."""
        context = self._context
        give_way(TAKEOVER_S)
        leader = Leader(term, context.replica, archive, context.identity, context.secrets)
        context.set_leader(leader, archive)
        try:
            async with Scope("leader") as scope:
                scope.spawn(self._services.storage.backups.run())  # only now: the leader knows where the blobs are
                scope.spawn(self._services.masters.upgrade.run())
                scope.spawn(self._clock_reader.run())
                scope.spawn(self._services.alerts.announce())
                await leader.run()
        finally:
            context.set_leader(None)


def _has_unnamed_history(state: State) -> bool:
    """Whether the cluster was restored, and has had no leader since."""
    return any(not history.id for history in state.cluster_row.histories)
