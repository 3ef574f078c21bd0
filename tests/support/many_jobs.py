"""Runs inside a single master: fills its state with copies of jobs, which is much faster than running them."""

import gc

from msgspec.structs import replace

from tiflow.sched.actions.data import results
from tiflow.sched.actions.lookup import find_job
from tiflow.sched.machine import Applied, Machine
from tiflow.sched.state.calls import Code, Outcome, PastAttempt
from tiflow.sched.state.parts import CHUNK_ITEMS, ResultRange
from tiflow.sched.state.state import State

COPIES = 49_950  #: of each original
ROWS = 25 * CHUNK_ITEMS


def install() -> None:
    """The start of the job `fill` copies the jobs `waiting` and `ended`, and gives all but the last item of the
    canceled map `large` a result of its own. No log entry is large enough for that, so the rows bypass the log."""
    apply = Machine.apply

    def apply_and_fill(machine: Machine, data: bytes) -> Applied | None:
        applied, state = apply(machine, data), machine.state
        if applied is None or "fill" not in state.index.jobs or "waiting-0" in state.index.jobs:
            return applied
        state.bounds = replace(state.bounds, ended_jobs_max=3 * COPIES, memory_bytes_max=1 << 40)
        for job_id in ("waiting", "ended"):
            _copy(state, job_id)
        _add_results(state)
        for table, changes in state.changes().items():  # the master's own indexes follow these changes
            applied.changes.setdefault(table, []).extend(changes)
        state.undo_log.clear()
        gc.collect()
        return applied

    Machine.apply = apply_and_fill


def _copy(state: State, job_id: str) -> None:
    job = find_job(state, job_id)
    for number in range(COPIES):
        state.calls.put(replace(job, uid=state.new_uid(), request=replace(job.request, id=f"{job_id}-{number}")))


def _add_results(state: State) -> None:
    job = find_job(state, "large")
    attempt = PastAttempt(1, Code.SUCCEEDED, "gone", 1, job.submitted_at_ms, job.ended_at_ms)
    outcome = Outcome(values=(b"\xc4\x01\x07",))
    for position in range(ROWS):
        result = ResultRange(position, 1, outcome, (attempt,))
        results.mark(state, job, result, results.append(state, job, result))
    state.maps.put(replace(state.maps[job.uid], succeeded=ROWS, canceled=1, attempt=1, attempted=ROWS))
