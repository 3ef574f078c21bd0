"""The first leader of a new cluster takes over the jobs of a lost one, or refuses to run without them."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

import sqlalchemy as sa
import structlog
from msgspec import MsgspecError, msgpack

from tiflow.config.master import MasterConfig
from tiflow.errors import FailedPrecondition, Rejected, Unavailable
from tiflow.master.archive.rows import metadata_url
from tiflow.master.replica.proposer import Proposer
from tiflow.meta.records import JobRow
from tiflow.meta.schema import NewerSchema
from tiflow.meta.tables import open_engine, reason
from tiflow.meta.takeover import LostCluster, adopt, find, foreign_jobs
from tiflow.raft.node import RaftNode
from tiflow.sched.apply.machine import Machine
from tiflow.sched.state.commands import CancelJob, RestoreJob
from tiflow.sched.state.model import JobState
from tiflow.spec.model import JobSpec

RETRY_S = 0.5
CHECK_S_MAX = 2.0  #: a new cluster waits this long for its database before it accepts jobs
JOBS_AT_ONCE = 100

T = TypeVar("T")
log = structlog.get_logger()


async def lead_unless_data_is_lost(
    config: MasterConfig,
    cluster_id: str,
    machine: Machine,
    lead: Callable[[], Coroutine[Any, Any, None]],
    *,
    restore: bool,
) -> None:
    """Run `lead`. Raises FailedPrecondition if this cluster is empty and its database has unfinished jobs of another
    one. Scheduling must work without the database, so the check continues in the background if that is down."""
    state, metadata = machine.state, config.metadata
    if restore or metadata.on_lost_data == "restore" or not metadata.url or state.persisted or state.restored_from:
        await lead()
        return
    tasks = [asyncio.create_task(_check_database(config, cluster_id, machine))]
    try:
        for task in (await asyncio.wait(tasks, timeout=0 if state.jobs else CHECK_S_MAX))[0]:
            task.result()
        tasks.append(asyncio.create_task(lead()))
        await asyncio.gather(*tasks)
    finally:
        for task in tasks:
            if not task.cancelling():  # a second cancellation would interrupt its cleanup
                task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def _check_database(config: MasterConfig, cluster_id: str, machine: Machine) -> None:
    engine = open_engine(config.metadata.url)
    try:
        jobs = await _retry_while_unavailable(lambda: foreign_jobs(engine, cluster_id), "metadata_check_delayed")
    finally:
        engine.dispose()
    if jobs and (machine.state.jobs or machine.state.deleted):  # an exit would stop these jobs, too
        log.error("jobs_not_restored", jobs=jobs, reason="this cluster accepted jobs before it reached the database")
    elif jobs:
        raise FailedPrecondition(
            f"data-dir = {config.data_dir}: has no jobs, but the metadata database has unfinished jobs of another "
            f"cluster ({jobs}); use the data directories of that cluster; or, if they are lost, start all masters "
            "with --restore-from-metadata; or give this cluster its own database ([metadata] url)"
        )


async def take_over(
    config: MasterConfig, raft: RaftNode, machine: Machine, proposer: Proposer, *, wanted: bool
) -> None:
    """Take over the jobs of a lost cluster, before any task is placed. If a leader fails halfway, the next one
    continues. Unless `wanted` or `metadata.on-lost-data` asks for it, only a takeover that has begun is completed.
    Raises FailedPrecondition (this cluster cannot take over the database), TiflowError (leadership was lost)."""
    state = machine.state
    required = wanted or bool(state.restored_from)
    if state.persisted or not (required or (config.metadata.url and config.metadata.on_lost_data == "restore")):
        return
    if not state.restored_from and (state.jobs or state.deleted):
        log.warning("restore_ignored", reason="this cluster already has jobs")
        return
    engine = open_engine(metadata_url(config))
    try:
        while True:
            lost = await _retry_while_unavailable(lambda: find(engine, raft.cluster_id, required=required))
            if lost is None or await _import(engine, lost, raft, machine, proposer):
                return
            await asyncio.sleep(RETRY_S)
    finally:
        engine.dispose()


async def _import(engine: sa.Engine, lost: LostCluster, raft: RaftNode, machine: Machine, proposer: Proposer) -> bool:
    """Import the jobs. Return False if the database has changed in the meantime."""
    if machine.state.restored_from not in ("", lost.cluster_id):
        raise FailedPrecondition(
            f"the metadata database belongs to cluster {lost.cluster_id}, but this cluster was restoring jobs of "
            f"cluster {machine.state.restored_from}: another cluster has taken over the database; stop one of the two"
        )
    await proposer.propose(RestoreJob(lost.cluster_id, lost.floor))
    for first in range(0, len(lost.jobs), JOBS_AT_ONCE):
        rows = lost.jobs[first : first + JOBS_AT_ONCE]
        await asyncio.gather(*(_restore(row, lost, proposer) for row in rows))
    jobs = machine.state.jobs
    uids = {row.uid: jobs[row.id].uid for row in lost.jobs if row.id in jobs and jobs[row.id].token == row.token}
    if not await _retry_while_unavailable(lambda: adopt(engine, lost, raft.cluster_id, uids)):
        return False
    log.warning("jobs_restored", lost_cluster_id=lost.cluster_id, revision=lost.floor, jobs=len(uids))
    return True


async def _restore(row: JobRow, lost: LostCluster, proposer: Proposer) -> None:
    try:
        spec = msgpack.decode(row.spec, type=JobSpec)
    except MsgspecError as error:  # one unreadable job must not block the others
        why = f"its spec cannot be read ({error})" if row.spec else "the database had rejected its spec"
        log.error("restore_refused", job_id=row.id, uid=row.uid, reason=why)
        return
    try:
        await proposer.propose(
            RestoreJob(
                lost.cluster_id,
                lost.floor,
                spec=spec,
                token=row.token,
                submitted_at_ms=row.submitted_at_ms,
                # the steps of a durable job were lost with the cluster, and it must not repeat them unasked
                paused=spec.durable or row.state in (JobState.PAUSING, JobState.PAUSED),
            )
        )
        if row.state == JobState.CANCELING:
            await proposer.propose(CancelJob(row.id))
    except Rejected as error:
        log.error("restore_refused", job_id=row.id, uid=row.uid, reason=str(error))


async def _retry_while_unavailable(work: Callable[[], T], event: str = "restore_delayed") -> T:
    """Run `work` in a thread, and retry while the database is unavailable."""
    logged = ""
    while True:
        try:
            return await asyncio.to_thread(work)
        except (sa.exc.SQLAlchemyError, Unavailable, NewerSchema) as error:
            if (text := reason(error)) != logged:
                logged = text
                log.warning(event, reason=text)
        await asyncio.sleep(RETRY_S)
