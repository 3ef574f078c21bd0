"""Temporarily avoids executors that have no room for a group's data or packages."""

from collections.abc import Iterable

from tiflow.sched.state.commit import State
from tiflow.sched.state.model import group_spec
from tiflow.sched.state.room import capacity_of
from tiflow.sched.state.tables import GroupKey
from tiflow.spec.selectors import matches

AVOIDED_S = 30.0
#: how long a refusal is remembered; each other executor may need a long build before it also refuses
REMEMBERED_S = 7_200.0


class AvoidedExecutors:
    def __init__(self) -> None:
        self._until_s: dict[GroupKey, dict[str, float]] = {}  #: by group and executor uid
        #: the time of the last refusal, and all executors that refused
        self._refused: dict[GroupKey, tuple[float, set[str]]] = {}

    def add(self, state: State, key: GroupKey, executor: str, targets: Iterable[str], now_s: float) -> bool:
        """Avoid an executor for a group. Return False instead if no other executor in `targets` can take the group,
        so
        that its tasks fail rather than wait forever."""
        job, group = state.job_of(key[0]), state.groups.get(key)
        if job is None or group is None:
            return False
        self._refused = {
            one: known
            for one, known in self._refused.items()
            if now_s - known[0] < REMEMBERED_S and one in state.groups
        }
        spec, refused = group_spec(job, group), {executor, *self._refused.get(key, (0.0, ()))[1]}
        self._refused[key] = now_s, refused
        for other in (state.executors[uid] for uid in targets if uid not in refused):
            fits = all(capacity_of(other, name) >= need for name, need in spec.resources.items())
            if fits and other.name not in state.drains and matches(spec.selectors, other.labels):
                self._until_s.setdefault(key, {})[executor] = now_s + AVOIDED_S
                return True
        return False

    def avoided(self, now_s: float) -> dict[GroupKey, tuple[str, ...]]:
        """Return the uids of the avoided executors."""
        if self._until_s:
            self._until_s = {key: one for key, one in self._until_s.items() if max(one.values()) > now_s}
        return {key: tuple(uid for uid in one if one[uid] > now_s) for key, one in self._until_s.items()}
