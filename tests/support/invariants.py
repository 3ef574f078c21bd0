"""Checks the invariants of a state, for tests and the simulator. O(n)."""

from collections import Counter
from collections.abc import Iterable

from msgspec import msgpack

from tiflow.base import bitsets
from tiflow.sched.apply.schedules import active_runs
from tiflow.sched.query.tasks import results, task_state
from tiflow.sched.state.commit import State
from tiflow.sched.state.limit_index import ids_of
from tiflow.sched.state.model import (
    AFTER_REPLACED_RUN,
    CHUNK_TASKS,
    JOB_TERMINAL,
    App,
    Deleted,
    Executor,
    Group,
    Job,
    JobState,
    Placement,
    Schedule,
    TaskState,
    group_spec,
    job_state,
)
from tiflow.sched.state.result_table import size_of, unpack
from tiflow.sched.state.room import blocked_max, blocked_processes, room_max
from tiflow.sched.state.schema import PLAIN_TABLES
from tiflow.spec.deployed.apps import deployed_work, schedule_name
from tiflow.spec.model import CALLS_PER_WORKER_MAX, MASTER_GROUP
from tiflow.spec.steps import ANY

_encode = msgpack.Encoder().encode

#: Allowed state changes of a job by one command. Tests check them for each command; docs/concepts/jobs.md draws them.
JOB_TRANSITIONS: dict[JobState, frozenset[JobState]] = {
    JobState.WAITING: frozenset(
        {JobState.RUNNING, JobState.PAUSED, JobState.CANCELED, JobState.SUCCEEDED, JobState.FAILED}
    ),
    JobState.RUNNING: frozenset(
        {
            JobState.PAUSING,
            JobState.PAUSED,
            JobState.CANCELING,
            JobState.CANCELED,
            JobState.SUCCEEDED,
            JobState.FAILED,
        }
    ),
    JobState.PAUSING: frozenset(
        {JobState.PAUSED, JobState.RUNNING, JobState.CANCELING, JobState.SUCCEEDED, JobState.FAILED}
    ),
    JobState.PAUSED: frozenset(
        {
            JobState.WAITING,
            JobState.RUNNING,
            JobState.CANCELING,
            JobState.CANCELED,
            JobState.SUCCEEDED,
            JobState.FAILED,
        }
    ),
    JobState.CANCELING: frozenset({JobState.CANCELED, JobState.SUCCEEDED, JobState.FAILED}),
    # a job that has ended changes only when a user retries it
    JobState.CANCELED: frozenset({JobState.WAITING, JobState.RUNNING}),
    JobState.SUCCEEDED: frozenset({JobState.WAITING, JobState.RUNNING}),
    JobState.FAILED: frozenset({JobState.WAITING, JobState.RUNNING}),
}
#: Allowed state changes of a task.
TASK_TRANSITIONS: dict[TaskState, frozenset[TaskState]] = {
    TaskState.WAITING: frozenset({TaskState.PLACED, TaskState.CANCELED, TaskState.SKIPPED}),
    TaskState.PLACED: frozenset(
        {TaskState.RUNNING, TaskState.WAITING, TaskState.SUCCEEDED, TaskState.FAILED, TaskState.CANCELED}
    ),
    TaskState.RUNNING: frozenset({TaskState.WAITING, TaskState.SUCCEEDED, TaskState.FAILED, TaskState.CANCELED}),
    TaskState.SUCCEEDED: frozenset({TaskState.WAITING}),  # its result was lost with its executor
    TaskState.FAILED: frozenset({TaskState.WAITING}),  # its job is retried
    TaskState.CANCELED: frozenset({TaskState.WAITING}),
    TaskState.SKIPPED: frozenset({TaskState.WAITING}),
}


def check(state: State) -> None:
    """Raise AssertionError if the state violates an invariant that `model` or `state` documents."""
    for job in state.jobs.values():
        _check_job(state, job)
    for job_uid in state.deferred.rows:
        _check_deferred(state, job_uid)
    for key, group in state.groups.items():
        assert key == (group.uid, group.name), key
        _check_group(state, group)
    for id, placement in state.placements.items():
        assert id == placement.id < state.next_placement, placement
        _check_placement(state, placement)
    for uid, executor in state.executors.items():
        assert uid == executor.uid, executor
        _check_executor(state, executor)
    for name, schedule in state.schedules.items():
        assert name == schedule.name, schedule
        _check_schedule(state, schedule)
    _check_limits(state)
    for name, app in state.apps.items():
        assert name == app.name, app
        _check_app(state, app)
    _check_tables(state)
    _check_indexes(state)


def _check_job(state: State, job: Job) -> None:
    assert job.uid <= job.mod_revision <= state.revision, job
    groups = state.groups_of(job)
    asked = [group.position for group in groups if group.spec is None]
    assert asked == list(range(len(job.spec.groups))), job
    assert [group.position for group in groups] == sorted({group.position for group in groups}), job
    assert len(groups) - len(asked) <= min(job.added, state.bounds.pool_groups_max), job
    assert not job.added or job.spec.open, job
    assert job.added_bytes == sum(group.spec_bytes for group in groups), job
    assert job.dropped_failed + job.dropped_canceled <= job.dropped, job
    assert all(group.closed == job.closed for group in groups), job
    if job.spec.durable:
        _check_steps(state, job)
    assert not job.done or (not job.spec.is_pool and state.groups[job.uid, MASTER_GROUP].succeeded == 1), job
    assert not job.done or not (job.cancel_requested or job.failure), job
    if job.spec.durable and not job.closed:
        assert not state.groups[job.uid, MASTER_GROUP].ended, job
    status = job_state(job, groups)
    if state.wall_ms:
        assert bool(job.started_at_ms) >= any(group.cursor for group in groups), job
        assert job.dropped or bool(job.started_at_ms) == any(group.cursor for group in groups), job
        assert bool(job.ended_at_ms) == (status in JOB_TERMINAL), (status, job)
    if job.closed or status in JOB_TERMINAL:
        assert (job.paused, job.deadline_at_ms, job.queue_deadline_at_ms) == (False, 0, 0), job
    if status in JOB_TERMINAL:
        assert job.uid not in state.of_job, job
    elif job.spec.unique:
        assert state.unique[job.spec.project][job.spec.unique] == job.uid, job
    for _, result in results(state, job.uid, 0, job.result_rows):
        assert result.stop <= state.groups[job.uid, result.group].cursor, result
        assert result.start < result.stop, result


def _check_deferred(state: State, uid: int) -> None:
    """Check that a deferred job has never run, and that it appears in neither the other tables nor the planner's
    queues."""
    job = state.deferred.job(uid)
    assert job is not None
    assert not any((job.started_at_ms, job.ended_at_ms, job.closed, job.parent)), job
    assert job.id not in state.jobs.keys(), job  # noqa: SIM118  without deferred jobs
    if job.start_at_ms == AFTER_REPLACED_RUN:  # only the end of another run can start it
        runs = state.schedules[state.schedule_of[uid]].runs
        assert any(state.job_states.get(run) == JobState.CANCELING for run in runs), job
    for table in (state.events, state.group_names, state.waiting, state.of_job, state.lanes):
        assert uid not in table.keys(), job  # noqa: SIM118
    _check_job(state, job)
    assert state.job_states[uid] == job_state(job, state.groups_of(job)), job
    for group in state.groups_of(job):
        _check_group(state, group)


def _check_steps(state: State, job: Job) -> None:
    steps, master = state.steps.of(job.uid), state.groups[job.uid, MASTER_GROUP]
    orders = [step.order for step in steps.steps.values()]
    assert orders == sorted(set(orders)), job
    assert master.held == bool(master.awaits), master
    assert master.awaits or master.need is None, master
    assert master.awaits in (0, ANY, *steps.open), master
    assert job.closed or master.running or master.waiting, master
    for step in steps.open_steps():
        assert not step.needed or step.needed in steps.open or step.needed not in steps.steps, step
        if step.group and not job.closed:
            assert task_state(state, job, step.group, step.index)[0] in ("waiting", "placed", "running"), step
        if step.child_uid and not job.closed:
            assert not state.jobs[step.child_id].ended_at_ms, step


def _check_group(state: State, group: Group) -> None:
    """Check that each task is in exactly one table, so that it has at most one running attempt and one end."""
    key = (group.uid, group.name)
    assert 0 <= group.cursor <= group.count, group
    assert group.mod_revision <= state.revision, group
    most = state.spec_of(group).placement.max_per_executor
    if most and not state.jobs[state.job_ids[group.uid]].version:  # a deploy may have lowered it
        assert max(state.tasks_per_executor(*key).values(), default=0) <= most, group
    succeeded = failed = revoked = running = retried = blocked = skipped = 0
    for chunk in range((group.count - 1) // CHUNK_TASKS + 1):
        ended = state.ended.get((*key, chunk))
        if ended is not None:
            succeeded |= ended.succeeded << (chunk * CHUNK_TASKS)
            failed |= ended.failed << (chunk * CHUNK_TASKS)
            revoked |= ended.revoked << (chunk * CHUNK_TASKS)
            skipped += (ended.skipped & ended.revoked).bit_count()
    for placement in state.placements_of(group.uid):
        if placement.group == group.name:
            assert placement.attempt <= group.attempts, placement
            running = _joined(running, placement.left << placement.start)
            blocked += placement.blocked.bit_count()
    if key in state.rounds:
        for end in state.rounds[key].ends:
            running = _joined(running, bitsets.mask(end.event.start, end.event.stop))
    if state.is_gang(key):
        _check_gang(state, group)
    for index, retry in state.retries.get(key, {}).items():
        assert index == retry.index < retry.stop, retry
        assert retry.attempt > 1 or group.steps or state.spec_of(group).limits, retry
        assert len(set(retry.lost_on)) < state.bounds.lost_executors_max, retry
        assert len(retry.lost_on) < state.bounds.losses_max, retry
        retried = _joined(retried, bitsets.mask(index, retry.stop))
    whole = _joined(_joined(succeeded, failed), _joined(running, retried))
    assert whole >> group.cursor == 0, f"{key}: a task at or after the cursor was placed"
    whole = _joined(whole, revoked)
    assert whole >> group.count == 0, group
    counts = (group.succeeded, group.failed, group.running, group.revoked)
    assert counts == tuple(bits.bit_count() for bits in (succeeded, failed, running, revoked)), group
    assert (group.blocked, group.skipped_steps) == (blocked, skipped), group
    assert group.awaits or not group.held, group
    if group.closed:
        assert not retried, group
    else:
        placed, steps = bitsets.full(group.cursor), state.steps.of(group.uid).steps
        for index, number in enumerate(group.steps):
            if steps[number].needed:
                retried, whole = retried | 1 << index, _joined(whole, 1 << index)
        assert whole & placed == placed, f"{key}: a task is missing"
        assert group.waiting == group.count - (whole & ~retried).bit_count(), group


def _check_gang(state: State, group: Group) -> None:
    """Check that all members of a gang are in the same state, and in the same attempt."""
    key = (group.uid, group.name)
    for count in (group.cursor, group.running, group.succeeded, group.failed, group.revoked):
        assert count in (0, group.count), group
    retries = state.retries.get(key, {}).values()
    assert len({(one.attempt, one.due_at_ms, one.failures, one.lost_on) for one in retries}) <= 1, group
    assert (key in state.rounds) == bool(group.running), group
    if round := state.rounds.get(key):
        assert round.ended < group.count, round
        assert round.is_broken == any(end.event.kind != "succeeded" for end in round.ends), round
        assert all(one.attempt == round.attempt for one in state.placements_of(group.uid) if one.group == group.name)


def _check_placement(state: State, placement: Placement) -> None:
    job = state.job_of(placement.uid)
    assert job is not None, placement
    assert job.id == placement.job_id, placement
    policy = group_spec(job, state.groups[placement.uid, placement.group]).retry
    assert placement.left, placement
    assert not (placement.started | placement.revoked | placement.blocked) & ~placement.left, placement
    assert not placement.preempted & ~placement.left, placement
    assert placement.left.bit_length() <= placement.stop - placement.start <= state.bounds.placement_tasks_max, (
        placement
    )
    updated = state.jobs[placement.job_id].outdated_below  # an update may have lowered the number of attempts
    assert updated or deployed_work(job.spec) or policy.allows_retry(placement.failures), placement
    assert len(set(placement.lost_on)) < state.bounds.lost_executors_max, placement
    assert placement.attempt > placement.failures + len(placement.lost_on), placement
    if placement.worker:
        assert not placement.is_alone, placement
        worker = state.workers[placement.executor][placement.worker]
        assert placement.left.bit_count() <= worker.calls <= CALLS_PER_WORKER_MAX, placement
    executor = state.executors[placement.executor]
    assert executor.alive, placement
    assert executor.incarnation == placement.incarnation, placement


def _check_executor(state: State, executor: Executor) -> None:
    assert executor.incarnation <= executor.mod_revision <= state.revision, executor
    # when blocked tasks continue, an executor may have too many running tasks for a while
    assert blocked_processes(state, executor.uid) <= blocked_max(state, executor), executor
    rows = list(state.placements_on(executor.uid))
    alone = sum((row.left & ~row.blocked).bit_count() for row in rows if not row.worker)
    busy_workers = {row.worker for row in rows if row.worker and row.left != row.blocked}
    assert state.active(executor.uid) == alone + len(busy_workers), executor
    assert state.active(executor.uid) <= room_max(state, executor) + blocked_max(state, executor), executor
    assert not executor.alive or state.names[executor.name] == executor.uid, executor


def _check_schedule(state: State, schedule: Schedule) -> None:
    assert schedule.uid <= schedule.mod_revision <= state.revision, schedule
    assert list(schedule.runs) == sorted(set(schedule.runs)), schedule
    runs_max = (
        state.bounds.schedule_runs_max + 2 * state.bounds.schedule_ended_runs
    )  # including ended runs that were retried
    assert len(active_runs(state, schedule)) <= runs_max, schedule


def _check_limits(state: State) -> None:
    """Check the limits. `concurrency` is not checked, because more attempts may hold a limit after it was lowered."""
    assert all(id == limit.id for id, limit in state.limits.items())
    assert state.limit_index.usage.keys() <= state.limits.keys()
    for bucket, starts in state.starts.items():
        assert bucket == starts.bucket, starts
        assert list(starts.times_ms) == sorted(starts.times_ms), starts
        assert starts.times_ms[-1] <= state.now_ms - state.skipped_ms, starts
    for key, group in state.groups.items():
        job = state.jobs[state.job_ids[group.uid]]
        assert group.ended or set(ids_of(job, group_spec(job, group))) <= state.limits.keys(), group
        assert not group.holds or (job.spec.durable and not job.ended_at_ms), group
        assert key not in state.limit_index.queued or group.name not in state.waiting.get(group.uid, ()), group


def _check_app(state: State, app: App) -> None:
    ids = [release.version.id for release in app.releases]
    revisions = [release.revision for release in app.releases]
    assert len(set(ids)) == len(ids) > 0, ids
    assert revisions == sorted(revisions, reverse=True), revisions
    functions = app.current.version.functions
    declared = {schedule_name(app.name, name) for name, function in functions.items() if function.timing}
    assert declared == {name for name, schedule in state.schedules.items() if schedule.app == app.name}, app.name


def _check_tables(state: State) -> None:
    assert len(state.executors) - len(state.dead) <= state.bounds.executors_max
    assert len(state.dead) <= state.bounds.executors_dead_max
    assert len(state.deleted) <= state.bounds.deleted_max
    assert len(state.drains) <= state.bounds.drains_max
    assert all(name == drain.name and drain.mod_revision <= state.revision for name, drain in state.drains.items())
    assert len(state.failures) <= state.bounds.failures_max
    assert all(name == failures.name for name, failures in state.failures.items())
    schedules = Counter(schedule.spec.project for schedule in state.schedules.values())
    assert max(schedules.values(), default=0) <= state.bounds.schedules_max
    assert all(schedule.app in state.apps for schedule in state.schedules.values() if schedule.app)
    assert all(packed.size_bytes == size_of(unpack(packed)) for packed in state.results.packed.values())
    assert len(state.projects) <= state.bounds.projects_max
    assert all(name == project.name for name, project in state.projects.items())
    assert len(state.groups) == sum(len(state.groups_of(job)) for job in state.jobs.values())
    assert len(state.results) <= sum(job.result_rows for job in state.jobs.values())
    assert state.results.blocks_of.keys() <= state.groups.keys()
    assert all((uid, name) in state.groups for uid, name, _ in state.ended)
    assert all(key in state.groups and rows for key, rows in state.retries.items())
    assert all(len(record.events) <= state.bounds.events_max for record in state.events.values())
    assert all(uid == record.uid and uid in state.job_ids for uid, record in state.events.items())
    assert all(uid == attempt_log.uid and uid in state.job_ids for uid, attempt_log in state.attempt_logs.items())
    assert all(state.is_gang(key) for key in state.rounds)
    assert len(state.submissions) <= state.bounds.clients_max
    assert len(state.joins) <= state.bounds.joins_max
    assert state.persisted <= state.revision
    for table in (state.jobs, state.executors, state.deleted):
        _check_order(table.values())


def _check_order(records: Iterable[Job | Executor | Deleted]) -> None:
    revisions = [record.mod_revision for record in records]
    assert revisions == sorted(revisions), revisions


def _check_indexes(state: State) -> None:
    """Check that the indexes match a replica that starts from a snapshot, including their order where it matters.
    That replica recounts the usage of each project."""
    fresh = State()
    fresh.now_ms = state.now_ms
    for table in (
        "jobs",
        "groups",
        "placements",
        "ended",
        "retries",
        "results",
        "access",
        *PLAIN_TABLES,
    ):
        setattr(fresh, table, getattr(state, table))
    for job_uid, job in state.steps.jobs.items():
        for number, step in job.steps.items():
            fresh.steps.write(job_uid, number, step)
        for signal in job.signals.values():
            fresh.steps.write_signal(job_uid, signal)
    assert state.steps.jobs.keys() <= state.job_states.keys()
    for template in state.deferred.templates.values():
        fresh.deferred.load_template(template.data)
    for row in state.deferred.rows.values():
        fresh.deferred.load_row(row)
    for index in ("uids", "written", "order", "lanes", "by_keys", "firsts"):
        assert getattr(state.deferred, index) == getattr(fresh.deferred, index), index
    for digest, template in state.deferred.templates.items():
        assert template.jobs == fresh.deferred.templates[digest].jobs > 0, template
    fresh.rebuild_indexes()
    for index in (
        "steps",
        "following",
        "orphans",
        "job_ids",
        "job_states",
        "unique",
        "fronts",
        "lanes",
        "deadlines",
        "summary",
        "summary_of",
        "notifications",
        "in_need",
        "schedule_of",
        "with_client",
        "memory_bytes",
        "attempt_log_chars",
        "names",
        "of_job",
        "tasks_running",
        "tasks_blocked",
        "tasks_sharing",
        "workers",
        "joiners",
        "joiner_keys",
        "loads",
        "constrained",
        "waiting",
        "closing",
        "fires",
        "backfills",
        "finished",
        "kept",
        "usage",
        "queues",
        "lost",
        "retry_order",
    ):
        assert getattr(state, index) == getattr(fresh, index), index
    for index in ("usage", "per_project", "groups", "holders"):
        assert getattr(state.limit_index, index) == getattr(fresh.limit_index, index), index
    assert state.limit_index.queued.keys() == fresh.limit_index.queued.keys()
    for id, usage in state.limit_index.usage.items():
        assert list(usage.recent) == list(fresh.limit_index.usage[id].recent), id
    assert list(state.dead) == list(fresh.dead)
    for job_uid, names in state.group_names.items():
        assert list(names) == list(fresh.group_names[job_uid]), job_uid
    assert state.group_names.keys() == fresh.group_names.keys()
    for uid, ids in state.on_executor.items():
        assert list(ids) == list(fresh.on_executor[uid]), uid
    assert fresh.alarm_set <= state.alarm_set == set(state.alarms), "an alarm is missing"
    assert state.due.keys() == fresh.due.keys()
    for key, heap in state.due.items():
        assert set(fresh.due[key]) <= set(heap), key
        assert heap[0] == fresh.due[key][0], f"{key}: the first entry is stale"
        assert len(heap) <= 2 * len(state.retries[key]) + 66, key


def _joined(bits: int, more: int) -> int:
    assert not bits & more, f"tasks in two tables: {bits & more:#b}"
    return bits | more
