"""Records the environment builds that heartbeats report as events of their jobs."""

from functools import partial

from tiflow.master.executors.session import Session
from tiflow.master.executors.term import Term
from tiflow.sched.actions.calls import with_note
from tiflow.sched.state.calls import Event
from tiflow.sched.state.state import State
from tiflow.spec.packages import BUILDING

EXECUTORS_MAX = 10  #: maximum number of build events per job; more would add no information


def note_builds(term: Term, session: Session) -> None:
    """Record each new environment build of an executor as an event of its job. Nothing depends on these events."""
    for uid, activity in session.preparing.items():
        if activity == BUILDING and _is_new(term.state, uid, session.name):
            term.proposer.enqueue(partial(_note_build, uid=uid, executor=session.name))


def _is_new(state: State, uid: int, executor: str) -> bool:
    job = state.calls.get(uid)
    if job is None or not job.request.id or job.outcome is not None:
        return False
    builders = [note.text for note in job.notes if note.event is Event.BUILDING]
    return executor not in builders and len(builders) < EXECUTORS_MAX


def _note_build(state: State, *, uid: int, executor: str) -> None:
    if _is_new(state, uid, executor):
        state.calls.put(with_note(state, state.calls[uid], Event.BUILDING, text=executor))
