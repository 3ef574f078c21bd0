"""Retries and upgrades of workflows. Executors check a plan (`sched.apply.repairs`) before the leader proposes it.

A check is a job that runs the new code, but can only read the steps of the run. Its id is derived from what it
compares, so a repeated request finds the same check, even after a change of leader.
"""

import re
import time
from collections import Counter
from contextlib import suppress
from typing import Never

from msgspec import msgpack
from msgspec.structs import replace

from tiflow.errors import AlreadyExists, FailedPrecondition, InvalidArgument, NotFound
from tiflow.master.api.jobs import JobService
from tiflow.master.context import Context
from tiflow.master.views.jobs import job_info
from tiflow.master.views.retry_advice import kept_failure_advice, retry_advice
from tiflow.rpc import api
from tiflow.sched.apply.repairs import (
    Move,
    Plan,
    compared_steps,
    plan_digest,
    plan_retry,
    plan_upgrade,
    retry_command,
)
from tiflow.sched.apply.step_retry import renewed_keys, repeated_steps
from tiflow.sched.state.commands import RetryTasks, UpgradeJob
from tiflow.sched.state.commit import State
from tiflow.sched.state.model import Job
from tiflow.security.principal import Caller
from tiflow.spec import names
from tiflow.spec.deployed.calls import version_of
from tiflow.spec.model import MASTER_GROUP, Blob, CheckedRun, JobSpec, Python
from tiflow.spec.steps import CONTINUE, END, Verdict
from tiflow.views.records import JobInfo, Repair
from tiflow.views.schedule_grid import ROWS_MAX, row_of

CHECK_MS_MAX = 600_000  #: a check may have to wait for a slot, and to install packages
WAIT_S_MAX = 30.0  #: for callers that do not wait for the checks themselves


class RepairService:
    def __init__(self, context: Context, jobs: JobService) -> None:
        self._context = context
        self._jobs = jobs

    async def retry_job(self, request: api.RetryJob, caller: Caller) -> JobInfo:
        """Continue a workflow, or retry the tasks of any other job."""
        state, job = await self._context.find(await self._context.read(), request.id, request.uid)
        if job.spec.durable:
            return await self._continue(state, job, request, caller)
        if request.same_version or request.from_step is not None:
            raise InvalidArgument(f"job {job.id} is not a workflow; retry it without --same-version and --from")
        if request.dry_run:
            raise InvalidArgument(f"dry_run: job {job.id} is not a workflow, so it has no steps to check")
        return await self._jobs.retry(job, request, caller)

    async def _continue(self, state: State, job: Job, request: api.RetryJob, caller: Caller) -> JobInfo:
        """Continue a workflow. `state` contains the job."""
        if job.retry_token == request.token:
            return replace(job_info(state, job), repair=Repair(version_of(job.spec)))
        if job.parent:
            await self._refuse_child(job)
        child_steps, from_step = _step_path(state, job, request.from_step)
        command = RetryTasks(job.id, request.token, job.uid, request.group, request.tasks, caller.name)
        command = replace(command, same_version=request.same_version, from_step=from_step, child_steps=child_steps)
        if job.ended_at_ms and not job.done:
            await self._unarchive_with_children(job)
        state = self._context.state
        plan = plan_retry(state, state.job_of(job.uid) or job, command)
        command = replace(command, checked=plan_digest(state, plan))
        repair = _repair_of(state, plan)
        self._check_stored(plan)
        if command.checked or _repeats_no_step(state, plan):
            verdicts = await self._check(plan, request, caller)
            if isinstance(verdicts, JobInfo):
                return verdicts
            await self._unarchive_with_children(job)  # the checks may have taken a long time
            judge_retry(self._context.state, plan, verdicts)
        if not request.dry_run:
            await self._jobs.change(command, job.id)
        return replace(await self._jobs.submitted_info(job), repair=repair)

    async def upgrade_job(self, request: api.UpgradeJob, caller: Caller) -> JobInfo:
        state, job = await self._context.find(await self._context.read(), request.id, request.uid)
        if job.retry_token == request.token:
            return replace(job_info(state, job), repair=Repair(version_of(job.spec)))
        plan = plan_upgrade(state, job)
        command = UpgradeJob(job.id, request.token, job.uid, plan_digest(state, plan), caller.name)
        if command.checked:
            verdicts = await self._check(plan, request, caller)
            if isinstance(verdicts, JobInfo):
                return verdicts
            judge_upgrade(plan, verdicts)
        if plan[0].changes_version and not request.dry_run:
            await self._jobs.change(command, job.id)
        repair = Repair(version_of(plan[0].spec), version_of(job.spec))
        return replace(await self._jobs.submitted_info(job), repair=repair)

    async def _refuse_child(self, child: Job) -> Never:
        """A child continues only through a retry of its run. Raise an error that says how."""
        run = child
        while run.parent:
            uid, state = run.parent[0], self._context.state
            if uid not in state.job_ids:
                state = await self._context.archived("", uid) or state
            parent = state.job_of(uid)
            if parent is None:
                raise FailedPrecondition(
                    f"job {child.id} is a step of a job that no longer exists; `tiflow job run --from "
                    f"{names.shown(child.id)}` runs all its steps again, in a new job"
                )
            run = parent
        remedy = f"retry job {run.id} after it has failed"
        if run.done or child.done:
            remedy = f"`tiflow job run --from {names.shown(child.id)}` runs all its steps again, in a new job"
        elif run.ended_at_ms:
            await self._unarchive_with_children(run)
            remedy = retry_advice(self._context.state, child) or "retry that job instead"
        raise FailedPrecondition(f"job {child.id} is a step of job {run.id}, and cannot be retried alone; {remedy}")

    async def _unarchive_with_children(self, job: Job) -> None:
        """A retry of a workflow continues its children in the same command."""
        archive = self._context.archive
        if archive is None:
            return
        await archive.unarchive(job.id, job.uid)
        uids = [job.uid]
        for uid in uids:  # the list grows during the loop
            steps = self._context.state.steps.of(uid).steps.values()
            children = [step for step in steps if step.child_uid and (step.outcome is None or step.outcome.error)]
            for step in children:
                with suppress(FailedPrecondition):  # the child has expired, so it begins again
                    await archive.unarchive(step.child_id, step.child_uid)
                uids.append(step.child_uid)

    def _check_stored(self, plan: Plan) -> None:
        for job, spec, from_step, _ in plan:
            outcomes = (step.outcome for step in compared_steps(self._context.state, job, from_step))
            values = [one.data for one in outcomes if one and isinstance(one.data, Blob)]
            self._context.leader.blobs.check_stored(replace(job, spec=spec), values)

    async def _check(
        self, plan: Plan, request: api.RetryJob | api.UpgradeJob, caller: Caller
    ) -> list[Verdict] | JobInfo:
        """Return a verdict for each move, or a check for which the caller must wait."""
        specs = [check_spec(self._context.state, move) for move in plan]
        checks = [await self._start(spec, caller) for spec in specs]
        until_s = time.monotonic() + WAIT_S_MAX
        verdicts = []
        for check in reversed(checks):  # the last one tends to end last
            if not request.returns_check:
                wait_ms = max(0, int(1_000 * (until_s - time.monotonic())))
                await self._jobs.wait_jobs(api.WaitJobs((check.uid,), wait_ms=wait_ms), caller)
            state, job = await self._context.find(self._context.state, check.id, check.uid)
            if job.ended_at_ms:
                verdicts.append(verdict_of(state, job))
            elif request.returns_check:
                return job_info(state, job)
            else:
                raise FailedPrecondition(
                    f"job {request.id} is still being checked; repeat the request when job {job.id} has ended"
                )
        for check in checks:
            with suppress(NotFound):
                await self._jobs.delete_job(api.DeleteJob(check.id, check.uid), caller)
        return verdicts[::-1]

    async def _start(self, spec: JobSpec, caller: Caller) -> Job:
        context = self._context
        if spec.id not in context.state.jobs:
            own_token = f"check-{context.state.revision}-{spec.id[-16:]}"  # a deleted check must run again
            with suppress(AlreadyExists):
                await self._jobs.submit_job(api.SubmitJob(spec, own_token, context.proposer.wall_ms()), caller)
        return (await context.find(context.state, spec.id))[1]


def check_spec(state: State, move: Move) -> JobSpec:
    """Return the job that checks a move. It has no name in the app, so that a deploy does not change its code."""
    job, group = move.job, move.spec.groups[0]
    assert isinstance(group.work, Python)
    work = replace(group.work, deployed="", checks=CheckedRun(job.id, job.uid, job.key, move.from_step))
    return JobSpec(
        names.key_of(job.spec.project, f"check-{move.digest(state)[:16]}"),
        (replace(group, work=work, limits=(), outputs=()),),
        priority=100,  # a user is waiting for the result
        labels={"check": str(job.uid)},
        job_timeout_ms=CHECK_MS_MAX,
        keep_ms=CHECK_MS_MAX,
        project=job.spec.project,
        open=True,
    )


def verdict_of(state: State, check: Job) -> Verdict:
    """Return the result of a check that has ended."""
    end = state.steps.of(check.uid).end
    if end and end.outcome and isinstance(end.outcome.data, bytes):
        with suppress(ValueError):  # the verdict is untrusted, because user code ran in the process that wrote it
            return msgpack.decode(end.outcome.data, type=Verdict)
    return Verdict(failure=check.failure or "the check was canceled")


def _require_fit(plan: Plan, verdicts: list[Verdict], remedy: str) -> None:
    code = "the code"
    if version := version_of(plan[0].spec):
        code = f"version {version}"
    for move, verdict in zip(plan, verdicts, strict=True):
        if verdict.failure:
            raise FailedPrecondition(f"job {move.job.id} could not be checked against {code}: {verdict.failure}")
        if verdict.difference:
            raise FailedPrecondition(
                f"job {move.job.id} is not compatible with {code}: {verdict.difference}; {remedy}"
            )


def judge_upgrade(plan: Plan, verdicts: list[Verdict]) -> None:
    """Raise FailedPrecondition unless the upgrade may happen."""
    _require_fit(plan, verdicts, "the run keeps its version")
    for move, verdict in zip(plan, verdicts, strict=True):
        if verdict.error:
            raise FailedPrecondition(f"job {move.job.id} would fail in the current version: {verdict.error}")


def judge_retry(state: State, plan: Plan, verdicts: list[Verdict]) -> None:
    """Raise FailedPrecondition unless the retry may happen."""
    differing = (move for move, verdict in zip(plan, verdicts, strict=True) if verdict.difference)
    command = retry_command(state, next(differing, plan[0]).job, "STEP")
    remedy = f"nothing has changed; repeat the step that differs and all later steps with `{command}`"
    if any(move.changes_version for move in plan):
        remedy += ", or keep the old code with --same-version"
    _require_fit(plan, verdicts, remedy)
    repeated = (step for move in plan for step in repeated_steps(state, move.job.uid))
    restarts_child = any(step.child_uid and step.child_uid not in state.job_ids for step in repeated)
    if restarts_child or not all(verdict.error for verdict in verdicts):
        return
    job, error = plan[0].job, verdicts[0].error
    remedy = kept_failure_advice(state, job) or "fix the workflow, or repeat earlier steps with --from STEP"
    raise FailedPrecondition(f"a retry of job {job.id} would run no step, and fail with {error}; {remedy}")


def _repeats_no_step(state: State, plan: Plan) -> bool:
    """Whether every function raised an exception or diverged in a replay, and a retry would keep all the step
    outcomes that caused it to."""
    for job, _, from_step, _ in plan:
        repeated = [step.spec.kind for step in repeated_steps(state, job.uid, from_step) if not step.child_uid]
        has_failed_itself = not repeated and state.groups[job.uid, MASTER_GROUP].failed
        if from_step or not (repeated == [END] or has_failed_itself):
            return False
    return True


def _repair_of(state: State, plan: Plan) -> Repair:
    """Describe a retry for its caller."""
    new_keys = 0
    signals: set[str] = set()
    for job, _, from_step, _ in plan:
        new_keys += sum(one.stop - one.start for one in renewed_keys(state, job.uid, from_step))
        signals |= _consumed_signals(state, job, from_step)
    job, spec, from_step, child_step = plan[0]
    steps = repeated_steps(state, job.uid, from_step, child_step)
    repeated = Counter(row_of(step.spec) for step in steps if row_of(step.spec)).most_common(ROWS_MAX)
    first = child_step or from_step
    return Repair(version_of(spec), version_of(job.spec), first, new_keys, tuple(sorted(signals)), dict(repeated))


def _consumed_signals(state: State, job: Job, from_step: int) -> set[str]:
    """Return the part of `Repair.signals` that belongs to one job."""
    unclaimed = {step.spec.number for step in state.steps.of(job.uid).unclaimed(was_stopped=True)}
    waits = (step.spec for step in repeated_steps(state, job.uid, from_step) if step.arrival)
    return {spec.name for spec in waits if spec.number not in unclaimed}


def _step_path(state: State, job: Job, given: int | str | None) -> tuple[tuple[int, ...], int]:
    """Return `child_steps` and `from_step` of `RetryTasks`. "2.3" is step 3 of the child that step 2 started."""
    if not re.fullmatch(r"[0-9]{1,9}(\.[0-9]{1,9})+", str(given)):
        return (), _step_number(state, job, given)
    *child_steps, from_step = map(int, str(given).split("."))
    return tuple(child_steps), from_step


def _step_number(state: State, job: Job, given: int | str | None) -> int:
    """Return the number of the step that has this number or name; 0 for None."""
    if given is None:
        return 0
    specs = [step.spec for step in state.steps.of(job.uid).steps.values() if step.spec.kind not in (CONTINUE, END)]
    found = sorted(spec.number for spec in specs if str(given) in (str(spec.number), spec.name))
    hint = f"`tiflow job get {names.shown(job.id)}` lists the steps"
    if not found:
        raise InvalidArgument(f"job {job.id} has no step {given!s:.130}; {hint}")
    if len(found) > 1:
        raise InvalidArgument(
            f"job {job.id} has {len(found)} steps named {given}; specify a number, such as {found[0]}; {hint}"
        )
    return found[0]
