"""Decides the outcome of a gang's round once its last member has ended.

Members crash when a peer disappears, and their errors often arrive before the leader knows what happened to that
peer. So a round lasts until every member is accounted for, including members on executors that have died. By then the
round holds all the evidence, and a failure counts only if nothing else disturbed the round.
"""

from msgspec.structs import replace

from tiflow.base import bitsets
from tiflow.sched.apply.tasks import END_HANDLERS, lose_placement, return_tasks
from tiflow.sched.state.commands import TaskEvent
from tiflow.sched.state.draft import Draft
from tiflow.sched.state.model import Placement
from tiflow.sched.state.rounds import MemberEnd, Round
from tiflow.spec.model import EXECUTOR_FAULT, NOT_STARTED, STOPPED_WITH_GANG


def end_rounds(draft: Draft) -> None:
    """End the rounds whose last member has ended with this command."""
    for key, round in list(draft.rounds.items()):
        group = draft.group(key)
        if round is None or group is None or round.ended < group.count:
            continue
        draft.rounds[key] = None
        if round.is_broken:
            _end_broken_round(draft, round)
            continue
        for end in round.ends:
            _record(draft, round, end, end.event)


def _end_broken_round(draft: Draft, round: Round) -> None:
    """Handle the members that broke the round like any other tasks, and give the other members the same outcome."""
    cause = min(round.ends, key=_precedence)
    others = [end for end in round.ends if end is not cause]
    _record(draft, round, cause, cause.event)
    group, reason = draft.groups[round.key], _describe(cause.event)
    if group.failed:
        for end in others:
            _record(draft, round, end, _shared_failure(end.event, cause.event, reason))
        return
    retry = draft.retry(round.key, cause.event.start)
    for end in others:
        event = end.event
        if event.kind == "succeeded" or event.exit_code == STOPPED_WITH_GANG:
            event = replace(event, kind="canceled", error=reason)
        placement = _placement(draft, round, end)
        return_tasks(draft, placement, placement.left, event)
    if retry is not None:  # otherwise the job is closed
        for end in round.ends:
            del draft.retries[(*round.key, end.event.start)]
        draft.retries[(*round.key, 0)] = replace(retry, index=0, stop=group.count)


def _precedence(end: MemberEnd) -> int:
    """Return a sort key that is lowest for the end that best explains why the other members ended."""
    event = end.event
    if event.kind == "lost":
        return 0
    if event.kind == "succeeded":
        return 5
    if event.exit_code == STOPPED_WITH_GANG:
        return 4
    if event.kind != "failed":  # for example drained or preempted
        return 1
    if event.exit_code in (NOT_STARTED, EXECUTOR_FAULT):
        return 2
    return 3


def _describe(cause: TaskEvent) -> str:
    subject = f"rank {cause.start} of its gang"
    if cause.kind == "failed":
        return f"{subject} failed: {_error_of(cause)}"
    if cause.kind == "lost":
        return f"{subject} was lost with its executor"
    return f"{subject} was stopped"


def _error_of(event: TaskEvent) -> str:
    return event.error or f"exit code {event.exit_code}"


def _shared_failure(own: TaskEvent, cause: TaskEvent, reason: str) -> TaskEvent:
    """Return the failure of members whose gang has failed, so that readers get the first error for each rank."""
    if own.kind == "failed":  # the error of the real culprit may have arrived second
        reason += f"; then this rank failed: {_error_of(own)}"
    return replace(own, kind="failed", error=reason, final=True, exit_code=0, results=b"", exception=cause.exception)


def _record(draft: Draft, round: Round, end: MemberEnd, event: TaskEvent) -> None:
    placement = _placement(draft, round, end)
    if event.kind == "lost":
        lose_placement(draft, placement, event.error)
    else:
        END_HANDLERS[event.kind](draft, placement, placement.left, event)


def _placement(draft: Draft, round: Round, end: MemberEnd) -> Placement:
    """Return the placement of members as it was before their end. It is never stored, so it needs no id."""
    (uid, group), start, stop = round.key, end.event.start, end.event.stop
    return Placement(
        id=0,
        uid=uid,
        job_id=draft.state.job_ids[uid],
        group=group,
        start=start,
        stop=stop,
        attempt=round.attempt,
        executor=end.executor,
        incarnation=end.incarnation,
        left=bitsets.full(stop - start),
        failures=round.failures,
        lost_on=round.lost_on,
    )
