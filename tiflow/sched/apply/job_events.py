"""The history of a job: the events that may not be in the metadata database yet."""

from collections.abc import Iterator

from tiflow.sched.apply.schedules import empty_groups
from tiflow.sched.state.commands import AnyCommand, FireSchedule, NoteBuild, TriggerSchedule, UpdateJob
from tiflow.sched.state.draft import Draft
from tiflow.sched.state.model import Job, JobEvent, JobEvents, job_state, progress


def add_events(draft: Draft, command: AnyCommand) -> None:
    """Add events for the changes of this command to the history of each changed job."""
    state = draft.state
    by = _caller(command)[: state.limits.event_by_chars_max]
    for job in draft.jobs.values():
        old = state.job_of(job.uid)
        if draft.unarchived:
            continue
        events = [
            JobEvent(state.revision, state.wall_ms, kind, message[: state.limits.event_chars_max], by)
            for kind, message in _changes(draft, command, old, job)
        ]
        if events:
            draft.events[job.uid] = _append(state.events.get(job.uid), job.uid, events, state.limits.events_max)


def note_build(draft: Draft, command: NoteBuild) -> None:
    if (job := draft.job(command.uid)) is not None and not job.ended_at_ms:
        draft.jobs[job.id] = job  # only changed jobs get events, and are copied to the database


def _caller(command: AnyCommand) -> str:
    by: str = getattr(command, "by", "")
    if isinstance(command, FireSchedule | TriggerSchedule):
        by = f"schedule {command.name}, by {by}" if by else f"schedule {command.name}"
    return by


def _append(before: JobEvents | None, uid: int, events: list[JobEvent], most: int) -> JobEvents:
    whole = (*(before.events if before else ()), *events)
    omitted = max(0, len(whole) - most)
    return JobEvents(
        uid, whole[omitted:], (before.omitted if before else 0) + omitted, bool(before and before.archived)
    )


def _changes(draft: Draft, command: AnyCommand, old: Job | None, job: Job) -> Iterator[tuple[str, str]]:
    reason = getattr(command, "reason", "")
    if type(command) is UpdateJob:
        yield "updated", ", ".join(command.changed)
    if type(command) is NoteBuild and job.uid == command.uid:
        yield "building", f"executor {command.executor} builds the environment"
    if old is None:
        kind = "restored" if draft.state.restored_from else "submitted"
        yield kind, f"{sum(group.count for group in draft.groups_of(job))} tasks"
        if isinstance(command, FireSchedule | TriggerSchedule) and (warning := empty_groups(draft.state, command)):
            yield "warning", warning
        old = Job(job.id, job.uid, job.spec, job.token, job.submitted_at_ms)
    if job.started_at_ms and not old.started_at_ms:
        yield "started", ""
    if job.result_rows != old.result_rows:
        yield from _failures(draft, old, job)
    if job.failure and job.failure != old.failure:
        yield "failing", job.failure
    if job.cancel_requested and not old.cancel_requested:
        yield "canceling", reason
    if job.paused != old.paused and not (job.closed or job.ended_at_ms):
        yield ("paused" if job.paused else "resumed"), reason
    if job.ended_at_ms and not old.ended_at_ms:
        groups = draft.groups_of(job)
        sums = progress(groups)
        failed, canceled = sums.failed + job.dropped_failed, sums.canceled + job.dropped_canceled
        succeeded = sums.succeeded + job.dropped - job.dropped_failed - job.dropped_canceled
        counts = f"{succeeded} succeeded, {failed} failed, {canceled} canceled"
        counts += f", {sums.skipped} skipped" if sums.skipped else ""
        yield "ended", f"{job_state(job, groups)}: {counts}"
    if job.follow_up and job.follow_up != old.follow_up:
        yield "follow-up", f"started job {job.follow_up.id}" if job.follow_up.id else job.follow_up.refusal
    if job.retry_token != old.retry_token:
        waiting = progress(draft.groups_of(job)).waiting
        yield ("retried", f"{waiting} tasks") if old.ended_at_ms else ("restarted", "")
    elif old.ended_at_ms and not job.ended_at_ms:
        yield "rerun", "a result was lost with its executor"


def _failures(draft: Draft, old: Job, job: Job) -> Iterator[tuple[str, str]]:
    """Yield an event when the number of failed tasks reaches a power of two: a million failures are twenty events."""
    rows = (draft.results.get((job.uid, row)) for row in range(old.result_rows, job.result_rows))
    error = next((row.error for row in rows if row is not None and row.outcome == "failed"), None)
    if error is None:
        return
    failed = job.dropped_failed + sum(group.failed for group in draft.groups_of(job))
    before = old.dropped_failed + sum(group.failed for group in draft.state.groups_of(old))
    if failed.bit_length() > before.bit_length():
        yield "failures", f"{failed} tasks have failed; last error: {error}"
