"""Passes the signals of `start` on to the next run with the same `unique` key, if a run has not received them.

A run that has had such a signal stays in the phase CLOSING until this chore is done. So the run still holds its key,
and no later run can begin before it has all the older signals. A signal that cannot be passed on stays with its run,
whose warnings report it.
"""

from msgspec.structs import replace

from tiflow.base.parts import in_parts
from tiflow.errors import Rejected
from tiflow.sched.actions import calls, inputs, jobs
from tiflow.sched.actions.inputs import InputSource
from tiflow.sched.actions.lookup import duplicates_of, key_of, template_of
from tiflow.sched.actions.quotas import Level
from tiflow.sched.actions.workflows import signals, steps
from tiflow.sched.state import sizes
from tiflow.sched.state.calls import CANCELLATIONS, Call, Event, Kind
from tiflow.sched.state.parts import Chore, Signal, Work
from tiflow.sched.state.state import State
from tiflow.spec.idempotency_keys import derive_key

SLICE_BYTES = 256 << 10
_NAME_CHARS_MAX = 100  #: of the first run's id in the id of a later run, which leaves room for the suffix


def pass_on_slice(state: State, uid: int) -> None:
    """Move a slice of the unreceived signals of an ending workflow to the next run with its `unique` key."""
    if state.workflows[uid].is_deleting_steps:  # another chore is still returning signals to the inbox
        state.chores.put(Chore(uid, Work.PASS_ON_SIGNALS))
        return
    run = state.calls[uid]
    for step in list(signals.unclaimed_steps(state, run)):
        if step.signal and state.signals[uid, step.signal].is_of_start:
            signals.return_signal(state, step)
            steps.reopen_step(state, step)  # otherwise a retry of this run would receive the signal too

    keys = state.index.start_signals.with_prefix((uid,), state.bounds.slice_rows)
    if not keys:
        return
    left = [state.signals[uid, token] for _, _, token in keys]
    successor = _waiting_run(state, run) or _start_next_run(state, run, left[0])
    if successor is None:
        return
    for signal in next(in_parts(left, sizes.signal_bytes, SLICE_BYTES, len(left))):
        signals.move_signal(state, signal, successor.uid)
    _note(state, uid, Event.SIGNALS_PASSED_ON, successor.request.id)
    state.chores.put(Chore(uid, Work.PASS_ON_SIGNALS))


def _waiting_run(state: State, run: Call) -> Call | None:
    for job in duplicates_of(state, run.request):
        if job.uid > run.uid and job.kind is Kind.WORKFLOW and not calls.is_given_up(job):
            return job
    return None


def _start_next_run(state: State, run: Call, oldest: Signal) -> Call | None:
    """Start a job with the arguments and the options of a run. The quotas of jobs and tasks do not apply, because the
    new job takes the place of the run."""
    assert run.stop is not None
    if run.stop.code in CANCELLATIONS or not _has_made_progress(state, run.uid):
        return None
    if template_of(state, replace(run, version="")) is None:
        _note(state, run.uid, Event.NEXT_RUN_REFUSED, "a deploy has removed the workflow")
        return None

    first_id = run.request.id.partition(".next-")[0][:_NAME_CHARS_MAX]
    job_id, key = f"{first_id}.next-{state.new_uid():x}", derive_key(key_of(state, run), "next", oldest.token)
    request = replace(run.request, id=job_id, key=key, digest=0, delay_ms=0, start_at_ms=0, schedule="")
    sources = [
        InputSource(row.source, row.position, row.outcome, row.is_only_awaited, row.has_items, row.job_id)
        for row in inputs.inputs_of(state, run.uid)
    ]
    since = len(state.undo_log)
    try:
        return jobs.create(state, request, sources, Level.DONE)
    except Rejected as error:
        state.undo(since)
        _note(state, run.uid, Event.NEXT_RUN_REFUSED, str(error))
        return None


def _has_made_progress(state: State, uid: int) -> bool:
    """Whether a new run may be started for the signals that an ending workflow has left unread.

    Of the signals sent with `start`, the workflow must have read one, or one must have arrived after its creation.
    Otherwise, runs that never read their signals would pass them on forever.
    """
    for _, _, key in state.index.parts.with_prefix((uid, "signals")):
        signal = state.signals[key]
        if signal.is_of_start and (signal.is_received or signal.arrival > uid):
            return True
    return False


def _note(state: State, uid: int, event: Event, text: str) -> None:
    run = state.calls[uid]
    if not any((note.event, note.text) == (event, text) for note in run.notes):
        state.calls.put(calls.with_note(state, run, event, text=text))
