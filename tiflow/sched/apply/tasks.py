"""Handlers that place tasks, and that record their events.

They work on ranges, so an event for five hundred tasks of a placement costs about as much as an event for one task.
"""

from collections.abc import Callable, Iterator
from zlib import crc32

from msgspec.structs import replace

from tiflow.base import bitsets
from tiflow.base.bitsets import runs
from tiflow.errors import ResourceExhausted
from tiflow.sched.apply.calls import is_outdated
from tiflow.sched.apply.executor_exclusion import record_failed_start, record_success
from tiflow.sched.apply.limits import record_starts
from tiflow.sched.state.commands import BlockTasks, Place, PlaceTasks, PreemptTasks, TaskEvent, TaskEvents
from tiflow.sched.state.draft import Draft
from tiflow.sched.state.events import JobEvent
from tiflow.sched.state.grants import Grants
from tiflow.sched.state.limit_index import buckets_of
from tiflow.sched.state.model import (
    CHUNK_TASKS,
    Bucket,
    Ended,
    Executor,
    Group,
    Placement,
    ResultRow,
    Retry,
    group_spec,
)
from tiflow.sched.state.quota import free_slots, why_held_back, why_stopped
from tiflow.sched.state.room import Room, blocked_max, blocked_processes, more_blocked, room_max
from tiflow.sched.state.rounds import MemberEnd
from tiflow.sched.state.shared_workers import SharedWorker
from tiflow.sched.state.tables import ChunkKey, GroupKey, Tables
from tiflow.spec.deployed.calls import version_of
from tiflow.spec.model import (
    AMOUNT_MAX,
    EXECUTOR_FAULT,
    MASTER_GROUP,
    NOT_STARTED,
    PREEMPTED,
    RUN_ALONE,
    Command,
    GroupSpec,
    Millis,
    RetryPolicy,
)
from tiflow.spec.steps import Crash


def place_tasks(draft: Draft, command: PlaceTasks) -> tuple[Placement, ...]:
    """Apply a plan, and return the new placements. Stale parts of the plan are ignored."""
    state = draft.state
    running: dict[str, int] = {}
    free: dict[str, int] = {}  #: by project
    caps = _Caps(state)
    grants = Grants(state, state.now_ms)
    accepted = []
    draft.next_placement = max(draft.next_placement, command.first_id)
    for place in with_uid(state, command):
        executor = state.executors.get(place.executor)
        group = draft.group((place.uid, place.group))
        if executor is None or group is None or group.held or not group.waiting or not _takes(state, executor, place):
            continue
        slots = caps.slots_for(place, group)
        if slots is None:
            continue
        taken = running.get(executor.uid, state.active(executor.uid)) + slots
        if taken > room_max(state, executor):
            continue
        constrained = slots and (place.uid, place.group) in state.constrained
        if constrained and not caps.allow(executor, group, slots):
            continue
        job = state.jobs[state.job_ids[place.uid]]
        project = job.spec.project
        if project not in free:
            free[project] = free_slots(state, project)
        if free[project] < slots or why_held_back(state, job) or (not slots and why_stopped(state, project)):
            continue
        buckets = _needed_buckets(state, group, place)
        if buckets is None or grants.room_in_all(buckets) < place.stop - place.start:
            continue
        if buckets and slots and taken > executor.slots:  # in a backlog, they would hold their limits without running
            continue
        if taken > executor.slots and state.spec_of(group).gang:  # in a backlog, they would keep their peers waiting
            continue
        placement = _place(draft, group, place, buckets)
        if placement is not None:
            grants.take(buckets, placement.left.bit_count())
            running[executor.uid] = taken
            free[project] -= slots
            if constrained:
                caps.take(executor, group, slots)
            if place.worker:
                caps.worker_of(place, group).calls += placement.left.bit_count()
            accepted.append(placement)
    return tuple(accepted)


def _needed_buckets(state: Tables, group: Group, place: Place) -> tuple[Bucket, ...] | None:
    """Return the buckets that each task of a place must acquire, or None if the tasks need different buckets or do
    not exist."""
    limited = state.limit_index.groups.get((group.uid, group.name))
    if limited is None or group.holds:
        return ()
    if place.start < 0 or place.stop > group.count:
        return None
    if any(len(set(use.keys[place.start : place.stop])) > 1 for use in limited.spec.limits):
        return None
    return buckets_of(limited.ids, limited.spec, place.start)


def with_uid(state: Tables, command: PlaceTasks) -> tuple[Place, ...]:
    if not command.job_id:
        return command.places
    job = state.jobs.get(command.job_id)
    if job is None or job.token != command.token:  # its submission was rejected
        return ()
    if version_of(job.spec) != command.version:  # a deploy came first
        return ()
    return tuple(replace(place, uid=job.uid) for place in command.places)


class _Caps:
    """Tracks the remaining resources and the number of tasks of each executor while a plan is applied."""

    def __init__(self, state: Tables) -> None:
        self._state = state
        self._rooms: dict[str, Room] = {}
        self._held: dict[GroupKey, dict[str, int]] = {}  #: by group and executor: number of placed tasks
        self._workers: dict[tuple[str, str], SharedWorker] = {}  #: copies, by executor and name

    def slots_for(self, place: Place, group: Group) -> int | None:
        """Return how many more slots a place takes; None if its calls do not fit into the worker that it names."""
        count = place.stop - place.start
        if not place.worker:
            return count
        spec, worker = self._state.spec_of(group), self.worker_of(place, group)
        if worker.calls + count > spec.calls_per_worker or (worker.calls and worker.resources != spec.resources):
            return None
        worker.resources = spec.resources
        return 1 - worker.slots

    def worker_of(self, place: Place, group: Group) -> SharedWorker:
        key = place.executor, place.worker
        if key not in self._workers:
            known = self._state.workers.get(place.executor, {}).get(place.worker)
            self._workers[key] = replace(known or SharedWorker(self._state.spec_of(group).resources))
        return self._workers[key]

    def allow(self, executor: Executor, group: Group, count: int) -> bool:
        spec, room = self._state.spec_of(group), self._room(executor)
        if room.addable(tuple(spec.resources.items())) < count:
            return False
        most = spec.placement.max_per_executor
        return not most or self._tasks_by_executor(group).get(executor.uid, 0) + count <= most

    def take(self, executor: Executor, group: Group, count: int) -> None:
        spec = self._state.spec_of(group)
        self._room(executor).take(count, tuple(spec.resources.items()))
        if spec.placement.max_per_executor:
            held = self._tasks_by_executor(group)
            held[executor.uid] = held.get(executor.uid, 0) + count

    def _room(self, executor: Executor) -> Room:
        if executor.uid not in self._rooms:
            self._rooms[executor.uid] = Room.of(self._state, executor, room_max(self._state, executor))
        return self._rooms[executor.uid]

    def _tasks_by_executor(self, group: Group) -> dict[str, int]:
        key = (group.uid, group.name)
        if key not in self._held:
            self._held[key] = self._state.tasks_per_executor(*key)
        return self._held[key]


def task_events(draft: Draft, command: TaskEvents) -> int:
    """Record task events. Return how many were ignored because they were duplicates, arrived late, or referred to a
    placement that has ended."""
    ignored = 0
    for event in command.events:
        placement = draft.placement(event.placement)
        if (
            placement is None
            or placement.executor != command.executor
            or placement.incarnation != command.incarnation
            or not placement.start <= event.start < event.stop <= placement.stop
        ):
            ignored += 1
            continue
        named = bitsets.mask(event.start, event.stop, placement.start)
        bits = named & placement.left
        whole = bits == named
        if event.kind == "started" and bits & ~placement.started:
            _log_attempts(draft, placement, bits & ~placement.started, "started")
            record_starts(draft, placement.buckets, (bits & ~placement.started).bit_count())
            _time_steps(draft, placement, bits & ~placement.started, "started")
            draft.placements[placement.id] = replace(placement, started=placement.started | bits)
        elif event.kind not in END_HANDLERS or not bits or (event.results and not whole):
            ignored += 1
        else:
            _time_steps(draft, placement, bits, event.kind, event.run_ms)
            if bits & placement.preempted:
                _end_preempted(draft, placement, bits, event)
            else:
                _end(draft, placement, bits, event)
            _count_used(draft, placement, event)
    return ignored


def _time_steps(draft: Draft, placement: Placement, bits: int, kind: str, run_ms: Millis = 0) -> None:
    """Record the start or end time of attempts in their steps, if the tasks belong to a workflow. The start of a
    short attempt is not reported, so it is computed from the end."""
    numbers, now_ms = draft.state.groups[placement.uid, placement.group].steps, draft.state.wall_ms
    if not numbers:
        return
    for start, stop in runs(bits, placement.start):
        for step in filter(None, (draft.step(placement.uid, number) for number in numbers[start:stop])):
            if kind == "started":
                timed = replace(step, started_at_ms=step.started_at_ms or now_ms, running_since_ms=now_ms)
            elif run_ms or step.running_since_ms or kind in ("succeeded", "failed"):
                ran_ms = run_ms or max(0, now_ms - (step.running_since_ms or now_ms))
                # an attempt records a large outcome or an exception before its end is reported
                latest_ms = min(step.started_at_ms or now_ms, (step.ended_at_ms or now_ms) - ran_ms)
                started_at_ms, ran_ms = max(step.began_at_ms, latest_ms), min(step.ran_ms + ran_ms, AMOUNT_MAX)
                timed = replace(step, started_at_ms=started_at_ms, ran_ms=ran_ms, running_since_ms=0)
            else:
                continue
            draft.write_step(placement.uid, timed)


def _end(draft: Draft, placement: Placement, bits: int, event: TaskEvent) -> None:
    if (placement.uid, placement.group) in draft.state.rounds:
        hold_end(draft, placement, bits, event)
    else:
        END_HANDLERS[event.kind](draft, placement, bits, event)


def _end_preempted(draft: Draft, placement: Placement, bits: int, event: TaskEvent) -> None:
    """End a range of tasks, some of which were preempted. The outcome of a preempted task is ignored, because the
    signal can make it fail in any way, or return a partial result."""
    stopped = bits & placement.preempted
    if event.results:  # the results of a batch cannot be split
        stopped = bits
    preempted = TaskEvent(placement.id, event.start, event.stop, PREEMPTED, error=placement.preempted_for)
    _end(draft, placement, stopped, preempted)
    if others := bits & ~stopped:
        rest = draft.placement(placement.id)
        assert rest is not None, "it has other tasks"
        _end(draft, rest, others, event)


def preempt_tasks(draft: Draft, command: PreemptTasks) -> None:
    for preemption in command.preemptions:
        placement = draft.placement(preemption.placement)
        if placement is None or not draft.state.placed_spec(placement).preemptible:
            continue
        if bits := _bits_of(placement, preemption.tasks) & ~placement.preempted:
            reason = preemption.reason[: draft.state.bounds.reason_chars_max]
            draft.placements[placement.id] = replace(
                placement, preempted=placement.preempted | bits, preempted_for=reason
            )


def _bits_of(placement: Placement, indexes: tuple[int, ...]) -> int:
    """Return the bit set of the tasks with these indexes that have not ended."""
    bits = 0
    for index in indexes:
        if placement.start <= index < placement.stop:
            bits |= 1 << (index - placement.start)
    return bits & placement.left


def reusable_slots(state: Tables, command: TaskEvents) -> int:
    """Return how many of the slots that this command frees can be used by a plan made before the command is applied.

    Such a plan does not know the state after the command: retries and released groups may have a higher priority than
    the tasks that wait now, and quotas, shares and free resources change. So a slot counts only if its task needed no
    resources, and if all waiting tasks have the same priority and project as this task.
    """
    waiting = [(priority, project) for priority, projects in state.queues.items() for project in projects]
    ended: dict[int, int] = {}
    for event in command.events:
        placement = state.placements.get(event.placement)
        if (
            placement is None
            or placement.worker
            or (placement.uid, placement.group) in state.rounds  # its quota is free only when the round has ended
            or event.kind not in END_HANDLERS
            or not placement.start <= event.start < event.stop <= placement.stop
        ):
            continue
        spec = state.jobs[placement.job_id].spec
        if waiting == [(spec.priority, spec.project)] and (placement.uid, placement.group) not in state.constrained:
            named = bitsets.mask(event.start, event.stop, placement.start)
            ended[placement.id] = ended.get(placement.id, 0) | (named & placement.left & ~placement.blocked)
    return sum(bits.bit_count() for bits in ended.values())


def block_tasks(draft: Draft, command: BlockTasks) -> None:
    placement = draft.placement(command.placement)
    if placement is None:
        return
    bits = _bits_of(placement, command.tasks)
    more = bits.bit_count() - placement.blocked.bit_count()
    most = blocked_max(draft.state, draft.state.executors[placement.executor])
    if (
        more > 0
        and blocked_processes(draft.state, placement.executor) + more_blocked(draft.state, placement, more) > most
    ):
        raise ResourceExhausted(f"at most {most} tasks of this executor can wait for other jobs at the same time")
    _set_blocked(draft, replace(placement, stalled=command.stalled), bits)


def _set_blocked(draft: Draft, placement: Placement, bits: int) -> Placement:
    key = (placement.uid, placement.group)
    group = draft.group(key)
    assert group is not None, f"placement {placement.id} has no group"
    more = bits.bit_count() - placement.blocked.bit_count()
    draft.groups[key] = replace(group, blocked=group.blocked + more)
    draft.placements[placement.id] = placement = replace(placement, blocked=bits)
    return placement


def blocked_tasks(placement: Placement) -> tuple[int, ...]:
    """Return the indexes of the blocked tasks, in order."""
    return tuple(index for start, stop in runs(placement.blocked, placement.start) for index in range(start, stop))


def _count_used(draft: Draft, placement: Placement, event: TaskEvent) -> None:
    key = (placement.uid, placement.group)
    group = draft.groups.get(key)
    if group is not None and (event.cpu_us or event.memory_bytes):
        most = max(group.memory_bytes, event.memory_bytes)
        cpu_us = min(group.cpu_us + event.cpu_us, AMOUNT_MAX)  # a snapshot cannot hold larger integers
        draft.groups[key] = replace(group, cpu_us=cpu_us, memory_bytes=most)


def lose_placement(draft: Draft, placement: Placement, reason: str) -> None:
    """End a placement whose executor is gone. This does not count as a failure of its tasks.

    However, a task that was lost on several different executors may be the cause of their crashes, so it fails. If it
    was lost on fewer executors, it fails after a higher number of losses. If its attempts are unlimited, each
    additional loss counts as a failure instead, so that its back-off keeps growing.
    """
    state, bounds = draft.state, draft.state.bounds
    lost_on = (*placement.lost_on, placement.executor)
    _time_steps(draft, placement, placement.left, "lost")
    group, bits = _remove_tasks(draft, placement, placement.left)
    often = bounds.lost_too_often(lost_on)
    job = draft.job(placement.uid)
    assert job is not None, f"placement {placement.id} has no job"
    retry = group_spec(job, group).retry
    again = not group.closed and not (often and retry.attempts != 0)
    _log_attempts(draft, placement, bits, "lost", reason, again=again)
    if group.closed or not bits:
        return
    if not again:
        different = len(set(lost_on))
        which = f"{different} different executors" if different > 1 else "always the same executor"
        error = f"lost {len(lost_on)} times with its executor ({which})"
        # a gang's round may outlive the record of the executor
        if executor := state.executors.get(placement.executor):
            error += f"; the last one was {executor.name}"
        _fail(draft, placement, bits, error)
        return
    failures, due_at_ms = placement.failures, state.now_ms
    if often:
        failures += 1
        due_at_ms += backoff_ms(retry, placement.uid, placement.start, placement.attempt, failures)
    while bounds.lost_too_often(lost_on):
        lost_on = lost_on[1:]
    _add_retries(draft, placement, bits, due_at_ms, failures, lost_on)


def unset_succeeded(draft: Draft, key: GroupKey, index: int) -> None:
    """Clear the succeeded bit of a task."""
    chunk, bit = (*key, index // CHUNK_TASKS), 1 << (index % CHUNK_TASKS)
    ended = draft.chunk(chunk)
    assert ended.succeeded & bit, f"task {key}/{index} has not succeeded"
    draft.ended[chunk] = replace(ended, succeeded=ended.succeeded & ~bit)


def revoked_bits(chunk: Callable[[ChunkKey], Ended], key: GroupKey, start: int, stop: int) -> int:
    """Return which of the tasks [start, stop) of a group were revoked, as a bit set whose bit 0 is task `start`."""
    return _collect_bits(lambda number: chunk((*key, number)).revoked, start, stop)


def failed_bits(chunk: Callable[[ChunkKey], Ended], key: GroupKey, start: int, stop: int) -> int:
    """Return which of the tasks [start, stop) of a group have failed, as a bit set whose bit 0 is task `start`."""
    return _collect_bits(lambda number: chunk((*key, number)).failed, start, stop)


def _collect_bits(bits_of: Callable[[int], int], start: int, stop: int) -> int:
    """Return the bits of tasks [start, stop) from the bit sets of their chunks, which `bits_of` returns."""
    bits = 0
    for number in range(start // CHUNK_TASKS, (stop - 1) // CHUNK_TASKS + 1):
        shift = number * CHUNK_TASKS - start
        found = bits_of(number)
        bits |= found << shift if shift >= 0 else found >> -shift
    return bits & bitsets.full(stop - start)


def fresh_runs(state: Tables, group: Group) -> Iterator[tuple[int, int]]:
    """Yield the ranges [start, stop) of tasks of a group that were neither placed nor revoked."""
    if not group.revoked and group.cursor < group.count:
        yield group.cursor, group.count
        return
    key = (group.uid, group.name)
    for start in range(group.cursor, group.count, CHUNK_TASKS):
        stop = min(group.count, start + CHUNK_TASKS)
        gone = revoked_bits(lambda chunk: state.ended.get(chunk, Ended()), key, start, stop)
        yield from runs(bitsets.full(stop - start) & ~gone, start)


def backoff_ms(policy: RetryPolicy, uid: int, index: int, attempt: int, failures: int) -> Millis:
    """Return how long a task waits before its next attempt.

    The time grows by the multiplier of the policy with each failure. A jitter adds up to 10 %, within the limit of
    the policy, to spread the retries of tasks that failed together. The jitter comes from a hash, because all
    replicas must compute the same value.
    """
    jitter = crc32(b"%d/%d/%d" % (uid, index, attempt)) % 1_001
    wait_ms = policy.backoff_after_s(failures) * (10_000 + jitter) / 10
    return int(min(wait_ms, (policy.backoff_max_s or 0) * 1_000))


# ---- placement


def _takes(state: Tables, executor: Executor, place: Place) -> bool:
    return (
        executor.alive
        and executor.name not in state.drains
        and executor.incarnation == place.incarnation
        and 0 < place.stop - place.start <= state.bounds.placement_tasks_max
    )


def _place(draft: Draft, group: Group, place: Place, buckets: tuple[Bucket, ...]) -> Placement | None:
    key = (place.uid, place.group)
    job = draft.job(place.uid)
    assert job is not None, f"group {key} has no job"
    if job.paused or job.uid in draft.state.deferred or is_outdated(draft.state, job):
        return None
    failures, lost_on, is_alone = 0, _NO_LOSSES, False
    cursor = group.cursor
    left = bitsets.full(place.stop - place.start)
    if place.attempt == 1 and place.start >= cursor:
        if place.stop > group.count:
            return None
        gone = revoked_bits(draft.chunk, key, cursor, place.stop) if group.revoked else 0
        skipped = bitsets.full(place.start - cursor)
        left &= ~(gone >> (place.start - cursor))
        passed = skipped & ~gone
        if not left or (passed and not buckets):
            return None
        for start, stop in runs(passed, cursor):  # they wait for other keys of a limit
            _keep_waiting(draft, key, Retry(start, attempt=1, due_at_ms=0, stop=stop))
        cursor = place.stop
    else:
        first = _take_retries(draft, key, place, in_any_order=bool(buckets))
        if first is None:
            return None
        failures, lost_on, is_alone = first.failures, first.lost_on, first.is_alone
    if not job.started_at_ms:
        draft.add_event(job.uid, JobEvent("started"))
    version = version_of(job.spec)
    if not job.started_at_ms or job.queue_deadline_at_ms or job.version != version:
        started_at_ms = job.started_at_ms or draft.state.wall_ms
        draft.jobs[job.id] = replace(job, started_at_ms=started_at_ms, queue_deadline_at_ms=0, version=version)
    placement = Placement(
        id=draft.next_placement,
        uid=place.uid,
        job_id=job.id,
        group=place.group,
        start=place.start,
        stop=place.stop,
        attempt=place.attempt,
        executor=place.executor,
        incarnation=place.incarnation,
        left=left,
        failures=failures,
        lost_on=lost_on,
        placed_at_ms=draft.state.wall_ms,
        buckets=buckets,
        worker=place.worker,
        is_alone=is_alone,
    )
    draft.next_placement += 1
    draft.placements[placement.id] = placement
    _log_attempts(draft, placement, left, "placed")
    attempts = max(group.attempts, place.attempt)
    if buckets and job.spec.durable and group.name == MASTER_GROUP:
        group = replace(group, holds=buckets)
    draft.groups[key] = replace(group, cursor=cursor, running=group.running + left.bit_count(), attempts=attempts)
    return placement


def _log_attempts(
    draft: Draft, placement: Placement, bits: int, kind: str, reason: str = "", *, again: bool = False
) -> None:
    """Add an event of these tasks of a placement to the attempt log of the job."""
    details = (kind, placement.group, placement.attempt, placement.executor, reason, again)
    draft.log_attempts(placement.uid, runs(bits, placement.start), details)


_NO_LOSSES: tuple[str, ...] = ()


def _take_retries(draft: Draft, key: GroupKey, place: Place, *, in_any_order: bool) -> Retry | None:
    """Delete the retries of the tasks of `place`, and return the first of them.

    The retries must be due, and must have the same attempt number, failures and losses. Otherwise, delete nothing and
    return None. With `in_any_order`, the place may begin in the middle of a retry.
    """
    taken: list[Retry] = []
    position = place.start
    while position < place.stop:
        retry = draft.retry(key, position)
        if retry is None and in_any_order:
            retry = draft.retry_with(key, position)
        if retry is None or retry.attempt != place.attempt or retry.due_at_ms > draft.state.now_ms:
            return None
        taken.append(retry)
        if not has_same_history(retry, taken[0]) or (retry.is_alone and place.worker):
            return None
        position = retry.stop
    for retry in taken:
        draft.retries[(*key, retry.index)] = None
    if taken[0].index < place.start:
        _keep_waiting(draft, key, replace(taken[0], stop=place.start))
    if position > place.stop:
        _keep_waiting(draft, key, replace(taken[-1], index=place.stop))
    return taken[0]


def _keep_waiting(draft: Draft, key: GroupKey, retry: Retry) -> None:
    """Write a new row for tasks that have waited before."""
    draft.retries[(*key, retry.index)] = retry
    draft.split_retries.add((*key, retry.index))


def has_same_history(one: Retry, other: Retry) -> bool:
    """Whether the tasks of two retries can be in one placement."""
    return replace(one, index=other.index, stop=other.stop, due_at_ms=other.due_at_ms) == other


# ---- the end of tasks. Each function removes the tasks in `bits`, a subset of `left`, from the placement.


def _remove_tasks(draft: Draft, placement: Placement, bits: int, *, succeeded: bool = False) -> tuple[Group, int]:
    """Remove tasks from their placement. Revoked tasks are recorded as canceled, unless they have succeeded.

    Return the group, and the other tasks, whose end the caller must record.
    """
    if placement.blocked:
        placement = _set_blocked(draft, placement, placement.blocked & ~bits)
    record_starts(draft, placement.buckets, (bits & ~placement.started).bit_count())
    left = placement.left & ~bits
    if left:
        rest = replace(placement, left=left, started=placement.started & left, revoked=placement.revoked & left)
        if placement.preempted:
            rest = replace(rest, preempted=placement.preempted & left)
        draft.placements[placement.id] = rest
    else:
        draft.placements[placement.id] = None
    key = (placement.uid, placement.group)
    group = draft.group(key)
    assert group is not None, f"placement {placement.id} has no group"
    gone = 0 if succeeded else bits & placement.revoked
    group = replace(group, running=group.running - bits.bit_count(), revoked=group.revoked + gone.bit_count())
    draft.groups[key] = group
    if gone:
        _log_attempts(draft, placement, gone, "canceled")
        for chunk, mask in _chunks(placement, gone):
            ended = draft.chunk((*key, chunk))
            draft.ended[(*key, chunk)] = replace(ended, revoked=ended.revoked | mask)
    draft.touched[placement.uid] = None
    return group, bits & ~gone


def hold_end(draft: Draft, placement: Placement, bits: int, event: TaskEvent) -> None:
    """Note the end of members of a gang in their round. They free their slots, but count as running until
    `gangs.ends` decides the outcome of all members."""
    key = (placement.uid, placement.group)
    group, _ = _remove_tasks(draft, placement, bits)
    draft.groups[key] = replace(group, running=group.running + bits.bit_count())
    round = draft.rounds.get(key) or draft.state.rounds[key]
    if round.is_broken:  # only the first exception is ever shown
        event = replace(event, exception=b"")
    ends = [
        MemberEnd(placement.executor, placement.incarnation, replace(event, start=start, stop=stop))
        for start, stop in runs(bits, placement.start)
    ]
    is_broken = round.is_broken or event.kind != "succeeded"
    draft.rounds[key] = replace(round, ends=(*round.ends, *ends), is_broken=is_broken)


def _succeeded(draft: Draft, placement: Placement, bits: int, event: TaskEvent) -> None:
    group, _ = _remove_tasks(draft, placement, bits, succeeded=True)
    key = (placement.uid, placement.group)
    draft.groups[key] = replace(group, succeeded=group.succeeded + bits.bit_count())
    for chunk, mask in _chunks(placement, bits):
        ended = draft.chunk((*key, chunk))
        draft.ended[(*key, chunk)] = replace(ended, succeeded=ended.succeeded | mask)
    _log_attempts(draft, placement, bits, "succeeded")
    # a gang's round may outlive the record of the executor
    if draft.state.failures and placement.executor in draft.state.executors:
        record_success(draft, draft.state.executors[placement.executor])
    if event.results:
        _add_row(draft, placement, event.start, event.stop, outcome="succeeded", results=event.results, event=event)


def _failed(draft: Draft, placement: Placement, bits: int, event: TaskEvent) -> None:
    group, bits = _remove_tasks(draft, placement, bits)
    job = draft.job(placement.uid)
    assert job is not None, f"placement {placement.id} has no job"
    spec = group_spec(job, group)
    error = event.error or f"exit code {event.exit_code}"
    if event.exit_code == NOT_STARTED and placement.executor in draft.state.executors:
        record_failed_start(draft, draft.state.executors[placement.executor], group, error)
    if not group.closed and _is_free_fault(draft, placement, spec, event):
        _log_attempts(draft, placement, bits, "failed", error, again=True)
        pause_ms = backoff_ms(spec.retry, placement.uid, event.start, placement.attempt, 1)
        due_at_ms = draft.state.now_ms + min(pause_ms, draft.state.bounds.fault_backoff_ms)
        _add_retries(draft, placement, bits, due_at_ms, placement.failures, (*placement.lost_on, placement.executor))
        return
    failures = placement.failures + 1
    if event.step and group.name == MASTER_GROUP:
        crash = Crash(event.step, error[: draft.state.bounds.error_chars_max])
        draft.groups[group.uid, group.name] = replace(draft.groups[group.uid, group.name], crash=crash)
    if not bits:
        return
    if job.spec.is_notification and not job.failed_revision:
        draft.jobs[job.id] = replace(job, failed_revision=draft.state.revision)
    if group.closed or not spec.retry.allows_retry(failures) or _is_final(spec, event):
        _log_attempts(draft, placement, bits, "failed", error)
        _fail(draft, placement, bits, error, event)
    else:
        _log_attempts(draft, placement, bits, "failed", error, again=True)
        wait_ms = backoff_ms(spec.retry, placement.uid, event.start, placement.attempt, failures)
        _add_retries(draft, placement, bits, draft.state.now_ms + wait_ms, failures, placement.lost_on)


def _is_free_fault(draft: Draft, placement: Placement, spec: GroupSpec, event: TaskEvent) -> bool:
    """Whether the executor caused a failure. Such a failure counts like a loss: the tasks run again, preferably
    elsewhere. If it keeps happening, the tasks are the likely cause, and it counts as an ordinary failure."""
    is_fault = event.exit_code in (NOT_STARTED, EXECUTOR_FAULT) and not event.final
    return is_fault and spec.retry.attempts != 0 and len(placement.lost_on) < draft.state.bounds.faults_free


def _is_final(spec: GroupSpec, event: TaskEvent) -> bool:
    """Whether a retry cannot help, according to the executor or the retry policy."""
    if event.final:
        return True
    if not spec.retry.retry_on:
        return False
    if event.exception:  # the worker has compared it with `retry_on`, because only the worker has the class
        return False
    if isinstance(spec.work, Command):
        if event.exit_code in spec.retry.retry_on:
            return False
        if 0 < event.exit_code < NOT_STARTED:
            return True
    return not spec.retry.retries_crashes


def return_tasks(draft: Draft, placement: Placement, bits: int, event: TaskEvent) -> None:
    """Requeue tasks that an executor has returned, or has killed on request. This does not count as a failure. In a
    closed group, the tasks are canceled instead."""
    group, bits = _remove_tasks(draft, placement, bits)
    _log_attempts(draft, placement, bits, event.kind, event.error, again=not group.closed)
    if event.exit_code == RUN_ALONE:
        placement = replace(placement, is_alone=True)
    if not group.closed:
        _add_retries(draft, placement, bits, draft.state.now_ms, placement.failures, placement.lost_on)


END_HANDLERS = {
    "succeeded": _succeeded,
    "failed": _failed,
    "released": return_tasks,
    "canceled": return_tasks,
    PREEMPTED: return_tasks,
}


def _add_retries(
    draft: Draft, placement: Placement, bits: int, due_at_ms: Millis, failures: int, lost_on: tuple[str, ...]
) -> None:
    for start, stop in runs(bits, placement.start):
        draft.retries[placement.uid, placement.group, start] = Retry(
            start, placement.attempt + 1, due_at_ms, failures, lost_on, stop, placement.is_alone
        )


def _fail(draft: Draft, placement: Placement, bits: int, error: str, event: TaskEvent | None = None) -> None:
    key = (placement.uid, placement.group)
    group = draft.groups[key]
    bounds = draft.state.bounds
    if group.failed >= bounds.errors_whole_max:
        error = error[: bounds.error_chars_later]
    else:
        error = error[: bounds.error_chars_max]
    draft.groups[key] = replace(group, failed=group.failed + bits.bit_count())
    draft.add_event(placement.uid, JobEvent("failures", error))
    for chunk, mask in _chunks(placement, bits):
        ended = draft.chunk((*key, chunk))
        draft.ended[(*key, chunk)] = replace(ended, failed=ended.failed | mask)
    for start, stop in runs(bits, placement.start):
        _add_row(draft, placement, start, stop, outcome="failed", error=error, event=event)


def _chunks(placement: Placement, bits: int) -> Iterator[tuple[int, int]]:
    """Convert a bit set of a placement to bit sets of the chunks of its group: at most two."""
    chunk, offset = divmod(placement.start, CHUNK_TASKS)
    bits <<= offset
    low, high = bits & _CHUNK_MASK, bits >> CHUNK_TASKS
    if low:
        yield chunk, low
    if high:
        yield chunk + 1, high


_CHUNK_MASK = bitsets.full(CHUNK_TASKS)


def _add_row(
    draft: Draft,
    placement: Placement,
    start: int,
    stop: int,
    *,
    outcome: str,
    results: bytes = b"",
    error: str = "",
    event: TaskEvent | None = None,
) -> None:
    job = draft.job(placement.uid)
    assert job is not None, f"placement {placement.id} has no job"
    draft.results[job.uid, job.result_rows] = ResultRow(
        placement.group,
        start,
        stop,
        placement.attempt,
        placement.executor,
        placement.incarnation,
        outcome,
        results,
        error,
        draft.state.wall_ms,
        cpu_us=event.cpu_us if event else 0,
        memory_bytes=event.memory_bytes if event else 0,
        exception=event.exception if event else b"",
    )
    draft.jobs[job.id] = replace(job, result_rows=job.result_rows + 1)
