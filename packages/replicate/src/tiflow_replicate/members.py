"""The workers of a `replicate` job. Each runs blocking code in a thread, and reports on it."""

import asyncio
import threading
import time
from collections import deque
from collections.abc import Callable
from typing import Any

from tiflow.framework import Worker
from tiflow_replicate.chunks.worker import ChunkWorker
from tiflow_replicate.config import Config
from tiflow_replicate.database import Blocked
from tiflow_replicate.follow.follower import Follower
from tiflow_replicate.problems import Problem, describe

REPORT_S = 0.25
WAITING_MAX = 3  #: the most waiting reasons in a status


class Rate:
    """The growth per second of a total, over the last `window_s` seconds."""

    def __init__(self, window_s: float) -> None:
        self._window_s = window_s
        self._samples: deque[tuple[float, int]] = deque()

    def update(self, total: int, now_s: float) -> float:
        samples = self._samples
        if samples and total < samples[-1][1]:
            samples.clear()
        samples.append((now_s, total))
        while len(samples) > 2 and samples[1][0] < now_s - self._window_s:
            samples.popleft()
        return (total - samples[0][1]) / (now_s - samples[0][0]) if now_s > samples[0][0] else 0.0


class _ThreadWorker(Worker):
    #: A frozen worker holds locks in the target until its successor ends its connections.
    heartbeat_timeout_s = 3.5

    async def on_start(self) -> None:
        self.settings = Config.of(self.config["job"])
        self.stopping = threading.Event()
        self._counted: dict[object, int] = {}

    async def run_reporting(self, work: Callable[[], None], status: Callable[[], dict[str, Any]]) -> None:
        """Run `work` until it returns. When this worker is stopped, the thread is abandoned as in a crash."""
        errors: list[BaseException] = []

        def run() -> None:
            try:
                work()
            except BaseException as error:  # noqa: BLE001  raised again below
                errors.append(error)

        thread = threading.Thread(target=run, daemon=True)
        thread.start()
        try:
            while thread.is_alive():
                self.report(status())
                await asyncio.sleep(REPORT_S)
        finally:
            self.stopping.set()
        if errors:
            raise errors[0]
        self.report(status())

    def count_up_to(self, name: str, total: int, key: object = None, **labels: str) -> None:
        self.count(name, total - self._counted.get((name, key), 0), **labels)
        self._counted[name, key] = total

    def status_of(self, problems: list[Problem], others: list[Blocked]) -> dict[str, Any]:
        for problem in problems:
            self.count_up_to("replicate_errors", problem.count, problem)
        errors = [problem.error for problem in problems if problem.error is not None] + others
        last = max((problem.last for problem in problems), key=lambda one: one.get("time", 0))
        waiting = [describe(error)[:1_200] for error in errors[:WAITING_MAX]]
        found: dict[str, Any] = {}
        if waiting:
            found["waiting"] = waiting
        if last:
            found["last_error"] = last
        return found


class Follow(_ThreadWorker):
    """Follows one source."""

    async def run(self) -> None:
        source = self.config["source"]
        follower, rate = Follower(self.settings, source, self.log, self.stopping), Rate(window_s=3)

        def status() -> dict[str, Any]:
            now_s, error = time.monotonic(), follower.problem.error
            self.count_up_to("replicate_changed_rows", follower.changes, source=source)
            lag_s = follower.lag.seconds(now_s)
            found: dict[str, Any] = {
                "position": str(follower.lag.position or "")[:1_000],
                "lag_s": lag_s and round(lag_s, 3),
                "rows_per_s": round(rate.update(follower.changes, now_s), 1),
            }
            if error is not None:
                is_lasting = isinstance(error, Blocked) or not error.is_temporary
                found["is_stopped" if is_lasting else "is_retrying"] = True
            if isinstance(error, Blocked) and error.statement:
                found["stopped_at"] = {"transaction": error.transaction, "statement": error.statement[:300]}
            lag = "" if lag_s is None else f"; lag {lag_s:.1f} s"
            activity = "waiting" if error else "following"
            position = found["position"][:60] or "the start"
            found["summary"] = f"{activity} at {position}{lag}"
            return found | self.status_of([follower.problem], follower.activity.if_slow())

        await self.run_reporting(follower.run, status)


class Chunks(_ThreadWorker):
    """Copies and checks chunks."""

    async def run(self) -> None:
        worker = ChunkWorker(self.settings, self.name, self.log, self.stopping)

        def status() -> dict[str, Any]:
            self.count_up_to("replicate_copied_rows", worker.rows)
            return {"summary": f"{worker.rows:,} rows copied"} | self.status_of(worker.problems(), [])

        await self.run_reporting(worker.run, status)
