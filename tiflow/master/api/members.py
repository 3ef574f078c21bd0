"""The service for long-running jobs: requests of their users, and of their job masters and workers."""

import asyncio
from collections.abc import Sequence
from contextlib import nullcontext

import grpc
from msgspec.structs import replace

from tiflow.daemon.offload import offload
from tiflow.errors import FailedPrecondition, InvalidArgument, NoSpace, NotFound, OutcomeUnknown, Unavailable
from tiflow.framework.port import CHECK_UPDATE, MASTER, RESTARTED
from tiflow.master.api.jobs import JobService
from tiflow.master.api.repairs import RepairService
from tiflow.master.archive.archive import Archive
from tiflow.master.archive.checkpoints import INLINE_BYTES_MAX, ResolvedOwner
from tiflow.master.context import Context
from tiflow.master.leader.scheduling_loop import NO_SPACE_PAUSE_S
from tiflow.master.replica.retry_defaults import with_retry_policy
from tiflow.rpc import api
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.sched.query.tasks import job_state
from tiflow.sched.state.commands import AskOnce, StartWorkers, StopWorkers, SubmitJob, UpdateJob
from tiflow.sched.state.model import Job
from tiflow.sched.state.quota import Level, shortage
from tiflow.security.principal import Caller
from tiflow.spec.keys import id_is_taken
from tiflow.spec.model import ERROR_CHARS_MAX, MASTER_GROUP
from tiflow.spec.names import shown
from tiflow.spec.steps import Need
from tiflow.spec.update import changed_keys, check_same_type, master_of
from tiflow.spec.validate import check_job
from tiflow.views.records import Checkpoint, JobChange, JobInfo

CHECK_S = 4.0  #: time that a job master gets to check a new config
CHECK_PAUSE_S = 0.1
CHANGED_KEYS_MAX = 50  #: maximum number of changed keys that a job's history lists for one update


class MemberService:
    """The methods for long-running jobs. `jobs` is the service for all jobs."""

    def __init__(self, context: Context, jobs: JobService, repairs: RepairService) -> None:
        self._context = context
        self._jobs = jobs
        self._repairs = repairs
        self._proposer = context.proposer
        self._channels = context.channels
        self._continuing = asyncio.Lock()  #: so that two requests cannot continue the same work

    # ---- users

    async def retry_job(self, request: api.RetryJob, caller: Caller) -> JobInfo:
        """Retry the tasks of any job. For a long-running job, that restarts its members."""
        state, job = await self._context.find(await self._context.read(), request.id, request.uid)
        if job.spec.durable:
            return await self._repairs.retry(state, job, request, caller)
        if request.same_version or request.from_step is not None:
            raise InvalidArgument(f"job {job.id} is not a workflow; retry it without --same-version and --from")
        if request.dry_run:
            raise InvalidArgument(f"dry_run: job {job.id} is not a workflow, so it has no steps to check")
        if not job.spec.framework:
            return await self._jobs.retry(job, request, caller)
        async with self._continuing if job.ended_at_ms else nullcontext():
            return await self._restart(replace(request, uid=job.uid), caller)

    async def _restart(self, request: api.RetryJob, caller: Caller) -> JobInfo:
        leader, member = self._context.leader, request.group
        state, job = await self._context.find(self._context.state, request.id, request.uid)
        if request.token in (job.token, job.retry_token):  # a repeated request
            return await self._jobs.submitted_info(job)
        if job.ended_at_ms:
            await self._check_not_continued(job)
            state, job = await self._context.find(self._context.state, job.id, job.uid)
        if member and (job.uid, member) not in state.groups:
            names = ", ".join(list(state.group_names[job.uid])[:20])
            raise NotFound(f"member {member[:128]} of job {job.id} not found; its members are {names}")
        if member and not job.closed and state.groups[job.uid, member].ended:
            raise FailedPrecondition(f"{member} of job {job.id} has ended and cannot be restarted")
        running = [row for row in state.placements_of(job.uid) if member in ("", row.group) and not job.closed]
        info = await self._jobs.retry(job, request, caller)
        leader.dispatcher.restart(running, RESTARTED)
        return info

    async def continue_job(self, request: api.ContinueJob, caller: Caller) -> JobInfo:
        spec = with_retry_policy(request.spec, self._context.retry)
        command = SubmitJob(spec, request.token, self._proposer.log_time_ms(request.token_at_ms), caller.name)
        command = await self._proposer.admit(command)  # first, because the state may change in the meantime
        current = await self._context.read()
        known = current.jobs.get(spec.id)
        if known is not None:
            # Reject this now: the id could be free in a moment, and `from_uid` belongs to another caller's job.
            if known.token != request.token:
                raise id_is_taken(spec.id)
            return await self._submit(replace(command, from_uid=known.from_uid), caller)  # a repeated request
        if spec.id in current.archived_jobs.uids and self._context.archive is not None:
            for job, token in (await self._context.archive.with_id(spec.id)).items():
                if token == request.token:
                    return await self._jobs.submitted_info(job)
            raise id_is_taken(spec.id)
        earlier = await self._jobs.check_id(command)
        if earlier is not None:
            return earlier
        state, old = await self._context.find(current, request.from_id)
        check_same_type(old.spec, spec)
        if not old.ended_at_ms:
            raise FailedPrecondition(
                f"job {old.id} is {job_state(state, old)}, so both jobs would do the same work; cancel it and wait "
                f"for it to end, or change it with `tiflow job update {shown(old.id)} FILE`"
            )
        async with self._continuing:
            await self._check_not_continued(old)
            return await self._submit(replace(command, from_uid=old.uid), caller)

    async def _check_not_continued(self, ended: Job) -> None:
        """Raise FailedPrecondition if an active job's checkpoints have the same origin as this job's."""
        state, origin = self._context.state, await self._origin(ended)
        for job in [state.jobs[state.job_ids[uid]] for uid in state.framework]:
            if job.uid != ended.uid and await self._origin(job) == origin:
                raise FailedPrecondition(f"job {job.id} already continues the work of {ended.id}; cancel it first")

    async def _origin(self, job: Job) -> int:
        """Follow the chain of continued jobs back as far as it is known, and return the uid of the first job."""
        while uid := job.from_uid:
            state = self._context.state
            if uid not in state.job_ids:
                state = await self._context.archived("", uid) or state
            earlier = state.job_of(uid)
            if earlier is None:
                return uid
            job = earlier
        return job.uid

    async def _submit(self, command: SubmitJob, caller: Caller) -> JobInfo:
        """Submit a job, and wait until it has copied the checkpoints, so that the old job can safely be deleted."""
        leader, archive = self._context.leader, self._context.archive
        assert archive is not None, "a leader has an archive"
        job = await self._proposer.propose(command)
        leader.wake()
        try:
            if isinstance(job, Job):
                await archive.checkpoints.inherit(job)
        except Unavailable as error:
            raise OutcomeUnknown(f"job {job.id} was submitted and is waiting for its checkpoints: {error}") from None
        return await self._jobs.submitted_info(job)

    async def update_job(self, request: api.UpdateJob, caller: Caller) -> JobChange:
        leader, spec = self._context.leader, with_retry_policy(request.spec, self._context.retry)
        await offload(lambda: check_job(spec))
        state, job = await self._context.find(await self._context.read(), spec.id, request.uid)
        status = job_state(state, job)
        changed = await offload(lambda: changed_keys(job.spec, spec))
        if not changed:
            return JobChange(job.id, status)
        # with a different path, different code decides which configs are valid
        unchecked = any(key.startswith("config.") for key in changed) and (
            "path" in changed or not await self._is_accepted(job, master_of(spec).config)
        )
        workers = set(state.group_names.get(job.uid, ()))
        await self._jobs.change(UpdateJob(job.uid, spec.groups[0], changed[:CHANGED_KEYS_MAX], caller.name), job.id)
        for name in workers.difference(self._context.state.group_names.get(job.uid, ())):
            leader.members.forget(job.uid, name)
        return JobChange(job.id, status, changed, unchecked)

    async def _is_accepted(self, job: Job, config: bytes) -> bool:
        """Ask the job master whether it accepts a config; only executors have the code of job types. Return False if
        it does not answer. Raises InvalidArgument if it refuses."""
        question = pb.AskMemberRequest(job_uid=job.uid, to=MASTER, method=CHECK_UPDATE, body=config)
        loop, state = asyncio.get_running_loop(), self._context.state
        deadline_s = loop.time() + CHECK_S
        while not (job.closed or job.paused) and (left_s := deadline_s - loop.time()) > 0:
            for row in [row for row in state.placements_of(job.uid) if row.group == MASTER_GROUP]:
                executor = self._channels.executor(state.executors[row.executor].address)
                try:
                    answer = await executor.AskMember(question, timeout=left_s)
                except grpc.RpcError:
                    break  # it may be starting
                if answer.status == 400:
                    raise InvalidArgument(f"config: {answer.body[:ERROR_CHARS_MAX].decode(errors='replace')}")
                return bool(answer.status == 200)
            await asyncio.sleep(CHECK_PAUSE_S)
        return False

    # ---- job masters

    async def start_workers(self, request: api.StartWorkers, caller: Caller) -> None:
        leader = self._context.leader
        job = self._context.state.job_of(request.uid)
        if job is None or not job.spec.framework:
            raise NotFound(f"job with uid {request.uid} not found, or it has no job master")
        if request.group.count != 1:  # the limit on groups then also limits the workers, which the leader lists often
            raise InvalidArgument(f"count = {request.group.count}: must be 1; start each worker with its own name")
        group = replace(request.group, retry=request.group.retry.with_defaults(job.spec.groups[0].retry))
        command = StartWorkers(request.uid, request.attempt, group)
        await self._proposer.propose(AskOnce(request.number, request.settled, command))
        leader.wake()

    async def stop_workers(self, request: api.StopWorkers, caller: Caller) -> None:
        leader = self._context.leader
        command = StopWorkers(request.uid, request.attempt, request.group, 0, 1, request.forget)
        gone = await self._proposer.propose(AskOnce(request.number, request.settled, command))
        leader.dispatcher.revoke_tasks(request.uid, request.group)
        if gone and request.forget:
            leader.members.forget(request.uid, request.group)

    # ---- checkpoints

    async def put_checkpoint(self, request: api.PutCheckpoint, caller: Caller) -> None:
        archive, holder = await self._checkpoints(request.holder)
        try:
            self._check_file_fits(holder.uid, request)
            await archive.checkpoints.put(holder, request.key, request.value)
        except NoSpace as error:  # the member repeats its request until there is room
            self._context.leader.waits.record_full_checkpoint(
                self._context.state, holder.uid, holder.name, str(error)
            )
            await asyncio.sleep(NO_SPACE_PAUSE_S)
            raise

    def _check_file_fits(self, uid: int, request: api.PutCheckpoint) -> None:
        """Raise NoSpace before a large value is copied to the masters. `apply` does not know the size of blobs."""
        state, job = self._context.state, self._context.state.job_of(uid)
        if job is None or len(request.value) <= INLINE_BYTES_MAX:
            return
        old = state.checkpoints.of(uid).values.get(request.key)
        need = Need(data_bytes=len(request.value) - (old.size if old else 0))
        blob_bytes = self._context.leader.blobs.catalog.needed_bytes[job.spec.project]
        reason = shortage(state, job.spec.project, need, Level.RUNNING, blob_bytes)
        if reason:
            raise NoSpace(reason)

    async def delete_checkpoint(self, request: api.DeleteCheckpoint, caller: Caller) -> None:
        archive, holder = await self._checkpoints(request.holder)
        await archive.checkpoints.put(holder, request.key, None)

    async def get_checkpoint(self, request: api.GetCheckpoint, caller: Caller) -> Checkpoint | None:
        archive, holder = await self._checkpoints(request.holder)
        return await archive.checkpoints.get(holder, request.key)

    async def list_checkpoints(self, request: api.ListCheckpoints, caller: Caller) -> Sequence[Checkpoint]:
        archive, holder = await self._checkpoints(request.holder)
        return await archive.checkpoints.list(holder, request.prefix, request.after, request.limit)

    async def _checkpoints(self, holder: api.CheckpointOwner) -> tuple[Archive, ResolvedOwner]:
        """Return the archive and the holder as it is identified there. Raises NotFound."""
        state = self._context.state
        if holder.attempt == 0 or not holder.uid or state.job_of(holder.uid) is None:
            _, job = await self._context.find(await self._context.read(), holder.job_id, holder.uid)
            uid = job.uid
            if holder.attempt and job.ended_at_ms and self._context.archive is not None:
                await self._context.archive.unarchive(job.id, uid)
        else:
            _ = self._context.leader  # no barrier is needed, since the fence rejects stale requests
            uid = holder.uid
        if self._context.archive is None:
            raise Unavailable("this master is no longer the leader; try again")
        return self._context.archive, ResolvedOwner(uid, holder.name, holder.attempt)
