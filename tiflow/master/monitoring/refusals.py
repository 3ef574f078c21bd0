"""Samples why tasks wait. The planner never visits executors that do not fit, so it cannot count its refusals."""

import random
from itertools import chain, islice
from operator import itemgetter
from typing import Final

from tiflow.daemon.pacing import in_slices
from tiflow.master.leader.placement import Placer
from tiflow.sched.state.commit import State
from tiflow.views.records import Explanation

INTERVAL_S: Final = 10.0
GROUPS_MAX: Final = 20  #: groups of a job that are examined
FILTERS: Final = (
    *("disk", "connected", "drain", "selector", "capacity", "slots", "resource", "max-per-executor", "lost"),
    *("reserved", "gang-size", "gang", "quota", "limit", "secret", "backoff", "none"),
)


async def sample_refusal(state: State, placer: Placer) -> str | None:
    """Return why the tasks of a random queued job wait: one of FILTERS. None: no job is queued."""
    if not state.has_waiting():
        return None
    uids = chain(state.waiting, map(itemgetter(0), state.limit_index.queued))
    uid = next(islice(uids, random.randrange(len(state.waiting) + len(state.limit_index.queued)), None))
    async for explanation in in_slices(islice(placer.explain(uid), GROUPS_MAX)):
        if explanation.group in state.queued_groups(uid):
            return _filter_of(explanation)
    return None


def _filter_of(explanation: Explanation) -> str:
    if explanation.cause == "room":
        return "quota"
    if explanation.cause in ("secret", "quota", "limit"):
        return explanation.cause
    if explanation.held:
        return "backoff"
    return next((one.name for one in explanation.filters if not one.leaves), "none")
