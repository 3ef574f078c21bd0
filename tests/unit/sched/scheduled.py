"""A scheduler with one schedule, and with a wall clock that tests can set."""

from typing import Any

from tests.unit.sched.support import WALL_MS, Cluster
from tiflow.sched.actions.duplicates import repeated_starts
from tiflow.sched.actions.repairs import manual_retries
from tiflow.sched.actions.schedules import backfills, definitions, due_runs
from tiflow.sched.state.calls import Call, CallRequest, Code
from tiflow.sched.state.options import FollowUp
from tiflow.sched.state.schedules import Schedule
from tiflow.sched.state.state import Clock
from tiflow.spec.deployed.apps import Timing

MINUTE_MS, HOUR_MS = 60_000, 3_600_000


class Scheduled(Cluster):
    """A cluster with the schedule "s", which runs every minute, and with a wall clock that can be set."""

    def __init__(self, overlap: str = "skip", *, checks: bool = True, slots: int = 9, **fields: Any) -> None:
        self.wall_offset_ms = 0
        super().__init__(checks=checks, slice_rows=2)
        self.join(slots=slots)
        self.function("alert")
        self.function(on_failure=FollowUp("alert") if fields.pop("alerts", False) else None)
        self.put(overlap=overlap, **fields)

    @property
    def clock(self) -> Clock:
        return Clock(self.now_ms, WALL_MS + self.now_ms + self.wall_offset_ms, self.now_ms)

    @property
    def schedule(self) -> Schedule:
        return self.state.schedules["s"]

    def put(self, cron: str = "* * * * *", overlap: str = "skip", missed: str = "skip", **fields: Any) -> None:
        fields = {"request": CallRequest("f"), "token": f"put-{next(self._numbers)}", **fields}
        self.run(
            definitions.put_schedule, Schedule("s", Timing(cron, "UTC", overlap, missed), **fields), replaces=True
        )

    def jump(self, duration_ms: int) -> None:
        """Set the wall clock. A jump forward looks like an outage."""
        self.wall_offset_ms += duration_ms
        self.commit()
        self.settle()

    def trigger(self) -> int:
        return self.run(due_runs.trigger, "s", repeated_starts.Token("user", next(self._numbers), self.now_ms)).uid

    def backfill(self, start: str, end: str, only: tuple[str, ...] = (), **keywords: Any) -> None:
        days = (f"2027-01-15T{start}", f"2027-01-15T{end}")
        selection = backfills.select(self.schedule, *days, only, self.clock.wall_ms)
        self.run(backfills.start, "s", f"backfill-{next(self._numbers)}", selection, **keywords)

    def retry(self, uid: int) -> None:
        self.run(manual_retries.retry, self.id_of(uid), uid, f"retry-{next(self._numbers)}")

    def alerts(self) -> list[Code]:
        return [call.request.cause.outcome.code for call in self.state.calls.values() if call.request.cause]

    def one_by_one(self) -> list[str]:
        """Let all runs succeed, and check that no two run together. Return their times."""
        finished = []
        while running := self.running():
            assert len(running) == 1
            finished += times(running)
            self.report(running[0])
        return finished


def times(runs: list[Call]) -> list[str]:
    scheduled = [run.request.scheduled for run in runs]
    return [time.local[11:16] if time and time.at_ms else "manual" for time in scheduled]
