"""Workflows: their steps begin and end, and wake the tasks that wait for them. Decision 46 has the reasons.

A workflow is an open job whose first task, in MASTER_GROUP, runs the workflow function. While the function waits,
that group is held, so it has no placement. A call that runs elsewhere is a task in an additional group. That task
gets a `Retry` row, which makes it placeable, once the steps that it needs have ended. Only a placed attempt can
record anything, and the first outcome of a step is final.
"""

from collections.abc import Iterable

from msgspec.structs import replace

from tiflow.errors import FailedPrecondition, ResourceExhausted
from tiflow.sched.apply.calls import bound
from tiflow.sched.apply.jobs import cancel, check_may_join, close_job, find_job, holder_of_key, resume_job, start_job
from tiflow.sched.apply.limits import check_not_held, held_by_workflow
from tiflow.sched.apply.pools import drop_groups, insert_group, revoke
from tiflow.sched.apply.step_retry import cleanup_step, continue_with_children, requeue_signals
from tiflow.sched.apply.tasks import backoff_ms, revoked_bits
from tiflow.sched.state.commands import EndTimers, RecordSteps, ResumeJob, SendSignal, SuspendJob, WakeJobs
from tiflow.sched.state.draft import Draft
from tiflow.sched.state.events import JobEvent
from tiflow.sched.state.model import CHUNK_TASKS, Group, Job, Placement, ResultRow, Retry, Signal
from tiflow.sched.state.quota import Level, check_quota
from tiflow.sched.state.step_table import RECORD_BYTES, size_of
from tiflow.sched.state.tables import Tables
from tiflow.spec.keys import derive_key
from tiflow.spec.model import MASTER_GROUP, GroupSpec, JobSpec, decode_results
from tiflow.spec.steps import (
    ANY,
    CALL,
    CANCEL,
    CONTINUE,
    END,
    FORCE,
    FUTURE_CANCELED,
    JOB_CANCELED,
    SIGNAL,
    START,
    Need,
    Outcome,
    Step,
    StepSpec,
    outcome_if_skipped,
    workflow_warnings,
)

SIGNALS_KEPT = 1_000  #: received signals that a new round still recognizes as duplicates; part of the format

WARNED_NAMES_MAX = 8  #: classes or signals that the warning of a job names


def record_steps(draft: Draft, command: RecordSteps) -> None:
    placement = draft.placement(command.placement)
    if placement is None or not placement.has(command.index):
        return
    job = draft.state.jobs[placement.job_id]
    if not job.closed:
        failure = _excess(draft.state, job)
        if failure:
            job = replace(job, failure=failure)
            close_job(draft, job)
    if placement.group != MASTER_GROUP:
        number = draft.state.groups[job.uid, placement.group].steps[command.index]
        if command.outcome is not None:
            end_step(draft, job.uid, number, command.outcome, placement.attempt)
    elif command.begin and not any(draft.step(job.uid, spec.number) for spec in command.begin):
        _begin(draft, job, placement, command)
    if draft.job_steps:  # a repeated request changes nothing, and is never refused
        check_quota(draft.state, job.spec.project, Need(_growth(draft)), Level.DONE)


def _growth(draft: Draft) -> int:
    """Return how many bytes the steps of the draft add."""
    new = {key: step for key, step in draft.job_steps.items() if step is not None}
    old = (draft.state.steps.of(uid).steps.get(number) for uid, number in new)
    return sum(map(size_of, new.values())) - sum(map(size_of, filter(None, old)))


def _begin(draft: Draft, job: Job, placement: Placement, command: RecordSteps) -> None:
    uid, first = job.uid, command.begin[0]
    # the step has already run, so it is recorded even if the job was canceled in the meantime
    if command.outcome is not None:
        step = _add(draft, uid, first, placement.attempt)
        draft.write_step(uid, _after_local_attempt(step, command))
        end_step(draft, uid, first.number, command.outcome)
        _follow_outcome(draft, job, first, command.outcome)
    elif job.closed or placement.id < job.outdated_below:
        return
    elif first.kind == CANCEL:
        _cancel_step(draft, uid, first.needs[0], force=first.name == FORCE)
        _add(draft, uid, first, placement.attempt)
        end_step(draft, uid, first.number, Outcome())
    elif first.kind == START and command.child is not None:
        _start_detached(draft, job, first, replace(command.child, project=job.spec.project), command.spec_bytes)
    elif command.group is not None:
        _begin_tasks(draft, job, command, command.group, placement.attempt)
    elif command.child is not None:
        _begin_child(draft, job, first, replace(command.child, project=job.spec.project), command.spec_bytes)
    else:
        step = _add(draft, uid, first, placement.attempt)
        signals = draft.state.steps.of(uid).signals.values() if first.kind == SIGNAL else ()
        for arrival, signal in enumerate(signals, 1):
            if signal.name == first.name and not signal.is_taken:
                _deliver(draft, uid, step, signal, arrival)
                break
        if first.wait_ms == 0:
            end_step(draft, uid, first.number, Outcome())
    if placement.failures or placement.lost_on:  # a job that makes progress may survive any number of faults
        draft.placements[placement.id] = replace(placement, failures=0, lost_on=())


def _after_local_attempt(step: Step, command: RecordSteps) -> Step:
    """Return a new step with the times of the attempt that ran inside the workflow's own process."""
    outcome = command.outcome
    if step.spec.kind != CALL or (outcome is not None and (outcome.cause or outcome.is_canceled)):
        return step
    started_at_ms = step.began_at_ms - command.run_ms
    return replace(step, began_at_ms=started_at_ms, started_at_ms=started_at_ms, ran_ms=command.run_ms)


def _follow_outcome(draft: Draft, job: Job, spec: StepSpec, outcome: Outcome) -> None:
    """Handle the special steps that record how a function has ended."""
    if spec.kind == CONTINUE:
        draft.groups[job.uid, MASTER_GROUP] = replace(_master(draft, job.uid), continues=spec.number)
    elif spec.kind == END and outcome.error and job.cancel_order and not job.closed:
        failure = "" if outcome.is_canceled else outcome.error
        close_job(draft, replace(job, cancel_requested=True, failure=failure))


def _cancel_step(draft: Draft, uid: int, number: int, *, force: bool) -> None:
    """End a step at once, although a child may still clean up. `stop_steps` ends a call that is running."""
    step = draft.step(uid, number)
    if step is None or step.outcome is not None:
        return
    if step.group:
        was_waiting = revoke(draft, (uid, step.group), step.index, step.index + 1, force=force)
        if not was_waiting:
            return
    elif child := draft.state.job_of(step.child_uid):
        cancel(draft, child, "its future was canceled")
    end_step(draft, uid, number, FUTURE_CANCELED)


def _start_detached(draft: Draft, parent: Job, step: StepSpec, spec: JobSpec, spec_bytes: int) -> None:
    """Start a job and record its step in the same command. If a restore has lost the step, the job is found by its
    key."""
    state, key = draft.state, derive_key(parent.key, step.path)
    job = state.jobs.get(spec.id)
    if job is None or job.key != key:
        job = holder_of_key(state, spec)
        if job is not None:
            check_may_join(job)
    if job is None:
        spec = bound(state, spec)
        job = start_job(draft, spec, spec_bytes, f"{parent.uid}/{state.revision}", state.now_ms, key, Level.ADDED)
    _add(draft, parent.uid, step, 1, child_id=job.id)
    end_step(draft, parent.uid, step.number, Outcome())


def _begin_child(draft: Draft, parent: Job, step: StepSpec, spec: JobSpec, spec_bytes: int) -> None:
    """Start a child, or adopt the existing job with the same key.

    Such a job exists if the parent has restarted without its steps, either after a rebuild from the metadata
    database, or because it had expired when its own parent was retried. The arguments may differ this time. A job
    that ran with different arguments would return a wrong result, so it is treated as a different job with the same
    id.
    """
    state, key = draft.state, derive_key(parent.key, step.path)
    _check_not_held(state, parent, spec.groups[0])
    token = f"{parent.uid}/{state.revision}"
    child = state.jobs.get(spec.id)
    if child is None or child.key != key or (child.started_at_ms and not _has_same_arguments(child.spec, spec)):
        child = start_job(draft, spec, spec_bytes, token, state.now_ms, key, Level.ADDED)
    elif child.restore_note:
        resume_job(draft, ResumeJob(child.id, child.uid))
    if child.ended_at_ms and not child.done and not cleanup_step(state, child.uid):
        continue_with_children(draft, child, token)
    child = replace(draft.jobs.get(child.id, child), parent=(parent.uid, step.number))
    if not child.started_at_ms:
        renewed = replace(child.spec, groups=spec.groups, call=spec.call, arguments=spec.arguments)
        child = replace(child, spec=renewed, spec_bytes=spec_bytes)
        for group in draft.groups_of(child):
            draft.groups[child.uid, group.name] = group  # `commit` then updates the indexes that depend on its spec
    draft.jobs[child.id] = child
    _add(draft, parent.uid, step, 1, child_uid=child.uid, child_id=child.id)
    if child.ended_at_ms:
        end_in_parent(draft, child)


def _check_not_held(state: Tables, workflow: Job, spec: GroupSpec) -> None:
    if spec.limits:
        check_not_held(state, workflow.spec.project, spec, held_by_workflow(state, workflow))


def _has_same_arguments(one: JobSpec, other: JobSpec) -> bool:
    return one.groups[0].items == other.groups[0].items


def _add(draft: Draft, uid: int, spec: StepSpec, attempt: int, **fields: int | str) -> Step:
    step = Step(spec, draft.next_order(uid), draft.state.wall_ms, attempt, **fields)  # type: ignore[arg-type]
    draft.write_step(uid, step)
    if spec.uncompared:
        _warn_of_uncompared(draft, uid, spec)
    return step


def _warn_of_uncompared(draft: Draft, uid: int, spec: StepSpec) -> None:
    """Warn once for each class."""
    job = draft.job(uid)
    assert job is not None
    new = tuple(name for name in spec.uncompared if name not in job.uncompared)
    if new and len(job.uncompared) < WARNED_NAMES_MAX:
        draft.jobs[job.id] = replace(job, uncompared=(job.uncompared + new)[:WARNED_NAMES_MAX])
        warning = f"step {spec.number}, {spec.name} at {spec.line}: {workflow_warnings(new)[0]}"
        draft.add_event(uid, JobEvent("warning", warning))


def warn_of_unreceived(draft: Draft, job: Job) -> None:
    """Report the signals that a workflow leaves behind as it ends."""
    counts = draft.state.steps.of(job.uid).unreceived(was_stopped=not job.done)
    signals = tuple(counts.most_common(WARNED_NAMES_MAX))
    draft.jobs[job.id] = replace(draft.jobs.get(job.id, job), unreceived=signals)
    for warning in workflow_warnings(unreceived=signals):
        draft.add_event(job.uid, JobEvent("warning", warning))


def _begin_tasks(draft: Draft, job: Job, command: RecordSteps, spec: GroupSpec, master_attempt: int) -> None:
    state, key = draft.state, (job.uid, spec.name)
    if key in state.groups:
        raise FailedPrecondition(f"group {spec.name} of job {job.id} already exists")
    _check_not_held(state, job, spec)
    level = Level.DONE if command.has_failed else Level.ADDED  # a replay would repeat the attempt that has failed
    insert_group(draft, _without_old_groups(draft, job), spec, command.spec_bytes, level)
    last_attempt = master_attempt if command.has_failed else job.removed_attempt
    attempt = last_attempt + 1
    numbers = tuple(one.number for one in command.begin)
    draft.groups[key] = replace(draft.groups[key], cursor=spec.count, attempts=attempt - 1, steps=numbers)
    steps = [_add(draft, job.uid, one, attempt, group=spec.name, index=at) for at, one in enumerate(command.begin)]
    if command.has_failed:
        inputs = (draft.step(job.uid, one) for one in steps[0].spec.needs)
        if not all(needed and needed.outcome for needed in inputs):
            raise FailedPrecondition(f"step {numbers[0]} of job {job.id} has run before a step that it needs")
        due_at_ms = state.now_ms + backoff_ms(spec.retry, job.uid, numbers[0], attempt, 1)
        draft.write_step(job.uid, replace(_after_local_attempt(steps[0], command), met=len(steps[0].spec.needs)))
        draft.retries[(*key, 0)] = Retry(0, attempt, due_at_ms, failures=1, stop=1)
    else:
        _end_steps(draft, job.uid, _release(draft, job.uid, steps))


def _without_old_groups(draft: Draft, job: Job) -> Job:
    """Drop the older half of the ended groups if there are many. Their outcomes are already stored in the steps."""
    bounds, groups = draft.state.bounds, draft.state.group_names[job.uid]
    if len(groups) < bounds.step_groups_kept and job.added_bytes < bounds.pool_bytes_max // 4:
        return job
    ended = [one.name for one in draft.state.groups_of(job) if one.steps and one.ended]
    return drop_groups(draft, job, tuple(ended[: (len(ended) + 1) // 2]))


def _release(draft: Draft, uid: int, steps: Iterable[Step]) -> list[tuple[int, Outcome, int]]:
    """Make the task of each step placeable, or let it wait for the next step that it needs. A task with a failed
    input is skipped instead. Return the ends of the skipped steps, for `_end_steps`."""
    skipped = []
    last: Retry | None = None
    last_group = ""
    for step in steps:
        met, needs = step.met, step.spec.needs
        while met < len(needs) and (needed := draft.step(uid, needs[met])) and needed.outcome:
            met += 1
        if met != step.met:
            draft.write_step(uid, replace(step, met=met))
        group = draft.group((uid, step.group))
        if met < len(needs) or group is None or group.closed:
            continue
        if needs:
            inputs = filter(None, (draft.step(uid, one) for one in needs))
            outcome = outcome_if_skipped(inputs)
            if outcome:
                _skip_task(draft, group, step.index, was_canceled=outcome.is_canceled)
                skipped.append((step.spec.number, outcome, 0))
                continue
        if last is not None and (last_group, last.stop) == (step.group, step.index):
            last = replace(last, stop=step.index + 1)
        else:
            last, last_group = Retry(step.index, step.attempt, draft.state.now_ms, stop=step.index + 1), step.group
        draft.retries[uid, step.group, last.index] = last
        draft.groups[uid, step.group] = group  # `commit` then queues it
    return skipped


def _skip_task(draft: Draft, group: Group, index: int, *, was_canceled: bool) -> None:
    """End a task that was waiting for its inputs, and so has no `Retry`. If an input was canceled, the task counts as
    canceled, too."""
    key, bit = (group.uid, group.name, index // CHUNK_TASKS), 1 << index % CHUNK_TASKS
    ended = draft.chunk(key)
    if ended.revoked & bit:
        return
    ended, group = replace(ended, revoked=ended.revoked | bit), replace(group, revoked=group.revoked + 1)
    if not was_canceled:
        ended = replace(ended, skipped=ended.skipped | bit)
        group = replace(group, skipped_steps=group.skipped_steps + 1)
    draft.ended[key], draft.groups[group.uid, group.name] = ended, group
    draft.touched[group.uid] = None


def end_step(draft: Draft, uid: int, number: int, outcome: Outcome, attempt: int = 0) -> None:
    """Record the outcome of a step, unless it already has an outcome, and wake the tasks that wait for it."""
    _end_steps(draft, uid, [(number, outcome, attempt)])


def _end_steps(draft: Draft, uid: int, ends: list[tuple[int, Outcome, int]]) -> None:
    """End several steps. Each item of `ends` holds the arguments of `end_step`. Skipped steps are handled in a loop
    instead of recursively, because their chain may be long."""
    for number, outcome, attempt in ends:
        step = draft.step(uid, number)
        if step is None or step.outcome is not None:
            continue
        order, at_ms = draft.next_order(uid), draft.state.wall_ms
        draft.write_step(
            uid, replace(step, outcome=outcome, order=order, ended_at_ms=at_ms, attempt=attempt or step.attempt)
        )
        waiting = (draft.step(uid, one) for one in sorted(draft.needed_by(uid, number)))
        ends.extend(_release(draft, uid, [one for one in waiting if one and one.needed == number]))
        master = _master(draft, uid)
        if master.awaits in (ANY, number):
            _wake(draft, master)


def wake_jobs(draft: Draft, command: WakeJobs) -> None:
    for uid in command.uids:
        master = draft.group((uid, MASTER_GROUP))
        if master is not None and master.need is not None:
            _wake(draft, master)


def _wake(draft: Draft, master: Group) -> None:
    draft.groups[master.uid, MASTER_GROUP] = replace(master, held=False, awaits=0, need=None)


def _master(draft: Draft, uid: int) -> Group:
    master = draft.group((uid, MASTER_GROUP))
    assert master is not None, f"job {uid} is not a workflow"
    return master


def _excess(state: Tables, job: Job) -> str:
    """Return why a job may not add more steps, or "" if it may."""
    bounds, steps = state.bounds, state.steps.of(job.uid)
    if len(steps.steps) >= bounds.job_steps_max:
        return f"it has {bounds.job_steps_max} steps, which is the limit; move some work to other jobs"
    if steps.size_bytes >= bounds.job_step_bytes_max:
        return f"its steps have {bounds.job_step_bytes_max} bytes, which is the limit; return smaller values"
    return ""


def suspend_job(draft: Draft, command: SuspendJob) -> bool:
    """Hold the workflow function, unless its wait is over. Return whether it must exit."""
    placement = draft.placement(command.placement)
    if placement is None or placement.group != MASTER_GROUP:
        return True
    if placement.id < draft.state.jobs[placement.job_id].outdated_below:  # the next process has something to do
        return True
    if has_ended(draft.state, placement.uid, command.awaits, command.after):
        return False
    master = _master(draft, placement.uid)
    draft.groups[placement.uid, MASTER_GROUP] = replace(master, held=True, awaits=command.awaits, need=command.need)
    return True


def has_ended(state: Tables, uid: int, awaits: int, after: int) -> bool:
    """Whether the wait of a workflow function is over. See `StepRequest` for the arguments."""
    steps = state.steps.of(uid)
    return steps.order > after if awaits == ANY else awaits not in steps.open


def send_signal(draft: Draft, command: SendSignal) -> None:
    state = draft.state
    job = find_job(state, command.job_id, command.uid)
    steps = state.steps.of(job.uid)
    if command.token in steps.signals:
        return
    if not job.spec.durable:
        raise FailedPrecondition(
            f"job {job.id} cannot receive signals, because it is not a @tiflow.workflow function"
        )
    if job.closed:
        raise FailedPrecondition(f"job {job.id} no longer accepts signals, because it has ended or is being stopped")
    bounds = state.bounds
    if len(steps.signals) >= bounds.job_signals_max or steps.size_bytes >= bounds.job_step_bytes_max // 2:
        raise ResourceExhausted(
            f"job {job.id} can receive at most {bounds.job_signals_max} signals, and none once its steps and signals "
            f"reach {bounds.job_step_bytes_max // 2} bytes; start another job"
        )
    check_quota(state, job.spec.project, Need(RECORD_BYTES + len(command.data)), Level.RUNNING)
    signal = draft.signals[job.uid, command.token] = Signal(command.token, command.name, command.data)
    for step in steps.open_steps():
        if (step.spec.kind, step.spec.name) == (SIGNAL, command.name):
            _deliver(draft, job.uid, step, signal, len(steps.signals) + 1)
            break


def _deliver(draft: Draft, uid: int, step: Step, signal: Signal, arrival: int) -> None:
    draft.signals[uid, signal.token] = replace(signal, data=b"", is_taken=True)
    draft.write_step(uid, replace(step, arrival=arrival))
    end_step(draft, uid, step.spec.number, Outcome(signal.data))


def end_timers(draft: Draft, command: EndTimers) -> None:
    for uid, number in command.steps:
        step = draft.step(uid, number)
        if step is not None and step.due_at_ms is not None and step.due_at_ms <= draft.state.wall_ms:
            end_step(draft, uid, number, Outcome())


# ---- what follows from other commands


def stop_steps(draft: Draft, job: Job) -> None:
    """Stop the calls of a workflow that was just canceled, and end each canceled step when its task has stopped."""
    state, uid = draft.state, job.uid
    if job.cancel_order and not state.jobs[job.id].cancel_order:
        master, *groups = draft.groups_of(job)
        _wake(draft, master)
        for group in groups:
            revoke(draft, (uid, group.name), 0, group.count, force=True)
    if not any(key[0] == uid and ended.revoked for key, ended in draft.ended.items()):
        return
    # last step first, so that ending a step never releases the task of a later step
    for step in reversed(list(state.steps.of(uid).open_steps())):
        if step.group and revoked_bits(draft.chunk, (uid, step.group), step.index, step.index + 1):
            outcome = JOB_CANCELED if step.order < job.cancel_order else FUTURE_CANCELED
            end_step(draft, uid, step.spec.number, outcome)


def begin_round(draft: Draft, job: Job) -> Job:
    """Begin the next round of a workflow that continues as new, and return the job. All its steps are replaced with a
    single step that holds the new arguments.

    This waits until no task is placed, so that a late request from the old round is never mistaken for a new request.
    """
    uid, master = job.uid, _master(draft, job.uid)
    last = draft.step(uid, master.continues)
    if last is None or last.spec.kind != CONTINUE:
        return job
    groups = draft.groups_of(job)
    if any(group.running for group in groups):
        return job
    _carry_signals(draft, uid, last.spec.unclaimed)
    for number in draft.state.steps.of(uid).steps:
        draft.job_steps[uid, number] = None
    draft.write_step(uid, replace(last, spec=last.spec.for_next_round(), order=draft.next_order(uid)))
    _wake(draft, replace(master, continues=0, crash=None))
    job = drop_groups(draft, job, tuple(group.name for group in groups[1:]))
    attempt = max(job.removed_attempt, *(group.attempts for group in groups))  # the names of groups repeat
    draft.jobs[job.id] = replace(job, removed_attempt=attempt, renewals=())
    return draft.jobs[job.id]


def _carry_signals(draft: Draft, uid: int, unreceived: tuple[int, ...]) -> None:
    """Return the signals of these steps to the queue, and forget the oldest signals that were received."""
    steps = draft.state.steps.of(uid)
    signals = requeue_signals(draft, uid, filter(None, map(steps.steps.get, unreceived)))
    received = [signal for signal in signals if signal.is_taken]
    for signal in received[:-SIGNALS_KEPT]:
        draft.signals[uid, signal.token] = None


def take_results(draft: Draft) -> None:
    """End the steps whose tasks have ended. Results move from their rows to the steps."""
    for key, row in list(draft.results.items()):
        group = draft.groups.get((key[0], row.group)) if row else None
        if row is None or group is None or not group.steps or draft.unarchived:
            continue
        for index, outcome in enumerate(_outcomes(row), row.start):
            # in a closed group a failed task could not be retried, so leave its step for a retry of the job
            if not (group.closed and outcome.error):
                end_step(draft, group.uid, group.steps[index], outcome, row.attempt)
        if row.outcome == "succeeded":
            del draft.results[key]


def _outcomes(row: ResultRow) -> list[Outcome]:
    """Return the outcomes in a result row. Large outcomes are missing, because the task records them itself before it
    ends."""
    if row.outcome != "succeeded":
        return [Outcome.of_error(row.error or row.outcome)] * (row.stop - row.start)
    lost = Outcome(error="its task has not recorded its result")
    return [Outcome(one) if isinstance(one, bytes) and one else lost for one in decode_results(row.results)]


def end_in_parent(draft: Draft, job: Job) -> None:
    """End the parent's step for a child job that has ended."""
    uid, number = job.parent or (0, 0)
    parent, step = draft.job(uid), draft.step(uid, number)
    if parent is None or step is None or step.child_uid != job.uid:
        return
    last = draft.state.steps.of(job.uid).end
    if last is not None and last.outcome is not None and not (job.cancel_requested and last.outcome.error):
        end_step(draft, uid, number, last.outcome)
    elif job.cancel_requested and step.order < parent.cancel_order:
        end_step(draft, uid, number, JOB_CANCELED)
    elif not parent.closed:  # else a retry of the parent continues it
        error = f"job {job.id} has failed: {job.failure}" if job.failure else f"job {job.id} was canceled"
        end_step(draft, uid, number, Outcome.of_error(error))
