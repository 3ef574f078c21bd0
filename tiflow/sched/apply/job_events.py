"""Appends the events that handlers have reported (`Draft.add_event`) to the histories of their jobs."""

from collections.abc import Iterable, Iterator

from msgspec.structs import replace

from tiflow.sched.state.commands import AnyCommand, FireSchedule, NoteBuild, TriggerSchedule
from tiflow.sched.state.draft import Draft
from tiflow.sched.state.events import JobEvent
from tiflow.sched.state.model import Group, Job, JobEvents, progress


def note_build(draft: Draft, command: NoteBuild) -> None:
    job = draft.job(command.uid)
    if job is not None and not job.ended_at_ms:
        draft.jobs[job.id] = job  # only changed jobs are copied to the database
        draft.add_event(job.uid, JobEvent("building", command.executor))


def append_events(draft: Draft, command: AnyCommand) -> None:
    """Add the time and the caller to the events of a command, and append them to the histories."""
    state, limits = draft.state, draft.state.limits
    by = _caller(command)[: limits.event_by_chars_max]
    for job in draft.jobs.values():
        if job.uid not in draft.new_events:
            continue
        events = []
        for event in _with_totals(draft, job):
            detail = event.detail[: limits.event_chars_max]
            events.append(replace(event, detail=detail, revision=state.revision, at_ms=state.wall_ms, by=by))
        if events:
            history = state.events.get(job.uid) or JobEvents(job.uid, ())
            draft.events[job.uid] = _extended(history, events, limits.events_max)


def _caller(command: AnyCommand) -> str:
    by: str = getattr(command, "by", "")
    if isinstance(command, FireSchedule | TriggerSchedule):
        return f"schedule {command.name}, by {by}" if by else f"schedule {command.name}"
    return by


def _with_totals(draft: Draft, job: Job) -> Iterator[JobEvent]:
    """Yield the new events of a job, with the numbers that are only known at the end of the command.

    Failures are kept only when their total reaches a power of two, so a million failures are twenty events.
    """
    for event in draft.new_events[job.uid].values():
        if event.kind == "retried":
            yield replace(event, tasks=progress(draft.groups_of(job)).waiting)
        elif event.kind == "failures":
            old = draft.state.jobs[job.id]
            before = _failed_tasks(old, draft.state.groups_of(old))
            failed = _failed_tasks(job, draft.groups_of(job))
            if failed.bit_length() > before.bit_length():
                yield replace(event, failed=failed)
        else:
            yield event


def _failed_tasks(job: Job, groups: Iterable[Group]) -> int:
    return job.dropped_failed + sum(group.failed for group in groups)


def _extended(history: JobEvents, events: list[JobEvent], events_max: int) -> JobEvents:
    """Return the history with these events at its end. The oldest events beyond the limit are dropped."""
    whole = (*history.events, *events)
    dropped = max(0, len(whole) - events_max)
    return replace(history, events=whole[dropped:], omitted=history.omitted + dropped)
