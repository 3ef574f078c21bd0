"""The service for jobs: one method per request in `rpc.api`, called by the gRPC layer.

Every method runs on the leader; on a follower it raises `NotLeader` with the leader's address. Reads pass a barrier,
so that an answer is never older than its request.
"""

import asyncio
from collections.abc import AsyncIterator, Iterable, Sequence

from msgspec.structs import astuple, replace

from tiflow.errors import FailedPrecondition, InvalidArgument, NotFound, Unavailable
from tiflow.master.job_list import LIST_MAX, list_jobs
from tiflow.master.leader import Leader
from tiflow.master.offload import offload
from tiflow.master.proposer import Proposer
from tiflow.master.requests import Caller
from tiflow.master.state_reader import StateReader, job_not_found
from tiflow.master.views import check_task, first_error, item_texts, job_info, task_ranges
from tiflow.master.watch import Watch
from tiflow.raft.node import RaftNode
from tiflow.rpc import api
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.sched.commands import (
    AddGroup,
    CancelJob,
    CancelTasks,
    CloseGroups,
    DeleteJob,
    PauseJob,
    RerunLost,
    ResumeJob,
    RetryTasks,
    SubmitJob,
)
from tiflow.sched.dependencies import why_not
from tiflow.sched.jobs import new_groups, runs_again
from tiflow.sched.machine import Machine
from tiflow.sched.model import Group, Job, Pruned, Story, TaskState, group_spec, job_state
from tiflow.sched.story import last_steps, steps_of, steps_of_task
from tiflow.sched.views import newest_rows
from tiflow.spec.model import GROUPS_PER_JOB_MAX, MEMBER_RETRY, JobSpec, RetryPolicy
from tiflow.spec.rules import Length
from tiflow.spec.views import (
    EventPage,
    Explanation,
    JobInfo,
    JobPage,
    JobStory,
    JobUpdate,
    PoolInfo,
    TaskInfo,
    TaskStep,
)

TASK_ENDED = (TaskState.SUCCEEDED, TaskState.FAILED, TaskState.CANCELED)


class Service(StateReader):
    """The methods for jobs. `retry` is the retry policy of tasks whose job does not set one."""

    def __init__(self, name: str, raft: RaftNode, machine: Machine, proposer: Proposer, retry: RetryPolicy) -> None:
        super().__init__(name, raft, machine)
        self._proposer = proposer
        self._retry = retry

    # ---- jobs

    async def submit_job(self, request: api.SubmitJob, caller: Caller) -> JobInfo:
        leader = self.leader
        spec = self.with_retry_policy(request.spec)
        if request.waiter is not None:
            spec = leader.waits.inherit_priority(self.state, request.waiter, spec)
        token_at_ms = self._proposer.log_time_ms(request.token_at_ms)
        command = await self._proposer.admit(SubmitJob(spec, request.token, token_at_ms, caller.name))
        # finish even if the caller disconnects: the lease of the job's client must begin
        return await asyncio.shield(self._submit(self.leader, command))

    def with_retry_policy(self, spec: JobSpec) -> JobSpec:
        """Return the spec with the masters' retry policy for tasks that do not set one."""
        Length(0, GROUPS_PER_JOB_MAX).check("groups", spec.groups)  # before each of them is copied
        defaults = MEMBER_RETRY if spec.framework else self._retry
        groups = [replace(group, retry=group.retry.with_defaults(defaults)) for group in spec.groups]
        return replace(spec, groups=tuple(groups))

    async def _submit(self, leader: Leader, command: SubmitJob) -> JobInfo:
        new = Job(command.spec.id, 0, command.spec, command.token, 0)
        leader.placing.place_new(new, new_groups(new))
        job = await self._proposer.propose(command)
        if isinstance(job, Job):
            leader.clients.begin(job)
        spec = command.spec
        if self.state.waiting or spec.client_ttl_ms or spec.job_timeout_ms or spec.queue_timeout_ms:
            leader.wake()
        return self.submitted_info(job)

    def submitted_info(self, job: Job | Pruned) -> JobInfo:
        if isinstance(job, Pruned):  # a repeated submission of a job that has ended and has since been pruned
            return JobInfo(job.id, job.uid, job.state)
        return job_info(self.state, job)

    async def get_job(self, request: api.GetJob, caller: Caller) -> JobInfo:
        state, job = await self.find(await self.read(), request.id)
        info = job_info(state, job)
        groups = state.groups_of(job)
        error = info.error
        if not (job.spec.framework and error):  # the error of the job master is sufficient
            error = ": ".join(text for text in (error, first_error(state, job)) if text)
        waiting = [f"{one.name}: {why_not(job, one, groups)}" for one in groups if one.skipped]
        waiting += [one.summary for one in await self._explain(job)]
        members = self.leader.members.status(job) if job.spec.framework and state is self.state else ()
        self._record_wait(request.waiter, job.uid)
        return replace(
            info,
            error=error,
            waiting=tuple(waiting),
            members=tuple(members),
            spec=_without_items(job.spec) if request.with_spec else None,
        )

    async def explain_job(self, request: api.ExplainJob, caller: Caller) -> Sequence[Explanation]:
        _, job = await self.find(await self.read(), request.id)
        return await self._explain(job)

    async def _explain(self, job: Job) -> list[Explanation]:
        reasons = []
        for reason in self.leader.placing.explain(job.uid):
            reasons.append(reason)
            # let other tasks run: a job may have a hundred groups, and a cluster thousands of executors
            await asyncio.sleep(0)
        return reasons

    async def list_jobs(self, request: api.ListJobs, caller: Caller) -> JobPage:
        return await list_jobs(await self.read(), self.archive, request)

    async def job_events(self, request: api.JobEvents, caller: Caller) -> EventPage:
        _, job = await self.find(await self.read(), request.id)
        if self.archive is None:
            return EventPage(())
        after = (request.after_revision, request.after_seq)
        return await self.archive.events(job.uid, after, min(request.limit, LIST_MAX))

    async def get_job_story(self, request: api.GetJobStory, caller: Caller) -> JobStory:
        state, job = await self.find(await self.read(), request.id)
        if request.index is not None:
            check_task(state, job, request.group, request.index)
        story = state.stories.get(job.uid) or Story(job.uid)
        steps = steps_of(story) if request.index is None else steps_of_task(story, request.group, request.index)
        return JobStory(tuple(TaskStep(*astuple(step)) for step in steps), story.omitted)

    async def watch_job(self, request: api.WatchJob, caller: Caller) -> AsyncIterator[JobUpdate]:
        self._record_wait(request.waiter, request.uid)
        async for update in Watch(self, request).updates():
            self._record_wait(request.waiter, update.job.uid)
            yield update

    async def cancel_job(self, request: api.CancelJob, caller: Caller) -> JobInfo:
        return await self._order(CancelJob(request.id, by=caller.name))

    async def pause_job(self, request: api.PauseJob, caller: Caller) -> JobInfo:
        return await self._order(PauseJob(request.id, by=caller.name))

    async def resume_job(self, request: api.ResumeJob, caller: Caller) -> JobInfo:
        return await self._order(ResumeJob(request.id, by=caller.name))

    async def retry_job(self, request: api.RetryJob, caller: Caller) -> JobInfo:
        return await self.run_again(
            RetryTasks(request.id, request.token, group=request.group, tasks=request.tasks, by=caller.name)
        )

    async def run_again(self, command: RetryTasks) -> JobInfo:
        """Apply the command, and return the job."""
        leader = self.leader
        try:
            await self._proposer.propose(command)
        except NotFound:
            if await self.archived(command.job_id) is None:
                raise job_not_found(command.job_id) from None
            raise FailedPrecondition(
                f"job {command.job_id} is archived and cannot be retried; submit it again"
            ) from None
        leader.wake()
        return job_info(*await self.find(self.state, command.job_id))

    async def _order(self, command: CancelJob | PauseJob | ResumeJob) -> JobInfo:
        """Apply a command to a job. An archived job has ended, so it is returned unchanged. If a job with this id is
        submitted in the meantime, it is not returned: the command was not applied to it."""
        leader = self.leader
        try:
            await self._proposer.propose(command)
        except NotFound:
            archived = await self.archived(command.job_id)
            if archived is None:
                raise job_not_found(command.job_id) from None
            return job_info(archived, archived.jobs[command.job_id])
        leader.wake()  # send the change to the executors
        return job_info(*await self.find(self.state, command.job_id))

    async def delete_job(self, request: api.DeleteJob, caller: Caller) -> None:
        """Delete the job, and archived jobs with the same id."""
        leader = self.leader
        job = self.state.jobs.get(request.id)
        uid_max = self.state.revision  # jobs that are submitted later with the same id are not deleted
        in_state = True
        try:
            await self._proposer.propose(DeleteJob(request.id))
        except NotFound:
            in_state = False
        state = self.state
        if in_state and job is not None and job.uid not in state.job_ids:
            leader.job_deleted(job.uid)
        try:
            archived_count = await self.archive.delete(request.id, uid_max) if self.archive is not None else 0
        except Unavailable:
            if not in_state:
                raise
            archived_count = 0
        if not (in_state or archived_count):
            raise job_not_found(request.id)

    async def rerun_lost(self, request: api.RerunLost, caller: Caller) -> JobInfo:
        leader = self.leader
        others_from = -1 if request.others_from is None else request.others_from
        command = RerunLost(request.uid, request.row, request.index, request.missing, others_from)
        if not runs_again(self.state, command):
            await self._proposer.propose(command)
            leader.wake()
        return job_info(*await self.find(self.state, request.id, request.uid))

    async def list_tasks(self, request: api.ListTasks, caller: Caller) -> list[TaskInfo]:
        state, job = await self.find(await self.read(), request.id)
        self._record_wait(request.waiter, job.uid)
        groups = state.groups_of(job)
        reasons = {row.name: why_not(job, row, groups) for row in groups if row.held or row.skipped}
        group = request.group or (groups[0].name if len(groups) == 1 else "")
        if request.start and not group:
            names = ", ".join(one.name for one in groups[:20])
            raise InvalidArgument(f"start = {request.start}: needs a group; job {job.id} has {names}")
        found = task_ranges(state, job, group, request.start, min(request.limit or 100, LIST_MAX))
        specs = {row.name: group_spec(job, row) for row in groups}
        ended = {(r.group, i): None for r in found if r.state in TASK_ENDED for i in range(r.start, r.stop)}
        rows = newest_rows(state, job, ended)
        steps = last_steps(state.stories.get(job.uid) or Story(job.uid), ended)

        def texts() -> list[list[str]]:
            return [item_texts(specs[ranges.group], ranges.start, ranges.stop) for ranges in found]

        has_items = any(spec.items for spec in specs.values())
        tasks = []
        for ranges, items in zip(found, await offload(texts) if has_items else texts(), strict=True):
            executor = state.executors.get(ranges.executor or "")
            for index in range(ranges.start, ranges.stop):
                key = (ranges.group, index)
                step, row = steps.get(key), rows.get(key)
                if row is not None and not (row.cpu_us or row.memory_bytes):
                    row = None  # there are no measurements
                reason = reasons.get(ranges.group, "")
                tasks.append(
                    TaskInfo(
                        group=ranges.group,
                        index=index,
                        state=ranges.state,
                        attempt=step.attempt if step is not None else ranges.attempt,
                        executor=step.executor if step is not None else executor.name if executor else "",
                        address=executor.address if executor else "",
                        reason=reason or (step.reason if step is not None else ""),
                        cpu_s=None if row is None else row.cpu_us / (row.stop - row.start) / 1e6,
                        memory_bytes=None if row is None else row.memory_bytes or None,
                        item=items[index - ranges.start] if items else "",
                    )
                )
        return tasks

    def _record_wait(self, task: api.Task | None, job_uid: int) -> None:
        """Record that a task waits for a job, if the request came from a task. Raises ResourceExhausted if too many
        tasks wait."""
        if task is not None and job_uid in self.state.job_ids:
            self.leader.record_wait(task, job_uid)

    def samples(self) -> Iterable[tuple[str, str, pb.Sample]]:
        """Return (job id, name of the member, metric) for all running members; nothing on a follower."""
        return self._leader.members.samples() if self._leader is not None else ()

    # ---- open jobs

    async def add_group(self, request: api.AddGroup, caller: Caller) -> PoolInfo:
        uid, drop = request.uid, request.drop
        self._record_wait(request.waiter, uid)
        group = replace(request.group, retry=request.group.retry.with_defaults(self._retry))
        command = await self._proposer.admit(AddGroup(uid, request.number, group, drop))
        leader = self.leader
        leader.placing.place_new(self.state.job_of(uid), [Group(uid, group.name, 0, group.count, spec=group)])
        job = await self._proposer.propose(command)
        leader.clients.renew(uid)
        if gone := [name for name in drop if (uid, name) not in self.state.groups]:
            leader.orders.drop_groups(uid, gone)
        if self.state.waiting:
            leader.wake()
        return self._pool_info(job, tuple(name for name in drop if (uid, name) in self.state.groups))

    async def close_groups(self, request: api.CloseGroups, caller: Caller) -> PoolInfo:
        leader = self.leader
        await self._proposer.propose(CloseGroups(request.uid))
        return self._renewed(leader, request.uid)

    async def cancel_tasks(self, request: api.CancelTasks, caller: Caller) -> tuple[tuple[int, int], ...]:
        leader = self.leader
        command = CancelTasks(request.uid, request.group, request.start, request.stop, request.force)
        canceled: tuple[tuple[int, int], ...] = await self._proposer.propose(command)
        if request.force:
            leader.orders.revoke_tasks(request.uid, request.group)
        return canceled

    async def renew_client(self, request: api.RenewClient, caller: Caller) -> PoolInfo:
        return self._renewed(self.leader, request.uid)

    def _renewed(self, leader: Leader, uid: int) -> PoolInfo:
        leader.clients.renew(uid)
        job = self.state.job_of(uid)
        if job is None:
            raise NotFound(f"job with uid {uid} not found: it was deleted")
        return self._pool_info(job)

    def _pool_info(self, job: Job, kept: tuple[str, ...] = ()) -> PoolInfo:
        state = self.state
        job = state.job_of(job.uid) or job
        return PoolInfo(job_state(job, state.groups_of(job)), job.failure, kept)


def _without_items(spec: JobSpec) -> JobSpec:
    """Return the spec without its items, which may have megabytes."""
    return replace(spec, groups=tuple(replace(group, items=()) for group in spec.groups))
