"""Request handlers for jobs.

Every method runs on the leader; on a follower it raises `NotLeader` with the leader's address. Reads pass a barrier,
so that an answer is never older than its request.
"""

import asyncio
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import suppress
from itertools import islice

from msgspec.structs import astuple, replace

from tiflow.base.ids import is_new_id
from tiflow.daemon.offload import offload
from tiflow.daemon.pacing import in_slices
from tiflow.daemon.tasks import Scope
from tiflow.errors import FailedPrecondition, NotFound, PermissionDenied, TiflowError, Unavailable
from tiflow.master.api.job_list import list_jobs
from tiflow.master.api.watch import Watch
from tiflow.master.archive.archive import has_expired
from tiflow.master.auth.redaction import shown_job, shown_spec, shown_steps, shown_update
from tiflow.master.context import Context, job_not_found
from tiflow.master.leader.leader import Leader
from tiflow.master.replica.retry_defaults import with_retry_policy
from tiflow.master.sessions.session import preparations
from tiflow.master.views import usage
from tiflow.master.views.jobs import check_task, data_bytes, first_error, job_info, last_failure
from tiflow.master.views.problems import failure_of, with_acknowledgement
from tiflow.master.views.retry_advice import retry_advice
from tiflow.master.views.step_pages import step_page
from tiflow.master.views.tasks import LIST_MAX, get_grid
from tiflow.master.views.values import with_arguments, with_outcome
from tiflow.master.views.wait_reasons import Reason, WaitReasons
from tiflow.rpc import api
from tiflow.sched.apply.calls import bound, without_parent
from tiflow.sched.apply.jobs import Submitted, may_rerun, runs_again
from tiflow.sched.plan.explain import explain, with_job
from tiflow.sched.state.attempt_log import steps_of, steps_of_task
from tiflow.sched.state.commands import (
    CancelJob,
    DeleteJob,
    PauseJob,
    RerunLost,
    ResumeJob,
    RetryTasks,
    SendSignal,
    SubmitJob,
    UpgradeJob,
)
from tiflow.sched.state.model import ArchivedJob, AttemptLog, FollowUp, Job, Submission, new_groups
from tiflow.security.principal import SUBMITTER, Caller
from tiflow.spec import names
from tiflow.spec.keys import id_is_taken
from tiflow.spec.model import NOTIFICATION
from tiflow.spec.rules import is_generated_id
from tiflow.spec.steps import RunInput, StepPage
from tiflow.views.records import (
    EventPage,
    Explanation,
    FollowUpInfo,
    JobInfo,
    JobPage,
    JobStory,
    JobUpdate,
    TaskStep,
)

ENDED_PER_REPLY = 200


class JobService:
    def __init__(self, context: Context) -> None:
        self._context = context
        self._proposer = context.proposer
        self._submissions = Scope("submissions")
        self._reasons = WaitReasons()

    # ---- jobs

    async def submit_job(self, request: api.SubmitJob, caller: Caller) -> JobInfo:
        leader = self._context.leader
        spec = with_retry_policy(request.spec)
        if request.waiter is not None:
            spec = leader.waits.inherit_priority(self._context.state, request.waiter, spec)
        token_at_ms = self._proposer.log_time_ms(request.token_at_ms)
        command = await self._proposer.admit(SubmitJob(spec, request.token, token_at_ms, caller.name))
        earlier = await self.check_id(command)
        if earlier is not None:
            return earlier
        # finish even if the caller disconnects: the lease of the job's client must begin
        submission = self._submit(self._context.leader, command)
        return await asyncio.shield(self._submissions.spawn_contained(submission, expected=(TiflowError,)))

    async def clone_job(self, request: api.CloneJob, caller: Caller) -> JobInfo:
        _, job = await self._context.find(await self._context.read(), request.id)
        if job.spec.is_pool:
            raise FailedPrecondition(
                f"job {job.id} consists of calls that a program submitted; run that program again"
            )
        spec = replace(without_parent(job), id=request.new_id, client_ttl_ms=0)
        self._context.leader.blobs.check_stored(replace(job, spec=bound(self._context.state, spec)))
        return await self.submit_job(api.SubmitJob(spec, request.token, request.token_at_ms), caller)

    async def check_job(self, request: api.CheckJob, caller: Caller) -> JobInfo:
        command = SubmitJob(with_retry_policy(request.spec), "dry run", self._proposer.now_ms())
        command = await self._proposer.admit(command)
        await self.check_id(command)
        state = with_job(await self._context.read(), command)
        job = state.jobs[command.spec.id]
        reasons = explain(
            state, job.uid, command.token_at_ms, self._context.leader.placer.targets(), lambda uid, group: 0
        )
        explanations = tuple([reason async for reason in in_slices(reasons)])
        waiting = tuple(one.summary for one in explanations)
        return replace(job_info(state, job), uid=0, revision=0, waiting=waiting, explanations=explanations)

    async def check_id(self, command: SubmitJob) -> JobInfo | None:
        """Look up the id in the archive if `apply` cannot tell whether it is taken. Return the existing job if the
        request is a duplicate. Raises AlreadyExists, Unavailable."""
        job_id, archive, known = command.spec.id, self._context.archive, self._context.state.archived_jobs
        is_unknown = known.lacks_ids
        if is_generated_id(job_id):
            is_unknown = not is_new_id(job_id, self._proposer.wall_ms())
        if not is_unknown or archive is None or not archive.has_jobs:
            return None
        found = await archive.with_id(job_id)
        for job, token in found.items():
            if token == command.token:
                return await self.submitted_info(job)
        if found and job_id not in (await self._context.read()).jobs:
            raise id_is_taken(job_id)
        return None

    async def _submit(self, leader: Leader, command: SubmitJob) -> JobInfo:
        if not self._proposer.submitters.are_many:  # otherwise one plan places all the jobs of the entry
            new = Job(command.spec.id, 0, bound(self._context.state, command.spec), command.token, 0)
            leader.placer.place_new(new, new_groups(new))
        job = await self._proposer.propose(command)
        if isinstance(job, Job):
            leader.pool_leases.begin(job)
        spec = command.spec
        state = self._context.state
        if (
            state.has_waiting()
            or job.uid in state.deferred
            or spec.client_ttl_ms
            or spec.job_timeout_ms
            or spec.queue_timeout_ms
        ):
            leader.wake()
        return await self.submitted_info(job)

    async def submitted_info(self, job: Submitted | ArchivedJob) -> JobInfo:
        """Return the reply to a submission. If the submission is a duplicate, the job may be archived or deleted."""
        job_id = job.joined_id if isinstance(job, Submission) and job.joined_id else job.id
        try:
            return job_info(*await self._context.find(self._context.state, job_id, job.uid))
        except (NotFound, Unavailable):
            return JobInfo(job_id, job.uid)

    async def get_job(self, request: api.GetJob, caller: Caller) -> JobInfo:
        state, job = await self._context.find(await self._context.read(), request.id, request.uid)
        info = shown_job(with_arguments(job_info(state, job), job), caller.principal)
        groups = state.groups_of(job)
        error = info.error
        if not job.spec.durable:  # a workflow may have handled the errors of its steps
            error = ": ".join(text for text in (error, first_error(state, job)) if text)
        leader = self._context.reading_leader
        preparing = preparations(leader.sessions.values(), job.uid) if leader and not info.ended else []
        waiting = list(preparing)
        explanations = await self._explain(job) if leader else []
        waiting += [one.summary for one in explanations]
        if job.restore_note and job.paused:
            waiting.append(f"paused by the restore from the metadata database: {job.restore_note}")
        used = await usage.of_job(state, leader.sessions, job) if leader and info.running else None
        self._context.record_wait(request.waiter, job.uid)
        failure = failure_of(info)
        advice = ""
        if job.spec.durable and job.version and info.state == "failed":
            advice = retry_advice(state, job)
        spec = None
        if request.with_spec:
            spec = shown_spec(replace(job.spec, id=names.bare(job.id)), caller.principal)
        return replace(
            with_outcome(state, job, info),
            acknowledged=with_acknowledgement(self._context.state, failure).acknowledged if failure else None,
            error=error,
            waiting=tuple(waiting),
            explanations=tuple(explanations),
            preparing=tuple(preparing),
            progress=self._context.progress_of(job.uid),
            usage=used,
            data_bytes=data_bytes(job, groups),
            spec=spec,
            follow_up=await self._follow_up_info(job.follow_up) if job.follow_up else None,
            parent=await self._parent_id(job),
            retry_advice=advice,
        )

    async def _parent_id(self, job: Job) -> str:
        """Return the id of the job's parent, or "" if there is no parent, or it was deleted or cannot be read."""
        if job.parent is None:
            return ""
        uid, state = job.parent[0], self._context.state
        with suppress(Unavailable):
            if uid not in state.job_ids:
                state = await self._context.archived("", uid) or state
        return state.job_ids.get(uid, "")

    async def _follow_up_info(self, follow_up: FollowUp) -> FollowUpInfo:
        if not follow_up.id:
            return FollowUpInfo("", "not-started", follow_up.refusal)
        try:
            state, job = await self._context.find(self._context.state, follow_up.id, follow_up.uid)
        except (NotFound, Unavailable) as error:
            return FollowUpInfo(follow_up.id, "unknown", str(error))
        info = job_info(state, job)
        reasons = []
        if not info.ended:
            reasons = [last_failure(state, job)]
            if self._context.reading_leader:
                reasons += [one.summary for one in await self._explain(job)][:1]
        elif info.state == "failed":
            reasons = [job.failure, first_error(state, job)]
        if not follow_up.cause:
            reasons.insert(0, "it reports the failure before the retry")
        shown = FollowUpInfo(job.id, info.state, "; ".join(filter(None, reasons)))
        if info.type != NOTIFICATION:
            return shown
        (group,) = state.groups_of(job)
        return replace(shown, is_notification=True, attempts=group.attempts, group=group.name)

    async def _explain(self, job: Job) -> list[Explanation]:
        reasons = []
        for reason in _explanations(self._context.leader, job.uid):
            reasons.append(reason)
            # let other tasks run: a job may have a hundred groups, and a cluster thousands of executors
            await asyncio.sleep(0)
        return reasons

    async def list_jobs(self, request: api.ListJobs, caller: Caller) -> JobPage:
        page = await list_jobs(await self._context.read(), self._context.archive, request, caller.principal.projects)
        reasons = await self.wait_reasons(page.jobs)
        jobs = []
        for job in page.jobs:
            if job.uid in reasons:
                job = reasons[job.uid].added_to(job)
            job = shown_job(job, caller.principal)
            jobs.append(replace(job, progress=self._context.progress_of(job.uid)))
        return replace(page, jobs=tuple(jobs))

    async def wait_reasons(self, jobs: Sequence[JobInfo]) -> dict[int, Reason]:
        """See `WaitReasons.of`. A follower returns no reasons."""
        leader = self._context.reading_leader
        if leader is None:
            return {}
        return await self._reasons.of(jobs, lambda uid: _explanations(leader, uid), leader.waits.stalled_jobs())

    async def job_events(self, request: api.JobEvents, caller: Caller) -> EventPage:
        _, job = await self._context.find(await self._context.read(), request.id, request.uid)
        if self._context.archive is None:
            raise Unavailable("this master is no longer the leader; try again")
        after = (request.after_revision, request.after_seq)
        return await self._context.archive.events(job, after, min(request.limit, LIST_MAX))

    async def get_job_story(self, request: api.GetJobStory, caller: Caller) -> JobStory:
        state, job = await self._context.find(await self._context.read(), request.id, request.uid)
        if request.index is not None:
            check_task(state, job, request.group, request.index)
        story = state.attempt_logs.get(job.uid) or AttemptLog(job.uid)
        steps = steps_of(story) if request.index is None else steps_of_task(story, request.group, request.index)
        return JobStory(tuple([TaskStep(*astuple(step)) async for step in in_slices(steps)]), story.omitted)

    async def watch_job(self, request: api.WatchJob, caller: Caller) -> AsyncIterator[JobUpdate]:
        self._context.record_wait(request.waiter, request.uid)
        async for update in Watch(self._context, request).updates():
            self._context.record_wait(request.waiter, update.job.uid)
            yield shown_update(update, caller.principal)

    async def wait_jobs(self, request: api.WaitJobs, caller: Caller) -> list[JobInfo]:
        context = self._context

        def visible(uid: int) -> Job | None:
            job = context.state.job_of(uid)
            if job is not None and caller.principal.sees(job.spec.project):
                return job
            return None

        def has_ended(uid: int) -> bool:
            job = visible(uid)
            return job is None or bool(job.ended_at_ms)

        start = context.begin_read()
        for uid in filter(visible, request.uids):
            context.record_wait(request.waiter, uid)
        await context.leader.watchers.until_any(request.uids, has_ended, request.wait_ms / 1_000)
        state = await context.read(start)
        ended = {uid: visible(uid) for uid in islice(filter(has_ended, request.uids), ENDED_PER_REPLY)}
        return [job_info(state, job) if job else JobInfo(uid=uid) for uid, job in ended.items()]

    async def cancel_job(self, request: api.CancelJob, caller: Caller) -> JobInfo:
        uid = await self._uid(request.id, request.uid)
        return await self._order(CancelJob(request.id, uid, caller.name, request.reason, force=request.force))

    async def pause_job(self, request: api.PauseJob, caller: Caller) -> JobInfo:
        uid = await self._uid(request.id, request.uid)
        return await self._order(PauseJob(request.id, uid, by=caller.name, reason=request.reason))

    async def resume_job(self, request: api.ResumeJob, caller: Caller) -> JobInfo:
        uid = await self._uid(request.id, request.uid)
        return await self._order(ResumeJob(request.id, uid, by=caller.name, reason=request.reason))

    async def retry(self, job: Job, request: api.RetryJob, caller: Caller) -> JobInfo:
        """Retry the tasks of a job that is not a workflow."""
        if job.retry_token != request.token:
            current = replace(job, spec=bound(self._context.state, job.spec))
            self._context.leader.blobs.check_stored(current)
        command = RetryTasks(job.id, request.token, job.uid, group=request.group, tasks=request.tasks, by=caller.name)
        await self.change(command, job.id)
        return job_info(*await self._context.find(self._context.state, job.id, job.uid))

    async def _uid(self, job_id: str, uid: int) -> int:
        """Return the uid that a command is limited to, or 0 for any uid. Raises NotFound if `uid` is unknown."""
        return uid and (await self._context.find(await self._context.read(), job_id, uid))[1].uid

    async def change(self, command: RetryTasks | RerunLost | UpgradeJob, job_id: str) -> None:
        """Apply a command that can change an ended job, which may be archived."""
        leader, archive = self._context.leader, self._context.archive
        try:
            await self._proposer.propose(command)
        except NotFound:
            if archive is None or not job_id:
                raise
            await archive.unarchive(job_id, command.uid, command)
            await self._proposer.propose(command)
        leader.wake()

    async def _order(self, command: CancelJob | PauseJob | ResumeJob) -> JobInfo:
        """Apply a command to a job. An archived job has ended, so it is returned unchanged."""
        leader = self._context.leader
        try:
            await self._proposer.propose(command)
        except NotFound:
            archived = await self._context.archived(command.job_id, command.uid)
            if archived is not None:
                return job_info(archived, archived.jobs[command.job_id])
            await self._proposer.propose(command)  # it may have been unarchived in the meantime
        leader.wake()  # send the change to the executors
        return job_info(*await self._context.find(self._context.state, command.job_id, command.uid))

    async def delete_job(self, request: api.DeleteJob, caller: Caller) -> None:
        """Delete one job, wherever it is stored. An older, expired job with the same id is not deleted."""
        uid = await self._uid(request.id, request.uid)
        leader, archive = self._context.leader, self._context.archive
        assert archive is not None, "a leader has an archive"
        revision = self._context.state.revision
        job = self._context.state.jobs.get(request.id)
        try:
            await self._proposer.propose(DeleteJob(request.id, uid))
        except NotFound:
            pass
        else:
            if job is not None and job.uid not in self._context.state.job_ids:
                leader.job_deleted(job.uid)
            return
        if deleted := await archive.delete(request.id, uid):
            leader.job_deleted(deleted)
            return
        job = self._context.state.jobs.get(request.id)
        if job is None or job.uid > revision or uid not in (0, job.uid):
            raise job_not_found(request.id)
        await self.delete_job(request, caller)  # it was unarchived in the meantime

    async def rerun_lost(self, request: api.RerunLost, caller: Caller) -> bool:
        others_from = -1 if request.others_from is None else request.others_from
        command = RerunLost(request.uid, request.row, request.index, request.missing, others_from)
        if request.is_retry:
            command = replace(command, is_retry=True, by=caller.name)
        state, job = await self._context.find(await self._context.read(), request.id, request.uid)
        if may_rerun(job, command) and not runs_again(state, command):
            if job.ended_at_ms:
                self._context.leader.blobs.check_stored(job)
            await self.change(command, request.id)
            state, job = await self._context.find(self._context.state, request.id, request.uid)
        name = names.shown(job.id)
        if job.spec.open and job.closed:
            raise FailedPrecondition(f"job {name} runs no more tasks; submit it again")
        if job.closed:
            raise FailedPrecondition(
                f"job {name} was stopped early ({job.failure or 'it was canceled'}); continue it with "
                f"`tiflow job retry {name}` and read its results again, or submit it again"
            )
        return runs_again(state, command)

    async def get_grid(self, request: api.GetGrid, caller: Caller) -> tuple[int, bytes]:
        return await get_grid(*await self._context.find(await self._context.read(), request.id), request.group)

    # ---- workflows

    async def send_signal(self, request: api.SendSignal, caller: Caller) -> None:
        leader, uid = self._context.leader, request.uid
        try:
            await self._proposer.propose(SendSignal(request.id, uid, request.token, request.name, request.data))
        except NotFound:
            state, job = await self._context.find(await self._context.read(), request.id, uid)  # it may be archived
            if request.token not in state.steps.of(job.uid).signals:
                raise FailedPrecondition(f"job {job.id} has ended and no longer accepts signals") from None
        leader.wake()

    async def get_arguments(self, request: api.GetArguments, caller: Caller) -> bytes:
        _, job = await self._context.find(await self._context.read(), request.id, request.uid)
        if not job.spec.is_call:
            return b""
        return b"".join(job.spec.groups[0].items)

    async def list_steps(self, request: api.ListSteps, caller: Caller) -> StepPage:
        state, job = await self._context.find(await self._context.read(), request.id, request.uid)
        if not job.spec.durable:
            raise FailedPrecondition(f"job {job.id} has no steps, because it is not a @tiflow.workflow function")
        if job.expired:
            raise has_expired(job.id, "its steps and its result cannot be read")
        copy = state.copy_of(job, from_row=job.result_rows)
        sees_input = caller.principal.has_role(SUBMITTER)
        page = await offload(
            lambda: step_page(copy, job, request.filter, request.start, request.limit, sees_input=sees_input)
        )
        if request.with_input:
            if not sees_input:
                raise PermissionDenied(f"reading the arguments of job {job.id} requires the role submitter")
            group = job.spec.groups[0]
            blobs = tuple(one.blob for one in group.attachments if one.stop)
            page = replace(page, input=RunInput(job.key, b"".join(group.items), blobs, group.scheduled))
        return replace(
            page,
            steps=shown_steps(page.steps, caller.principal),
            now_ms=job.ended_at_ms or self._proposer.wall_ms(),
            show_values=job.spec.groups[0].show_values,
        )


def _explanations(leader: Leader, uid: int) -> Iterator[Explanation]:
    yield from leader.waits.explain(leader.term.machine.state, uid)
    yield from leader.placer.gpus.explained(leader.term.machine.state, uid, leader.placer.explain(uid))
