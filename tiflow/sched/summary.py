"""An index of the state for lists, status and metrics, so that none of them has to look at every job."""

from bisect import bisect_left, insort
from itertools import chain

from msgspec import Struct

from tiflow.sched.model import Group, JobState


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
            self.states[uid] = name = state.value  # the garbage collector skips a dict of plain strings
            insort(self.uids.setdefault(name, []), uid)


class TaskCounters(Struct):
    """Counts what this process has applied, for metrics. No value ever falls. It is not a part of the state."""

    succeeded: int = 0
    failed: int = 0
    canceled: int = 0
    skipped: int = 0
    cpu_us: int = 0
    memory_peak_bytes: int = 0

    def count(self, old: Group, new: Group) -> None:
        """Count the tasks that have ended between two versions of a group."""
        self.succeeded += max(0, new.succeeded - old.succeeded)
        self.failed += max(0, new.failed - old.failed)
        self.canceled += max(0, new.canceled - old.canceled)
        self.skipped += max(0, new.skipped - old.skipped)
        self.cpu_us += max(0, new.cpu_us - old.cpu_us)
        self.memory_peak_bytes = max(self.memory_peak_bytes, new.memory_bytes)
