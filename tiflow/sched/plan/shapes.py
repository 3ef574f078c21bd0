"""An index of the waiting groups by shape, which also records how long each group has gone unserved."""

from itertools import islice
from typing import NamedTuple

from tiflow.sched.plan.reservations import Shape, shape_of
from tiflow.sched.state.commit import State
from tiflow.sched.state.model import Group, group_spec
from tiflow.sched.state.tables import GroupKey
from tiflow.spec.model import Millis


class _Seen(NamedTuple):
    shape: Shape
    group: Group


class WaitingShapes:
    """The groups in `State.waiting`. An update costs O(jobs whose waiting groups have changed)."""

    def __init__(self) -> None:
        #: by shape and group: the log time since which no task of the group was placed, in ascending order
        self.groups: dict[Shape, dict[GroupKey, Millis]] = {}
        self._seen: dict[int, dict[str, _Seen]] = {}  #: by job uid and name of the group
        self._changes = 0  #: `State.queue_changes_total` at the last update
        self._log: object = None  #: `State.queue_changes` itself

    def update(self, state: State, now_ms: Millis) -> None:
        changes = state.queue_changes_total - self._changes
        if self._log is state.queue_changes and changes <= len(state.queue_changes):
            uids = {uid for _, uid in islice(reversed(state.queue_changes), changes)}
        else:
            uids = {*self._seen, *state.waiting}
        self._changes, self._log = state.queue_changes_total, state.queue_changes
        for uid in sorted(uids):
            self._update_job(state, uid, now_ms)

    def send_to_end(self, shape: Shape, key: GroupKey, now_ms: Millis) -> None:
        """Move a group to the end of its shape's queue, and restart its waiting time."""
        groups = self.groups.setdefault(shape, {})
        groups.pop(key, None)
        groups[key] = now_ms

    def _update_job(self, state: State, uid: int, now_ms: Millis) -> None:
        before = self._seen.pop(uid, {})
        for name in state.waiting.get(uid, ()):
            job, group = state.jobs[state.job_ids[uid]], state.groups[uid, name]
            shape = shape_of(job, group_spec(job, group))
            self._seen.setdefault(uid, {})[name] = _Seen(shape, group)
            if name in before and before[name].shape == shape:
                old = before.pop(name).group
                if not _was_served(old, group):
                    continue
            self.send_to_end(shape, (uid, name), now_ms)
        for name, (shape, _) in before.items():
            del self.groups[shape][uid, name]
            if not self.groups[shape]:
                del self.groups[shape]


def _was_served(old: Group, new: Group) -> bool:
    return new.cursor != old.cursor or new.attempts != old.attempts or new.waiting < old.waiting
