"""The limits of the reference model: it counts by looking at every task, and never forgets a start."""

from collections.abc import Iterable

from tiflow.sched.state.commands import SetLimit
from tiflow.spec.limits import LimitSpec, LimitUse, Rate

SHARED = LimitSpec("shared", 3, Rate(5, 900))
KEYED = LimitSpec("keyed", 1, key="item")

Need = tuple[str, LimitSpec, str]  #: project, limit, key


def needs_of(project: str, uses: Iterable[LimitUse], index: int) -> list[Need]:
    return [(project, use.limit, use.key_of(index)) for use in uses]


class ModelLimits:
    def __init__(self) -> None:
        self.paused: set[tuple[str, str]] = set()
        self.starts: list[tuple[Need, int]] = []

    def set(self, command: SetLimit) -> None:
        if command.paused:
            self.paused.add((command.project, command.name))
        else:
            self.paused.discard((command.project, command.name))

    def delete_project(self, project: str) -> None:
        self.paused = {one for one in self.paused if one[0] != project}
        self.starts = [one for one in self.starts if one[0][0] != project]

    def allows(self, need: Need, held: list[Need], unstarted: list[Need], now_ms: int) -> bool:
        """Whether one more attempt may be placed."""
        project, limit, _ = need
        if (project, limit.name) in self.paused or held.count(need) >= limit.concurrency:
            return False
        if limit.rate is None:
            return True
        recent = [one for one, at_ms in self.starts if now_ms - at_ms <= limit.rate.window_ms]
        return (recent + unstarted).count(need) < limit.rate.count
