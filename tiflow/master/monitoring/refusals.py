"""Samples why tasks wait. The planner never visits executors that do not fit, so it cannot count its refusals."""

import random
from itertools import islice
from typing import Final

from tiflow.daemon.pacing import in_slices
from tiflow.master.leader.placing import Placing
from tiflow.sched.state.commit import State
from tiflow.spec.views import Explanation

INTERVAL_S: Final = 10.0
GROUPS_MAX: Final = 20  #: groups of a job that are examined
FILTERS: Final = (
    *("connected", "drain", "selector", "capacity", "slots", "resource", "max-per-executor", "lost"),
    *("quota", "secret", "backoff", "none"),
)


async def sample_refusal(state: State, placing: Placing) -> str | None:
    """Return why the tasks of a random queued job wait: one of FILTERS. None: no job is queued."""
    if not state.waiting:
        return None
    uid = next(islice(state.waiting, random.randrange(len(state.waiting)), None))
    async for explanation in in_slices(islice(placing.explain(uid), GROUPS_MAX)):
        if uid not in state.waiting:
            break
        if explanation.group in state.waiting[uid]:
            return _filter_of(state, uid, explanation)
    return None


def _filter_of(state: State, uid: int, explanation: Explanation) -> str:
    if explanation.held.startswith("secret "):
        return "secret"
    if explanation.held:
        project = state.project(state.jobs[state.job_ids[uid]].spec.project)
        return "quota" if 0 < project.slots_max <= state.usage_of(project.name).running else "backoff"
    return next((one.name for one in explanation.filters if not one.leaves), "none")
