"""Open jobs, which accept new groups while they run, until they are sealed. The pool of a client is an open job."""

from collections.abc import Iterator, Mapping

from msgspec.structs import replace

from tiflow.base import bitsets
from tiflow.base.bitsets import runs
from tiflow.errors import FailedPrecondition, NotFound, ResourceExhausted
from tiflow.sched.apply.jobs import close_job
from tiflow.sched.apply.limits import check_limits
from tiflow.sched.apply.projects import check_rows_fit
from tiflow.sched.state.commands import AddGroup, AppendCalls, CancelTasks, CloseGroups
from tiflow.sched.state.draft import Draft
from tiflow.sched.state.model import CHUNK_TASKS, JOB_TERMINAL, Group, Job, job_state
from tiflow.sched.state.quota import GROUP_BYTES, Level, check_quota
from tiflow.sched.state.tables import GroupKey, Tables
from tiflow.spec.data.blocks import items_in, join_blocks
from tiflow.spec.model import GroupSpec
from tiflow.spec.steps import Need


def add_group(draft: Draft, command: AddGroup) -> Job:
    """Add a group to an open job, and return the job. Groups in `drop` that have not ended are kept."""
    job = _open_job(draft.state, command.uid, command.number)
    if command.number <= job.added:
        return job
    job = drop_groups(draft, job, command.drop)
    if (job.uid, command.group.name) in draft.state.groups:
        raise FailedPrecondition(f"group {command.group.name} of job {job.id} already exists; use another name")
    return insert_group(draft, job, command.group, command.spec_bytes)


def append_calls(draft: Draft, command: AppendCalls) -> Job:
    """Add tasks to a group of an open job, and return the job."""
    job = _open_job(draft.state, command.uid, command.number)
    if command.number <= job.added:
        return job
    group = draft.group((job.uid, command.group))
    if group is None or group.spec is None or not group.spec.can_grow or command.group in command.drop:
        raise FailedPrecondition(f"group {command.group} of job {job.id} accepts no more calls; add a group")
    block = join_blocks(group.spec.items[0], command.items)
    count = items_in(block)
    bounds = draft.state.bounds
    if count > bounds.appended_calls_max or len(block) > bounds.appended_bytes_max:
        raise FailedPrecondition(f"group {command.group} of job {job.id} is full; add a group")
    more_bytes = len(block) - len(group.spec.items[0])
    job = drop_groups(draft, job, command.drop)
    job = _grow(draft, job, groups=0, tasks=count - group.count, spec_bytes=more_bytes)
    spec = replace(group.spec, count=count, items=(block,))
    draft.groups[job.uid, group.name] = replace(
        group, count=count, spec=spec, spec_bytes=group.spec_bytes + more_bytes
    )
    return job


def _open_job(state: Tables, uid: int, number: int) -> Job:
    """Return a job that can accept the addition with this number, or that has already accepted it."""
    job = state.job_of(uid)
    if job is None:
        raise NotFound(f"job with uid {uid} not found")
    _check_client_decides(job)
    if number <= job.added:
        return job
    if not job.takes_groups:
        status = job_state(job, state.groups_of(job))
        message = f"job {job.id} accepts no more groups: it is {status}"
        if job.failure:
            message += f" ({job.failure})"
        raise FailedPrecondition(message)
    if number != job.added + 1:
        raise FailedPrecondition(f"number = {number}: must be {job.added + 1}, the next group of job {job.id}")
    return job


def insert_group(draft: Draft, job: Job, spec: GroupSpec, spec_bytes: int, level: Level = Level.ADDED) -> Job:
    """Add a group with an unused name to an open job. Return the job.

    Raises:
        ResourceExhausted: A limit of the job or a quota of the project would be exceeded.
    """
    position = len(job.spec.groups) + job.added
    job = _grow(draft, job, groups=1, tasks=spec.count, spec_bytes=spec_bytes, level=level)
    check_limits(draft.state, job.id, job.spec.project, [spec])
    draft.groups[job.uid, spec.name] = Group(
        job.uid, spec.name, position, spec.count, spec=spec, spec_bytes=spec_bytes
    )
    return job


def _grow(draft: Draft, job: Job, *, groups: int, tasks: int, spec_bytes: int, level: Level = Level.ADDED) -> Job:
    """Count an addition to an open job, and return the job. Raises ResourceExhausted if it does not fit."""
    state, bounds = draft.state, draft.state.bounds
    existing = [group for group in state.groups_of(job) if (job.uid, group.name) not in draft.dropped]
    if len(existing) + groups > bounds.pool_groups_max:
        raise ResourceExhausted(
            f"job {job.id} can have at most {bounds.pool_groups_max} groups; fetch results and drop ended groups"
        )
    if sum(group.count for group in existing) + tasks > bounds.pool_tasks_max:
        raise ResourceExhausted(f"job {job.id} can have at most {bounds.pool_tasks_max} tasks at the same time")
    if job.added_bytes + spec_bytes > bounds.pool_bytes_max:
        raise ResourceExhausted(
            f"the groups of job {job.id} can have at most {bounds.pool_bytes_max} bytes at the same time"
        )
    dropped_bytes = state.jobs[job.id].added_bytes - job.added_bytes
    more_bytes = spec_bytes - dropped_bytes + GROUP_BYTES * (groups - len(draft.dropped))
    waiting = 0 if level is Level.DONE else tasks
    check_quota(state, job.spec.project, Need(more_bytes, tasks=waiting), level)
    job = replace(job, added=job.added + 1, added_bytes=job.added_bytes + spec_bytes)
    draft.jobs[job.id] = job
    return job


def close_groups(draft: Draft, command: CloseGroups) -> bool:
    """Accept no more groups, or fail the job. Return whether it failed."""
    job = draft.state.job_of(command.uid)
    if job is None or job.closed or job_state(job, draft.state.groups_of(job)) in JOB_TERMINAL:
        return False
    if command.failure:
        close_job(draft, replace(job, failure=command.failure))
        return True
    _check_client_decides(job)
    if job.takes_groups:
        draft.jobs[job.id] = replace(drop_groups(draft, job, command.drop), sealed=True)
        draft.touched[job.uid] = None
    return False


def cancel_tasks(draft: Draft, command: CancelTasks) -> tuple[tuple[int, int], ...]:
    """Cancel tasks. Return the ranges of the canceled tasks that were waiting."""
    job = draft.state.job_of(command.uid)
    if job is None:
        return ()
    _check_client_decides(job)
    if draft.state.is_gang((command.uid, command.group)):
        raise FailedPrecondition(f"job {job.id}: the tasks of a gang cannot be canceled one by one; cancel the job")
    ranges = revoke(draft, (command.uid, command.group), command.start, command.stop, force=command.force)
    check_rows_fit(draft, job)
    return ranges


def revoked_ranges(state: Tables, key: GroupKey, start: int, stop: int) -> tuple[tuple[int, int], ...]:
    """Return the ranges of the tasks in [start, stop) of a group that have ended as canceled."""
    group = state.groups.get(key)
    count = group.count if group else 0
    found = {}
    for chunk, bits in _by_chunk(start, min(stop, count)):
        ended = state.ended.get((*key, chunk))
        if ended:
            found[chunk] = bits & ended.revoked
    return _joined(found)


def revoke(draft: Draft, key: GroupKey, start: int, stop: int, *, force: bool) -> tuple[tuple[int, int], ...]:
    """Cancel the waiting tasks in [start, stop) of a group, and with `force` the running tasks, too. Return the
    ranges of the waiting tasks."""
    group = draft.group(key)
    if group is None:
        return ()
    start, stop = max(0, start), min(stop, group.count)
    if group.closed or start >= stop:
        return ()
    if force:
        _revoke_running(draft, key, start, stop)
    waiting = _waiting(draft, group, start, stop)
    if not waiting:
        return ()
    for chunk, bits in waiting.items():
        ended = draft.chunk((*key, chunk))
        draft.ended[(*key, chunk)] = replace(ended, revoked=ended.revoked | bits)
    count = sum(bits.bit_count() for bits in waiting.values())
    draft.groups[key] = replace(group, revoked=group.revoked + count)
    draft.touched[group.uid] = None
    ranges = _joined(waiting)
    draft.log_attempts(group.uid, ranges, ("canceled", group.name, 0, "", "", False))
    return ranges


def _waiting(draft: Draft, group: Group, start: int, stop: int) -> dict[int, int]:
    """Return bit sets of the waiting tasks in [start, stop) by chunk, in order, and delete their retries. One bit set
    for a million tasks would be expensive to update for each retry."""
    key = (group.uid, group.name)
    found: dict[int, int] = {}
    if group.fresh:
        for chunk, bits in _by_chunk(max(start, group.cursor), stop):
            found[chunk] = bits & ~draft.chunk((*key, chunk)).revoked
    for index, number in enumerate(group.steps[start:stop], start):
        if draft.state.steps.of(group.uid).steps[number].needed:  # its task has no retry yet
            chunk, offset = divmod(index, CHUNK_TASKS)
            found[chunk] = found.get(chunk, 0) | (1 << offset & ~draft.chunk((*key, chunk)).skipped)
    for retry in draft.state.retries.get(key, {}).values():
        if retry.stop <= start or stop <= retry.index:
            continue
        first, last = max(start, retry.index), min(stop, retry.stop)
        for chunk, bits in _by_chunk(first, last):
            found[chunk] = found.get(chunk, 0) | bits
        draft.retries[(*key, retry.index)] = None
        for left, right in ((retry.index, first), (last, retry.stop)):
            if left < right:
                draft.retries[(*key, left)] = replace(retry, index=left, stop=right)
    return {chunk: found[chunk] for chunk in sorted(found) if found[chunk]}


def _by_chunk(start: int, stop: int) -> Iterator[tuple[int, int]]:
    """Yield the tasks [start, stop) as bit sets per chunk."""
    while start < stop:
        chunk, first = divmod(start, CHUNK_TASKS)
        count = min(stop - start, CHUNK_TASKS - first)
        yield chunk, bitsets.mask(first, first + count)
        start += count


def _joined(tasks: Mapping[int, int]) -> tuple[tuple[int, int], ...]:
    """Return the ranges of tasks in bit sets per chunk, in order."""
    return tuple(bitsets.merged(run for chunk, bits in tasks.items() for run in runs(bits, chunk * CHUNK_TASKS)))


def _revoke_running(draft: Draft, key: GroupKey, start: int, stop: int) -> None:
    for placement in draft.state.placements_of(key[0]):
        first, last = max(start, placement.start), min(stop, placement.stop)
        if placement.group == key[1] and first < last:
            named = bitsets.mask(first, last, placement.start)
            bits = named & placement.left & ~placement.revoked
            if bits:
                draft.placements[placement.id] = replace(placement, revoked=placement.revoked | bits)


def drop_groups(draft: Draft, job: Job, names: tuple[str, ...]) -> Job:
    """Delete each named group that was added to the job and has ended. Return the updated job, which the caller must
    write to the draft."""
    for name in names:
        group = draft.group((job.uid, name))
        if group is None or group.spec is None or group.running or group.waiting:
            continue
        draft.dropped.append((job.uid, name))
        job = replace(
            job,
            dropped=job.dropped + group.count - group.skipped_steps,  # skipped steps are no longer counted
            dropped_failed=job.dropped_failed + group.failed,
            dropped_canceled=job.dropped_canceled + group.canceled,
            added_bytes=job.added_bytes - group.spec_bytes,
        )
    return job


def _check_client_decides(job: Job) -> None:
    if job.spec.durable:
        raise FailedPrecondition(f"job {job.id}: only its function can start and stop its steps")
