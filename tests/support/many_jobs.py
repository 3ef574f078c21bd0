"""Runs inside a single master: fills its state with copies of jobs, which is much faster than running them."""

import gc
from collections.abc import Callable

from msgspec.structs import replace

from tiflow.sched.apply.archiving import prune
from tiflow.sched.state.commit import State
from tiflow.sched.state.draft import Draft
from tiflow.sched.state.model import CHUNK_TASKS, Ended, ResultRow

COPIES = 49_950  #: of each original; the state has room for 100 more jobs
ROWS = 25 * CHUNK_TASKS


def install() -> None:
    """The submission of the job `fill` copies the jobs `waiting` and `ended`, and gives each task of the canceled
    job `large` a result row."""
    commit: Callable[[State, Draft], None] = State.commit

    def commit_and_fill(state: State, draft: Draft) -> None:
        commit(state, draft)
        if "fill" in draft.jobs and len(state.jobs) < COPIES:
            for id in ("waiting", "ended"):
                _copy(state, id)
            _add_rows(state)
            state.rebuild_indexes()
            gc.collect()

    State.commit = commit_and_fill
    prune.JOBS_KEPT_MAX = prune.ENDED_KEPT_MAX = 3 * COPIES
    prune.memory_quota = lambda state, name: 1 << 60  # otherwise the ended copies move to the archive at once


def _copy(state: State, id: str) -> None:
    job = state.jobs[id]
    (group,) = state.groups_of(job)
    for number in range(COPIES):
        uid = state.revision = state.revision + 1
        state.jobs[f"{id}-{number}"] = replace(job, id=f"{id}-{number}", uid=uid, mod_revision=uid)
        state.groups[uid, group.name] = replace(group, uid=uid)
        state.events[uid] = replace(state.events[job.uid], uid=uid)
        if job.ended_at_ms:
            state.ended[uid, group.name, 0] = replace(state.ended[job.uid, group.name, 0])
            state.attempt_logs[uid] = replace(state.attempt_logs[job.uid], uid=uid)


def _add_rows(state: State) -> None:
    job = state.jobs["large"] = replace(state.jobs["large"], result_rows=ROWS)
    key = job.uid, "main"
    state.groups[key] = replace(state.groups[key], cursor=ROWS, succeeded=ROWS)
    state.ended |= {(*key, chunk): Ended((1 << CHUNK_TASKS) - 1) for chunk in range(ROWS // CHUNK_TASKS)}
    row = ResultRow("main", 0, 1, 1, "gone", 1, "succeeded", b"\x91\xc4\x01\x07")
    state.results.write({(job.uid, index): replace(row, start=index, stop=index + 1) for index in range(ROWS)})
