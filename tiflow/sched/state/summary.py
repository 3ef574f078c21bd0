"""An index of the state for lists, status and metrics, so that none of them has to look at every job."""

from bisect import bisect_left, insort
from itertools import chain

from msgspec import Struct

from tiflow.sched.state.model import JobState


class Summary(Struct):
    """The jobs by state. Only `State` writes to it."""

    states: dict[int, str] = {}  #: by job uid
    uids: dict[str, list[int]] = {}  #: by state, ascending; no list is empty

    def newest(self, limit: int, state: str = "", before_uid: int = 0) -> list[int]:
        """Return the highest `limit` uids in descending order. `state` "" and `before_uid` 0 match all jobs."""
        tails = []
        for uids in [self.uids.get(state, [])] if state else self.uids.values():
            stop = bisect_left(uids, before_uid) if before_uid else len(uids)
            tails.append(uids[max(0, stop - limit) : stop])
        return sorted(chain(*tails), reverse=True)[:limit]

    def set_job(self, uid: int, state: JobState | None) -> None:
        """Record the state of a job; None removes it."""
        old = self.states.get(uid)
        if old == state:
            return
        if old is not None:
            uids = self.uids[old]
            del uids[bisect_left(uids, uid)]
            if not uids:
                del self.uids[old]
        if state is None:
            del self.states[uid]
        else:
            self.states[uid] = name = str(state)  # the garbage collector skips a dict of plain strings
            insort(self.uids.setdefault(name, []), uid)
