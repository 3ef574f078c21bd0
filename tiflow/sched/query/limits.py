"""The numbers of a limit, for views and metrics."""

from itertools import islice

from msgspec import Struct

from tiflow.sched.state.grants import Grants
from tiflow.sched.state.model import Limit
from tiflow.sched.state.tables import Tables
from tiflow.spec.model import Millis

KEYS_COUNTED_MAX = 1_000


class LimitNumbers(Struct, frozen=True):
    """The use of a limit, summed over its keys."""

    running: int  #: attempts and workflows that hold it
    waiting: int  #: tasks that need it and are not placed, for whatever reason
    starts: int  #: starts within the window of its rate, of the KEYS_COUNTED_MAX keys that have started last
    keys: int  #: keys that are held, or whose starts are still remembered


def usage(state: Tables, limit: Limit, now_ms: Millis) -> LimitNumbers:
    """Return the numbers of a limit at a log time. O(held keys + KEYS_COUNTED_MAX)."""
    used = state.limit_index.usage_of(limit.id)
    starts = 0
    if limit.rate is not None:
        grants = Grants(state, now_ms)
        keys = {*islice(reversed(used.recent), KEYS_COUNTED_MAX), *used.unstarted}
        starts = sum(grants.in_window((limit.id, key), limit.rate.window_ms) for key in keys)
    key_count = len(used.recent) + sum(key not in used.recent for key in used.held)
    return LimitNumbers(sum(used.held.values()), used.waiting, starts, key_count)
