"""Samples why tasks wait. The planner never visits executors that do not fit, so it cannot count its refusals."""

import random
from itertools import islice
from typing import Final

from tiflow.master.leader.leader import Leader
from tiflow.master.monitoring.wait_reasons import explanations
from tiflow.master.translation.locations import location_of
from tiflow.views.records import Explanation

INTERVAL_S: Final = 10.0
CLASSES_MAX: Final = 10_000  #: scheduling classes among which one is chosen
FILTERS: Final = (
    *("disk", "connected", "drain", "selector", "capacity", "slots", "resource", "max-per-executor", "lost"),
    *("project", "dedicated", "version", "heartbeat", "reserved", "gang-size", "gang"),
    *("sandbox-user", "credentials"),
    *("quota", "limit", "secret", "backoff", "none"),
)


def sample_refusal(leader: Leader) -> str | None:
    """Return why the first call of a random scheduling class waits: one of FILTERS. None: no call is queued."""
    state = leader.term.state
    classes = state.index.sched_classes
    if not classes:
        return None
    queues = next(islice(classes.values(), random.randrange(min(len(classes), CLASSES_MAX)), None))
    call = state.calls[next(iter(queues.values())).head]
    found = explanations(leader, location_of(state, call).job)
    return _filter_of(found[0]) if found else None


def _filter_of(explanation: Explanation) -> str:
    if explanation.cause == "room":
        return "quota"
    if explanation.cause in ("secret", "quota", "limit"):
        return explanation.cause
    if explanation.held:
        return "backoff"
    return next((one.name for one in explanation.filters if not one.leaves), "none")
