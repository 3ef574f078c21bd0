"""Runs inside a single master: fills its state with copies of a job, which is much faster than running them."""

import gc
from collections.abc import Callable

from msgspec.structs import replace

from tiflow.sched import prune
from tiflow.sched.draft import Draft
from tiflow.sched.state import State

COPIES = 99_000


def install() -> None:
    """The submission of the job `fill` copies the job `original`, which must have ended."""
    commit: Callable[[State, Draft], None] = State.commit

    def commit_and_fill(state: State, draft: Draft) -> None:
        commit(state, draft)
        if "fill" in draft.jobs and len(state.jobs) < COPIES:
            _fill(state)

    State.commit = commit_and_fill
    prune.JOBS_KEPT_MAX = 2 * COPIES


def _fill(state: State) -> None:
    job = state.jobs["original"]
    (group,) = state.groups_of(job)
    for number in range(COPIES):
        uid = state.revision = state.revision + 1
        state.jobs[f"copy-{number}"] = replace(job, id=f"copy-{number}", uid=uid, mod_revision=uid)
        state.groups[uid, group.name] = replace(group, uid=uid)
        state.ended[uid, group.name, 0] = state.ended[job.uid, group.name, 0]
    state.rebuild_indexes()
    gc.collect()
