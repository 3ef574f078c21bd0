"""Read-only views of jobs, tasks and executors for clients."""

from collections.abc import Iterable
from itertools import islice
from typing import Any

from msgspec import Struct, msgpack
from msgspec.structs import asdict, replace

from tiflow.errors import NotFound
from tiflow.master.sessions.session import Session
from tiflow.master.views.values import command_of, with_arguments
from tiflow.meta.records import JobRow
from tiflow.sched.query.tasks import Tasks, job_function, job_type, task_states
from tiflow.sched.state.attempt_log import steps_of
from tiflow.sched.state.model import (
    AFTER_REPLACED_RUN,
    AttemptLog,
    Executor,
    Group,
    Job,
    JobState,
    ResultRow,
    job_state,
)
from tiflow.sched.state.tables import Tables
from tiflow.spec.model import Millis
from tiflow.spec.steps import Step, workflow_warnings
from tiflow.views.records import Ended, ExecutorInfo, GroupProgress, JobInfo, Placed

UPDATE_BYTES = 1 << 20  #: maximum size of the results in one update; a row has at most 128 KiB

_decode_info = msgpack.Decoder(JobInfo).decode


def job_info(state: Tables, job: Job) -> JobInfo:
    job = state.jobs.get(job.id, job)
    return info_of(job, state.groups_of(job))


def info_of(job: Job, groups: tuple[Group, ...]) -> JobInfo:
    status = job_state(job, groups)
    cause = job.spec.groups[0].cause if job.spec.groups else None
    return JobInfo(
        id=job.id,
        uid=job.uid,
        state=status,
        type=job_type(job),
        project=job.spec.project,
        groups=tuple(map(_progress, groups)),
        submitted_at_ms=job.submitted_at_ms,
        started_at_ms=job.started_at_ms or None,
        ended_at_ms=job.ended_at_ms or None,
        # a job may finish successfully although it has a `failure`
        error="" if status is JobState.SUCCEEDED else job.failure,
        dropped=GroupProgress(
            total=job.dropped,
            succeeded=job.dropped - job.dropped_failed - job.dropped_canceled,
            failed=job.dropped_failed,
            canceled=job.dropped_canceled,
        ),
        revision=max([job.mod_revision, *[group.mod_revision for group in groups]]),
        labels=job.spec.labels,
        result_rows=job.result_rows,
        is_map=job.spec.is_map,
        function=job_function(job.spec),
        command=command_of(job.spec),
        version=job.version,
        start_at_ms=job.start_at_ms if 0 < job.start_at_ms < AFTER_REPLACED_RUN else None,
        unique=job.spec.unique,
        follows=cause.job_id if cause else "",
        failed_revision=job.failed_revision,
        scheduled_at=job.spec.scheduled.local if job.spec.scheduled else "",
        warnings=workflow_warnings(job.uncompared, job.unreceived if job.ended_at_ms else ()),
    )


def data_bytes(job: Job, groups: Iterable[Group]) -> int:
    """Return the size of a job's blobs. For a pool, only the calls that have not been dropped count."""
    specs = (*job.spec.groups, *(group.spec for group in groups if group.spec))
    return sum(blob.size_bytes for blob in {one.blob for spec in specs for one in spec.attachments})


def _progress(group: Group) -> GroupProgress:
    return GroupProgress(
        name=group.name,
        total=group.count,
        succeeded=group.succeeded,
        failed=group.failed,
        canceled=group.canceled,
        running=group.running,
        waiting=group.waiting,
        skipped=group.skipped,
        cpu_s=group.cpu_us / 1e6,
        memory_bytes=group.memory_bytes,
    )


def pack_info(job: Job, groups: tuple[Group, ...]) -> bytes:
    """Return `JobRow.info`. Empty fields are left out, which halves its size."""

    def filled(view: Struct) -> dict[str, Any]:
        return {name: value for name, value in asdict(view).items() if value}

    info = with_arguments(info_of(job, groups), job)
    return msgpack.encode(filled(info) | {"groups": list(map(filled, info.groups)), "dropped": filled(info.dropped)})


def archived_info(row: JobRow) -> JobInfo:
    """Return the view of an archived job."""
    assert row.info is not None, "lists have only complete rows"
    return _decode_info(row.info)


def newly_placed(groups: Iterable[Group], sent: dict[str, int]) -> tuple[Placed, ...]:
    """Return the cursors that have changed since they were last `sent`, and update `sent`."""
    cursors = {group.name: group.cursor for group in groups if group.cursor}
    new = tuple(Placed(name, cursor) for name, cursor in cursors.items() if sent.get(name) != cursor)
    sent.clear()  # forgets the groups that were dropped
    sent.update(cursors)
    return new


def new_executors(state: Tables, uid: int, sent: set[str]) -> tuple[str, ...]:
    """Return the addresses of executors that have tasks of the job and are not in `sent`, and add them to it."""
    new = {placement.executor for placement in state.placements_of(uid)} - sent
    sent |= new
    return tuple(sorted(state.executors[executor].address for executor in new))


def first_that_fit(rows: list[tuple[int, ResultRow]]) -> list[tuple[int, ResultRow]]:
    """Return as many rows as fit into one message, at least one."""
    size = 0
    for count, (_, row) in enumerate(rows):
        size += len(row.results) + len(row.exception)
        if size > UPDATE_BYTES and count:
            return rows[:count]
    return rows


def first_error(state: Tables, job: Job) -> str:
    """Return the error of the first task that has finally failed; "" if there is none."""
    failed = (
        state.results.of_group(job.uid, one.name, failed_only=True) for one in state.groups_of(job) if one.failed
    )
    first = [found for rows in failed for found in islice(rows, 1)]
    return min(first)[1].error if first else ""


def last_failure(state: Tables, job: Job) -> str:
    """Describe the newest failed attempt of a running job, or return "" if no recent attempt has failed."""
    story = state.attempt_logs.get(job.uid) or AttemptLog(job.uid)
    failed = [step for step in steps_of(replace(story, blocks=story.blocks[-1:])) if step.kind == "failed"]
    if not failed:
        return ""
    return f"attempt {failed[-1].attempt} failed: {failed[-1].reason}"


def ended_info(state: Tables, number: int, row: ResultRow) -> Ended:
    """Return the view of a result row, with the address of the executor that has its large results."""
    executor = state.executors.get(row.executor)
    # a later incarnation of the executor uses the same directory and still has the results
    address = executor.address if executor is not None and executor.alive else ""
    return Ended(
        group=row.group,
        start=row.start,
        stop=row.stop,
        attempt=row.attempt,
        outcome=row.outcome,
        executor=row.executor,
        ended_at_ms=row.ended_at_ms,
        error=row.error,
        cpu_s=row.cpu_us / 1e6,
        memory_bytes=row.memory_bytes,
        row=number,
        address=address,
        results=row.results,
        exception=row.exception,
    )


def open_steps(state: Tables, job: Job, steps: Iterable[Step]) -> dict[int, tuple[str, int]]:
    """Return `StepPage.states`."""
    found: dict[int, tuple[str, int]] = {}
    tasks: dict[str, list[Tasks]] = {}  #: by group
    for step in (one for one in steps if one.outcome is None):
        if job.closed:
            status = "canceled"
        elif step.child_uid:
            status = "running"
        else:
            status = "waiting"
        attempt = step.attempt
        if group := state.groups.get((job.uid, step.group)):
            if group.name not in tasks:
                tasks[group.name] = list(task_states(state, group, 0, group.count))
            task = tasks[group.name][step.index]
            attempt = task.attempt or attempt
            if task.executor:
                status = "running"
        found[step.spec.number] = status, attempt
    return found


def check_task(state: Tables, job: Job, group: str, index: int) -> None:
    """Raise NotFound if the job does not have this task."""
    if (job.uid, group) not in state.groups:
        names = ", ".join(group.name for group in state.groups_of(job)[:20])
        raise NotFound(f"group {group} of job {job.id} not found; its groups are {names}")
    count = state.groups[job.uid, group].count
    if index >= count:
        raise NotFound(
            f"task {index} of group {group} of job {job.id} not found; the group has {count} tasks, numbered from 0"
        )


def executor_info(state: Tables, executor: Executor, session: Session | None, now_ms: Millis) -> ExecutorInfo:
    """Return the view of an executor. `now_ms` is log time."""
    drain = state.drains.get(executor.name)
    failures = state.failures.get(executor.name)
    if failures is not None and state.are_forgotten(failures):
        failures = None
    requested = requested_of(state, executor.uid)
    drain_left_ms = None
    if drain is not None and drain.deadline_at_ms:
        drain_left_ms = max(0, drain.deadline_at_ms - now_ms)
    info = ExecutorInfo(
        uid=executor.uid,
        name=executor.name,
        address=executor.address,
        state=executor_state(state, executor, session),
        connected=session is not None,
        slots=executor.slots,
        running=state.running(executor.uid),
        labels=dict(sorted(executor.labels.items())),
        incarnation=executor.incarnation,
        registered_at_ms=executor.registered_at_ms,
        version=executor.version,
        capacity=dict(sorted(executor.capacity.items())),
        drain=drain is not None,
        drain_left_ms=drain_left_ms,
        excluded_ms=state.excluded_ms(executor, now_ms),
        requested=requested,
        trouble=trouble_of(state, executor, session, now_ms),
        gone_at_ms=None if executor.alive else executor.ended_at_ms,
    )
    if failures is not None:
        info = replace(info, failures=failures.count, failure=failures.reason)
    if session is None:
        return info
    return replace(
        info,
        unhealthy=session.unhealthy,
        stuck=session.stuck,
        clock_offset_ms=session.clock_offset_ms,
        relay=session.relay,
        usage=session.usage.of_executor(requested, info.running),
        gpus=session.usage.gpus(),
    )


def requested_of(state: Tables, executor_uid: str) -> dict[str, int]:
    """See `ExecutorInfo.requested`."""
    loads = state.loads.get(executor_uid, {})
    return {resource: sum(need * tasks for need, tasks in load.items()) for resource, load in loads.items()}


def trouble_of(state: Tables, executor: Executor, session: Session | None, now_ms: Millis) -> str:
    """See `ExecutorInfo.trouble`."""
    if session is None or not executor.alive:
        return "has no session with the leader" if executor.alive else ""
    if left_ms := state.excluded_ms(executor, now_ms):
        return f"gets no tasks for {left_ms // 1_000} s: {state.failures[executor.name].reason}"
    return session.unhealthy or session.stuck


def executor_state(state: Tables, executor: Executor, session: Session | None) -> str:
    if not executor.alive:
        return "gone"
    drained = executor.name in state.drains
    if drained and not state.running(executor.uid):
        return "drained"
    if drained or (session is not None and session.draining):
        return "draining"
    return "alive"
