"""The first leader of a new cluster takes over the jobs of a lost one, or refuses to run without them.

A takeover has three steps: log the unfinished jobs, assign the database to this cluster, and log that the takeover is
complete. No request is served and no task is placed before the last step. Each step can be repeated, so if a leader
fails halfway, the next one starts from the beginning.
"""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import TypeVar

import sqlalchemy as sa
import structlog
from msgspec import msgpack

from tiflow.config.master import MasterConfig
from tiflow.daemon.tasks import Scope
from tiflow.errors import FailedPrecondition, Rejected, Unavailable
from tiflow.master.archive import rows
from tiflow.master.replica.clock_skew import check_clock_for_restore
from tiflow.master.replica.machine import ReplicaMachine
from tiflow.master.replica.proposer import Proposer
from tiflow.meta.connection import reader_of
from tiflow.meta.job_records import PAGE_JOBS
from tiflow.meta.rebuild import LostCluster, adopt, find, foreign_jobs
from tiflow.meta.records import JobRecord
from tiflow.meta.schema import UnknownSchema
from tiflow.meta.sql import chunks, reason
from tiflow.sched.actions.recovery import rebuild
from tiflow.sched.state.cluster import Receipt
from tiflow.spec.idempotency_keys import FENCES_PER_MS
from tiflow.views.alerts import CLUSTER_IS_PAUSED

RETRY_S = 0.5
CHECK_S_MAX = 2.0  #: a new cluster waits this long for its database before it accepts jobs

_decode_receipt = msgpack.Decoder(Receipt).decode
T = TypeVar("T")
log = structlog.get_logger()


class Takeover:
    """Imports the jobs of a lost cluster from the metadata database. Methods raise FailedPrecondition if this cluster
    cannot use the database, and other TiflowErrors if the leadership is lost."""

    def __init__(
        self,
        config: MasterConfig,
        engine: sa.Engine,
        cluster_id: str,
        machine: ReplicaMachine,
        proposer: Proposer,
    ) -> None:
        self._config = config
        self._engine = engine
        self._cluster_id = cluster_id
        self._machine = machine
        self._proposer = proposer

    async def run(self, scope: Scope, *, wanted: bool) -> None:
        """Return once this cluster may accept jobs.

        The cluster takes over the jobs of a lost cluster if `wanted` is set, if `metadata.on-lost-data` asks for it,
        or if an earlier leader began a takeover. Otherwise a new cluster checks that no jobs were lost. Scheduling
        must work without the database, so that check continues in `scope` if the database is down."""
        state = self._machine.state
        if state.cluster_row.restored_from:
            if state.cluster_row.is_restoring:
                await self._take_over(required=True)
        elif rebuild.has_had_jobs(state):
            if wanted:
                log.warning("restore_ignored", reason="this cluster already has jobs")
        elif wanted or self._config.metadata.on_lost_data == "restore":
            await self._take_over(required=wanted)
        else:
            await asyncio.wait([scope.spawn(self._refuse_if_data_is_lost())], timeout=CHECK_S_MAX)

    async def _refuse_if_data_is_lost(self) -> None:
        count = partial(foreign_jobs, self._engine, self._cluster_id)
        jobs = await _retry_while_unavailable(count, "metadata_check_delayed")
        if not jobs:
            return
        if rebuild.has_had_jobs(self._machine.state):  # an exit would stop these jobs, too
            log.error(
                "jobs_not_restored", jobs=jobs, reason="this cluster accepted jobs before it reached the database"
            )
            return
        raise FailedPrecondition(
            f"data-dir = {self._config.data_dir}: has no jobs, but the metadata database has unfinished jobs of "
            f"another cluster ({jobs}); use the data directories of that cluster; or, if they are lost, stop all "
            "executors and start all masters with --restore-from-metadata; or give this cluster its own database "
            "([metadata] url)"
        )

    async def _take_over(self, *, required: bool) -> None:
        while True:
            lost = await _retry_while_unavailable(partial(find, self._engine, self._cluster_id, required=required))
            if lost is None or await self._import(lost):
                break
            await asyncio.sleep(RETRY_S)
        if self._machine.state.cluster_row.is_restoring:
            await self._proposer.propose(rebuild.finish)

    async def _import(self, lost: LostCluster) -> bool:
        """Import the jobs of a lost cluster. Return False if the metadata database has changed in the meantime."""
        state = self._machine.state
        restored_from = state.cluster_row.restored_from
        if restored_from not in ("", lost.cluster_id):
            raise FailedPrecondition(
                f"the metadata database belongs to cluster {lost.cluster_id}, but this cluster was restoring jobs of "
                f"cluster {restored_from}: another cluster has taken over the database; stop one of the two"
            )
        check_clock_for_restore(self._config, self._proposer.wall_ms(), lost.next_fence // FENCES_PER_MS)
        await self._proposer.propose(rebuild.begin, lost.cluster_id, lost.origin, lost.next_fence)
        history = reader_of(self._engine, lost.cluster_id)
        for part in chunks(await asyncio.to_thread(history.receipts, state.bounds.receipts_max)):
            await self._proposer.propose(rebuild.restore_receipts, list(map(_decode_receipt, part)))

        uids = await asyncio.to_thread(history.unfinished)
        unrestored: list[int] = []
        done = 0
        while done < len(uids):
            records = await asyncio.to_thread(history.records, uids[done : done + PAGE_JOBS])
            done += len(records)
            # The actions are queued in the order of the uids, so the source of an input comes first.
            for record, obstacle in zip(records, await asyncio.gather(*map(self._restore, records)), strict=True):
                if obstacle and record.job is not None and record.uid not in state.calls:
                    log.error("job_cannot_continue", job_id=record.job.id, reason=obstacle)
                    unrestored.append(record.uid)
        if not await _retry_while_unavailable(partial(adopt, self._engine, lost, self._cluster_id, unrestored)):
            return False
        jobs = len(uids) - len(unrestored)
        log.warning("jobs_restored", lost_cluster_id=lost.cluster_id, jobs=jobs, cannot_continue=len(unrestored))
        log.warning("cluster_paused", reason=CLUSTER_IS_PAUSED)
        return True

    async def _restore(self, record: JobRecord) -> str:
        """Restore one job, and return why it cannot continue. A job that fails must not keep the others back."""
        try:
            job_rows = rows.unpack(record)
        except Unavailable as error:
            return str(error)
        try:
            await self._proposer.propose_internal(rebuild.restore_job, job_rows)
        except Rejected as error:
            return str(error)
        return ""


async def _retry_while_unavailable(work: Callable[[], T], event: str = "restore_delayed") -> T:
    """Run `work` in a thread, and retry while the database is unavailable."""
    logged = ""
    while True:
        try:
            return await asyncio.to_thread(work)
        except (sa.exc.SQLAlchemyError, Unavailable, UnknownSchema) as error:
            text = reason(error)
            if text != logged:
                logged = text
                log.warning(event, reason=text)
        await asyncio.sleep(RETRY_S)
