"""Appends the events that handlers have reported (`Draft.add_event`) to the histories of their jobs, and records
which failures were acknowledged."""

from collections.abc import Iterable

from msgspec.structs import replace

from tiflow.sched.state.commands import Acknowledge, AnyCommand, FireSchedule, NoteBuild, TriggerSchedule
from tiflow.sched.state.draft import Draft
from tiflow.sched.state.events import JobEvent
from tiflow.sched.state.model import Acknowledgement, Group, Job, JobEvents, JobState, progress


def note_build(draft: Draft, command: NoteBuild) -> None:
    job = draft.job(command.uid)
    if job is not None and not job.ended_at_ms:
        draft.jobs[job.id] = job  # only changed jobs are copied to the database
        draft.add_event(job.uid, JobEvent("building", command.executor))


def acknowledge(draft: Draft, command: Acknowledge) -> None:
    state, subject = draft.state, command.subject
    known = state.acknowledgements.get(subject)
    revision = min(command.revision, state.revision)  # future failures cannot be acknowledged
    if known is None or known.revision < revision:
        by = command.by[: state.bounds.event_by_chars_max]
        draft.acknowledgements[subject] = Acknowledgement(subject, revision, by, state.wall_ms)


def append_events(draft: Draft, command: AnyCommand) -> None:
    """Add the time and the caller to the events of a command, and append them to the histories."""
    state, bounds = draft.state, draft.state.bounds
    by = _caller(command)[: bounds.event_by_chars_max]
    for job in draft.jobs.values():
        if job.uid not in draft.new_events:
            continue
        events = []
        for reported in draft.new_events[job.uid].values():
            is_failure = reported.kind == "failures" or reported.state == JobState.FAILED
            if is_failure and not (job.failed_revision and job.spec.is_notification):
                draft.jobs[job.id] = replace(job, failed_revision=state.revision)
            event = _with_totals(draft, job, reported)
            if event is not None:
                detail = event.detail[: bounds.event_chars_max]
                events.append(replace(event, detail=detail, revision=state.revision, at_ms=state.wall_ms, by=by))
        if events:
            history = state.events.get(job.uid) or JobEvents(job.uid, ())
            draft.events[job.uid] = _extended(history, events, bounds.events_max)


def _caller(command: AnyCommand) -> str:
    by: str = getattr(command, "by", "")
    if type(command) is FireSchedule or type(command) is TriggerSchedule:  # much faster than isinstance
        return f"schedule {command.name}, by {by}" if by else f"schedule {command.name}"
    return by


def _with_totals(draft: Draft, job: Job, event: JobEvent) -> JobEvent | None:
    """Return the event with the totals that are only known at the end of the command, or None to drop the event.

    A `failures` event is kept only when the total reaches a power of two, so a million failures cause twenty events.
    """
    if event.kind == "retried":
        return replace(event, tasks=progress(draft.groups_of(job)).waiting)
    if event.kind == "failures":
        old = draft.state.jobs[job.id]
        before = _failed_tasks(old, draft.state.groups_of(old))
        failed = _failed_tasks(job, draft.groups_of(job))
        if failed.bit_length() > before.bit_length():
            return replace(event, failed=failed)
        return None
    return event


def _failed_tasks(job: Job, groups: Iterable[Group]) -> int:
    return job.dropped_failed + sum(group.failed for group in groups)


def _extended(history: JobEvents, events: list[JobEvent], events_max: int) -> JobEvents:
    """Return the history with these events at its end. The oldest events beyond the limit are dropped."""
    whole = (*history.events, *events)
    dropped = len(whole) - events_max
    if dropped <= 0:
        return replace(history, events=whole)
    return replace(history, events=whole[dropped:], omitted=history.omitted + dropped)
