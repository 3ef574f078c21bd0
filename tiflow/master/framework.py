"""The service for long-running jobs: requests of their users, and of their job masters and workers."""

import asyncio
from collections.abc import Sequence

import grpc
from msgspec.structs import replace

from tiflow.errors import FailedPrecondition, InvalidArgument, NotFound, OutcomeUnknown, Unavailable
from tiflow.framework.port import CHECK_UPDATE, MASTER, RESTARTED
from tiflow.master.archive import Archive
from tiflow.master.offload import offload
from tiflow.master.proposer import Proposer
from tiflow.master.requests import Caller
from tiflow.master.service import Service
from tiflow.meta.checkpoints import Holder
from tiflow.rpc import api
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.rpc.channels import Channels
from tiflow.sched.commands import AskOnce, RetryTasks, StartWorkers, StopWorkers, SubmitJob, UpdateJob
from tiflow.sched.model import Job
from tiflow.sched.state import State
from tiflow.sched.views import job_state
from tiflow.spec.model import ERROR_CHARS_MAX, MASTER_GROUP, TASKS_PER_JOB_MAX
from tiflow.spec.update import changed_keys, check_same_type, master_of
from tiflow.spec.validate import check_job
from tiflow.spec.views import Checkpoint, JobChange, JobInfo

CHECK_S = 4.0  #: time that a job master gets to check a new config
CHECK_PAUSE_S = 0.1
CHANGED_KEYS_MAX = 50  #: keys that the history of a job names for one update


class FrameworkService:
    """The methods for long-running jobs. `jobs` is the service for all jobs."""

    def __init__(self, jobs: Service, proposer: Proposer, channels: Channels) -> None:
        self._jobs = jobs
        self._proposer = proposer
        self._channels = channels

    # ---- users

    async def restart_job(self, request: api.RestartJob, caller: Caller) -> JobInfo:
        leader, member = self._jobs.leader, request.member
        state, job = await self._jobs.find(self._jobs.state, request.id)
        if not job.spec.framework:
            raise FailedPrecondition(
                f"job {job.id} has no job master to restart; `tiflow job retry {job.id}` runs its failed tasks again"
            )
        if request.token in (job.token, job.retry_token):  # a repeated request
            return self._jobs.submitted_info(job)
        if job.ended_at_ms:
            _check_not_continued(self._jobs.state, job)
        if state is not self._jobs.state and not (job.done or member):  # archived: a new job with its id continues
            command = SubmitJob(job.spec, request.token, self._proposer.now_ms(), caller.name, from_uid=job.uid)
            return await self._submit(command, caller)
        if member and (job.uid, member) not in state.groups:
            names = ", ".join(list(state.group_names[job.uid])[:20])
            raise NotFound(f"member {member[:128]} of job {job.id} not found; its members are {names}")
        if member and not job.closed and state.groups[job.uid, member].ended:
            raise FailedPrecondition(f"{member} of job {job.id} has ended and cannot be restarted")
        running = [row for row in state.placements_of(job.uid) if member in ("", row.group) and not job.closed]
        info = await self._jobs.run_again(RetryTasks(job.id, request.token, group=member, by=caller.name))
        leader.orders.restart(running, 0, TASKS_PER_JOB_MAX, RESTARTED)
        return info

    async def continue_job(self, request: api.ContinueJob, caller: Caller) -> JobInfo:
        spec = self._jobs.with_retry_policy(request.spec)
        command = SubmitJob(spec, request.token, self._proposer.log_time_ms(request.token_at_ms), caller.name)
        command = await self._proposer.admit(command)  # first, because the state may change in the meantime
        current = await self._jobs.read()
        if spec.id in current.jobs:  # a repeated request, or the id is taken
            return await self._submit(replace(command, from_uid=current.jobs[spec.id].from_uid), caller)
        state, old = await self._jobs.find(current, request.from_id)
        check_same_type(old.spec, spec)
        if not old.ended_at_ms:
            raise FailedPrecondition(
                f"job {old.id} is {job_state(state, old)}, so both jobs would do the same work; cancel it and wait "
                f"for its end, or change it with `tiflow job update {old.id} FILE`"
            )
        _check_not_continued(current, old)
        return await self._submit(replace(command, from_uid=old.uid), caller)

    async def _submit(self, command: SubmitJob, caller: Caller) -> JobInfo:
        """Submit a job, and wait until it has its own copy of the checkpoints: then the old job may be deleted."""
        leader, archive = self._jobs.leader, self._jobs.archive
        assert archive is not None, "a leader has an archive"
        job = await self._proposer.propose(command)
        leader.wake()
        try:
            if isinstance(job, Job):
                with archive.requests.passed():
                    await archive.checkpoints.inherit(job, caller.timeout_s)
        except Unavailable as error:
            raise OutcomeUnknown(f"job {job.id} was submitted, and waits for its checkpoints: {error}") from None
        return self._jobs.submitted_info(job)

    async def update_job(self, request: api.UpdateJob, caller: Caller) -> JobChange:
        leader, spec = self._jobs.leader, self._jobs.with_retry_policy(request.spec)
        await offload(lambda: check_job(spec))
        state, job = await self._jobs.find(await self._jobs.read(), spec.id)
        status = job_state(state, job)
        changed = await offload(lambda: changed_keys(job.spec, spec))
        if state is not self._jobs.state:
            raise FailedPrecondition(
                f"job {job.id} is archived; `tiflow job submit FILE --from {job.id}` continues it"
            )
        if not changed:
            return JobChange(job.id, status)
        # with another path, other code decides which configs are valid
        unchecked = any(key.startswith("config.") for key in changed) and (
            "path" in changed or not await self._is_accepted(job, master_of(spec).config)
        )
        workers = set(state.group_names.get(job.uid, ()))
        await self._proposer.propose(UpdateJob(job.uid, spec.groups[0], changed[:CHANGED_KEYS_MAX], caller.name))
        for name in workers.difference(state.group_names.get(job.uid, ())):
            leader.members.forget(job.uid, name)
        leader.wake()
        return JobChange(job.id, status, changed, unchecked)

    async def _is_accepted(self, job: Job, config: bytes) -> bool:
        """Ask the job master whether it accepts a config; only executors have the code of job types. Return False if
        it does not answer. Raises InvalidArgument if it refuses."""
        question = pb.AskMemberRequest(job_uid=job.uid, to=MASTER, method=CHECK_UPDATE, body=config)
        loop, state = asyncio.get_running_loop(), self._jobs.state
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
        leader = self._jobs.leader
        job = self._jobs.state.job_of(request.uid)
        if job is None or not job.spec.framework:
            raise NotFound(f"job with uid {request.uid} not found, or it has no job master")
        group = replace(request.group, retry=request.group.retry.with_defaults(job.spec.groups[0].retry))
        await self._proposer.propose(_numbered(StartWorkers(request.uid, request.attempt, group), request))
        leader.wake()

    async def stop_workers(self, request: api.StopWorkers, caller: Caller) -> None:
        leader = self._jobs.leader
        command = StopWorkers(
            request.uid, request.attempt, request.group, request.start, request.stop, request.forget
        )
        gone = await self._proposer.propose(_numbered(command, request))
        leader.orders.revoke_tasks(request.uid, request.group)
        if gone and request.forget:
            leader.members.forget(request.uid, request.group)

    # ---- checkpoints

    async def put_checkpoint(self, request: api.PutCheckpoint, caller: Caller) -> None:
        archive, holder = await self._checkpoints(request.holder)
        with archive.requests.passed():
            await archive.checkpoints.put(holder, request.key, request.value, caller.timeout_s)

    async def delete_checkpoint(self, request: api.DeleteCheckpoint, caller: Caller) -> None:
        archive, holder = await self._checkpoints(request.holder)
        with archive.requests.passed():
            await archive.checkpoints.put(holder, request.key, None, caller.timeout_s)

    async def get_checkpoint(self, request: api.GetCheckpoint, caller: Caller) -> Checkpoint | None:
        archive, holder = await self._checkpoints(request.holder)
        with archive.requests.passed():
            return await archive.checkpoints.get(holder, request.key, caller.timeout_s)

    async def list_checkpoints(self, request: api.ListCheckpoints, caller: Caller) -> Sequence[Checkpoint]:
        archive, holder = await self._checkpoints(request.holder)
        with archive.requests.passed():
            return await archive.checkpoints.list(
                holder, request.prefix, request.after, request.limit, caller.timeout_s
            )

    async def _checkpoints(self, holder: api.Holder) -> tuple[Archive, Holder]:
        """Return the archive and the holder as it is identified there. Raises NotFound."""
        state = self._jobs.state
        if holder.attempt == 0 or not holder.uid or state.job_of(holder.uid) is None:
            _, job = await self._jobs.find(await self._jobs.read(), holder.job_id, holder.uid)
            uid = job.uid
        else:
            _ = self._jobs.leader  # no barrier is needed, since the fence rejects stale requests
            uid = holder.uid
        if self._jobs.archive is None:
            raise Unavailable("this master is no longer the leader; try again")
        return self._jobs.archive, Holder(uid, holder.name, holder.attempt)


def _check_not_continued(state: State, ended: Job) -> None:
    """Raise FailedPrecondition if an active job has checkpoints of the same origin as this one."""

    def line(job: Job | None) -> set[int]:
        uids = set()
        while job is not None:
            uids |= {job.uid, job.from_uid or job.uid}
            job = state.job_of(job.from_uid)
        return uids

    own = line(ended)
    for uid in state.framework:
        if own & line(state.job_of(uid)):
            raise FailedPrecondition(
                f"job {state.job_ids[uid]} already continues the work of {ended.id}; cancel it first"
            )


def _numbered(
    command: StartWorkers | StopWorkers, request: api.StartWorkers | api.StopWorkers
) -> StartWorkers | StopWorkers | AskOnce:
    """Wrap the command so that a repeated request is applied once. Older executors do not number their requests."""
    return AskOnce(request.number, request.settled, command) if request.number else command
