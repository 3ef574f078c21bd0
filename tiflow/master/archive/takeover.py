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
from msgspec import MsgspecError, msgpack

from tiflow.config.master import MasterConfig
from tiflow.daemon.tasks import Scope
from tiflow.errors import FailedPrecondition, Rejected, TiflowError, Unavailable
from tiflow.master.replica.clocks import check_clock_for_restore
from tiflow.master.replica.proposer import Proposer
from tiflow.meta.queries import History
from tiflow.meta.records import JobRow
from tiflow.meta.schema import UnknownSchema
from tiflow.meta.tables import reason
from tiflow.meta.takeover import LostCluster, adopt, find, foreign_jobs
from tiflow.sched.apply.archiving.prune import has_had_jobs
from tiflow.sched.apply.machine import Machine
from tiflow.sched.state.commands import CancelJob, PlaceTasks, PruneJobs, RestoreJob
from tiflow.sched.state.model import JobState
from tiflow.spec.follow_ups import all_groups
from tiflow.spec.keys import FENCES_PER_MS
from tiflow.spec.model import SECRET_FILE, GroupSpec, JobSpec, Python

RETRY_S = 0.5
CHECK_S_MAX = 2.0  #: a new cluster waits this long for its database before it accepts jobs
JOBS_AT_ONCE = 20
SUBMISSIONS_AT_ONCE = 1_000

T = TypeVar("T")
log = structlog.get_logger()


class Takeover:
    """Belongs to the leader of one term. Methods raise FailedPrecondition if this cluster cannot use the database,
    and other TiflowErrors if the leadership is lost."""

    def __init__(
        self,
        config: MasterConfig,
        engine: sa.Engine,
        cluster_id: str,
        machine: Machine,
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
        if state.restored_from:
            if not state.persisted:
                await self._take_over(required=True)
        elif has_had_jobs(state):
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
        if has_had_jobs(self._machine.state):  # an exit would stop these jobs, too
            log.error(
                "jobs_not_restored", jobs=jobs, reason="this cluster accepted jobs before it reached the database"
            )
            return
        raise FailedPrecondition(
            f"data-dir = {self._config.data_dir}: has no jobs, but the metadata database has unfinished jobs of "
            f"another cluster ({jobs}); use the data directories of that cluster; or, if they are lost, start "
            "all masters with --restore-from-metadata; or give this cluster its own database ([metadata] url)"
        )

    async def _take_over(self, *, required: bool) -> None:
        while True:
            lost = await _retry_while_unavailable(partial(find, self._engine, self._cluster_id, required=required))
            if lost is None or await self._import(lost):
                break
            await asyncio.sleep(RETRY_S)
        state = self._machine.state
        if state.restored_from:
            await self._proposer.propose(PruneJobs(state.revision))  # sets `persisted`: the takeover is complete

    async def _import(self, lost: LostCluster) -> bool:
        """Import the jobs. Return False if the database has changed in the meantime."""
        state = self._machine.state
        if state.restored_from not in ("", lost.cluster_id):
            raise FailedPrecondition(
                f"the metadata database belongs to cluster {lost.cluster_id}, but this cluster was restoring jobs of "
                f"cluster {state.restored_from}: another cluster has taken over the database; stop one of the two"
            )
        check_clock_for_restore(self._config, self._proposer.wall_ms(), lost.next_fence // FENCES_PER_MS)
        await self._proposer.propose(RestoreJob(lost.cluster_id, lost.floor, origin=lost.origin))
        await self._proposer.propose(PlaceTasks((), first_id=lost.next_fence))
        history = History(self._engine, lost.cluster_id)
        ended = await asyncio.to_thread(history.submissions, state.bounds.clients_max)
        for start in range(0, len(ended), SUBMISSIONS_AT_ONCE):
            part = tuple(ended[start : start + SUBMISSIONS_AT_ONCE])
            await self._proposer.propose(RestoreJob(lost.cluster_id, lost.floor, ended=part))
        uids: dict[int, int] = {}
        for start in range(0, len(lost.jobs), JOBS_AT_ONCE):
            rows = lost.jobs[start : start + JOBS_AT_ONCE]
            async with Scope("takeover") as scope:
                tasks = {row.uid: scope.spawn(self._restore(row, lost), expected=(TiflowError,)) for row in rows}
                for old_uid, task in tasks.items():
                    if new_uid := await task:
                        uids[old_uid] = new_uid
        if not await _retry_while_unavailable(partial(adopt, self._engine, lost, self._cluster_id, uids)):
            return False
        stopped = [row.id for row in lost.jobs if row.uid not in uids or state.jobs[row.id].restore_note]
        log.warning(
            "jobs_restored",
            lost_cluster_id=lost.cluster_id,
            revision=lost.floor,
            jobs=len(uids),
            cannot_continue=len(stopped),
        )
        return True

    async def _restore(self, row: JobRow, lost: LostCluster) -> int:
        """Restore one job and return its new uid. Return 0 if that fails, so that the other jobs can continue."""
        try:
            spec = msgpack.decode(row.spec, type=JobSpec)
        except MsgspecError as error:
            why = f"its spec cannot be read ({error})" if row.spec else "the database had rejected its spec"
            log.error("job_cannot_continue", job_id=row.id, reason=why)
            return 0
        command = restore_command(row, spec, lost)
        try:
            await self._proposer.propose(command)
        except Rejected as error:
            log.error("job_cannot_continue", job_id=row.id, reason=str(error))
            return 0
        if command.reason:
            log.error("job_cannot_continue", job_id=row.id, reason=command.reason)
        uid = self._machine.state.jobs[row.id].uid
        if row.state == JobState.CANCELING:
            await self._proposer.propose(CancelJob(row.id))
        return uid


def restore_command(row: JobRow, spec: JobSpec, lost: LostCluster) -> RestoreJob:
    note = "" if row.state == JobState.CANCELING else why_it_cannot_continue(spec)
    return RestoreJob(
        lost.cluster_id,
        lost.floor,
        spec=spec,
        token=row.token,
        submitted_at_ms=row.submitted_at_ms,
        paused=bool(note) or row.state in (JobState.PAUSING, JobState.PAUSED),
        reason=note,
        key=row.job_key,
        failures_reported=row.failures_reported,
    )


def why_it_cannot_continue(spec: JobSpec) -> str:
    """Describe what a job needs besides its spec, with the remedy. Return "" if it needs nothing."""
    groups = list(all_groups(spec))
    reasons = []
    if spec.durable:
        reasons.append("its steps are lost, so resuming it repeats all of them")
    if spec.is_pool:
        reasons.append("its calls and their results are lost; cancel it, and run its program again")
    apps = set(map(_app_of, groups)) - {""}
    if apps:
        reasons.append(f"its app is lost; deploy {', '.join(sorted(apps))} again before you resume it")
    if any(map(_has_uploads, groups)):
        reasons.append("its uploaded code or data is lost unless an executor still has it; otherwise submit it again")
    secrets = {name for group in groups for name in group.secrets.values() if not name.startswith(SECRET_FILE)}
    if secrets:
        reasons.append(f"its secrets are lost; store {', '.join(sorted(secrets))} again before you resume it")
    limits = [use.limit for group in groups for use in group.limits]
    undefined = {limit.name for limit in limits} - {limit.name for limit in limits if not limit.is_reference}
    if undefined:
        reasons.append(f"its limits are lost; define {', '.join(sorted(undefined))} again, or it runs without them")
    return "; ".join(reasons)


def _app_of(group: GroupSpec) -> str:
    """Return the name of the app whose function a group calls; "" if there is no such app."""
    if isinstance(group.work, Python):
        return group.work.deployed.partition("/")[0]
    return ""


def _has_uploads(group: GroupSpec) -> bool:
    """Whether a group needs blobs that a deploy cannot restore, such as the large arguments of a call by name."""
    if _app_of(group):
        return any(attachment.stop for attachment in group.attachments)
    return bool(group.attachments)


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
