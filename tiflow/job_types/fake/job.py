"""The job master and the workers of `fake` jobs."""

import asyncio
from collections.abc import Coroutine
from typing import Any

from msgspec import Struct, convert, structs, to_builtins
from msgspec.structs import replace

from tiflow.framework import Final, JobMaster, Worker, WorkerSpec, WorkerView
from tiflow.job_types.fake import watch
from tiflow.job_types.fake.config import FakeConfig

WAIT_S = 2.0  #: how long the source waits for a change before it responds
BACKOFF_S_MIN, BACKOFF_S_MAX = 0.1, 1.0
RETRY_S = 0.2  #: delay before a failed worker is retried
REPORT_S = 0.2  #: time between two reports of a member


class Progress(Struct, frozen=True):
    """The counts of a worker. They are replaced and saved as a whole, so that revision and count always match."""

    tick: int = 0
    revision: int = 0  #: revision of the newest change that was counted
    count: int = 0  #: number of changes up to this revision
    value: str = ""  #: value of the key at this revision


class InjectedError(Exception):
    """The error that `inject-error-interval` requests."""


class FakeWorker(Worker):
    """Counts ticks and the changes of one key.

    Its config is the job's config plus its `number`. It saves its checkpoint under the key that it watches.
    """

    progress = Progress()
    saved_revision = 0  #: revision in the newest checkpoint
    error = ""  #: why the source is unavailable; "": it is available

    async def run(self) -> dict[str, int]:
        """Count until the targets are reached. Return the counts without the value, which may be long."""
        self.settings = FakeConfig.of({name: value for name, value in self.config.items() if name != "number"})
        self.key = f"{self.settings.key_prefix}{self.config['number']}"
        self.progress = convert(await self.load(self.key, {}), Progress)
        self.saved_revision = self.progress.revision
        self._report_status()
        helpers = [self._save_periodically(), self._report_periodically()]
        if self.settings.source_url:
            helpers.append(self._count_changes(self.settings.source))
        if self.settings.inject_error_s:
            helpers.append(self._inject_error())
        await _run_with_helpers(helpers, self._tick())
        await self._save(self.progress)
        self._report_status()
        return {"tick": self.progress.tick, "revision": self.progress.revision, "count": self.progress.count}

    async def _tick(self) -> None:
        """Count ticks until both targets are reached."""
        target = self.settings.target_tick
        while not target or self.progress.tick < target or self.progress.count < self.settings.target_count:
            await asyncio.sleep(self.settings.tick_s)
            if not target or self.progress.tick < target:
                self.progress = structs.replace(self.progress, tick=self.progress.tick + 1)

    async def _count_changes(self, source: tuple[str, int]) -> None:
        pause_s = BACKOFF_S_MIN
        while True:
            try:
                events = await watch.changes(source, self.key, self.progress.revision, WAIT_S)
            except watch.SourceUnavailable as error:
                self.error = f"source {self.settings.source_url}: {error}"
                self.log.warning("source_unavailable", url=self.settings.source_url, reason=str(error))
                await asyncio.sleep(pause_s)
                pause_s = min(BACKOFF_S_MAX, pause_s * 2)
                continue
            except watch.SourceRejected as error:
                raise Final(str(error)) from None
            pause_s, self.error = BACKOFF_S_MIN, ""
            if events:
                revision, value = events[-1]
                count = self.progress.count + len(events)
                self.progress = structs.replace(self.progress, revision=revision, count=count, value=value)

    async def _save_periodically(self) -> None:
        saved = self.progress
        while True:
            await asyncio.sleep(self.settings.checkpoint_s)
            if saved != self.progress:
                saved = self.progress
                await self._save(saved)

    async def _save(self, progress: Progress) -> None:
        await self.save(self.key, to_builtins(progress))
        self.saved_revision = progress.revision

    async def _report_periodically(self) -> None:
        """Report changes. This runs in a separate task, because saving waits while the database is unavailable."""
        reported = self._status()
        while True:
            await asyncio.sleep(REPORT_S)
            status = self._status()
            if status != reported:
                reported = status
                self._report_status()

    async def _inject_error(self) -> None:
        await asyncio.sleep(self.settings.inject_error_s)
        raise InjectedError(f"after {self.settings.inject_error_interval}")

    def _report_status(self) -> None:
        self.report(self._status())
        self.gauge("fake_tick", self.progress.tick)

    def _status(self) -> dict[str, Any]:
        progress: dict[str, Any] = to_builtins(self.progress)
        return progress | {"key": self.key, "kept": self.saved_revision, "attempt": self.attempt, "error": self.error}


class Fake(JobMaster):
    """Starts the workers. Its result and its status are the sums of their counts."""

    worker = FakeWorker

    @classmethod
    def check(cls, config: dict[str, Any]) -> None:
        FakeConfig.of(config)

    async def on_start(self) -> None:
        self.route("GET", "/workers", self._show)

    async def run(self) -> dict[str, int]:
        settings = FakeConfig.of(self.config)
        config = {key: value for key, value in self.config.items() if key != "worker-count"}
        # injected errors must neither make a worker fail for good nor slow its restarts down
        spec = WorkerSpec(retries=-1, backoff=RETRY_S, backoff_max=RETRY_S if settings.inject_error_s else None)
        numbers = range(settings.worker_count)
        await self.set_workers({f"worker-{n}": replace(spec, config=config | {"number": n}) for n in numbers})
        await _run_with_helpers([self._report_periodically()], self.workers_ended())
        for worker in self.workers.values():  # `on_failed` may have been called in an earlier attempt
            if worker.state != "succeeded":
                raise Final(f"{worker.name} is {worker.state}: {worker.error}")
        sums = self._sums()
        self.report(sums | {"attempt": self.attempt})
        return sums

    async def on_failed(self, worker: WorkerView) -> None:
        if worker.state == "failed":
            raise Final(f"{worker.name} failed: {worker.error}")

    async def _report_periodically(self) -> None:
        reported: dict[str, int] = {}
        while True:
            sums = self._sums()
            if sums != reported:
                reported = sums
                self.report(sums | {"attempt": self.attempt})
            await asyncio.sleep(REPORT_S)

    def _sums(self) -> dict[str, int]:
        statuses = [_status_of(worker) for worker in self.workers.values()]
        ended = sum(worker.ended for worker in self.workers.values())
        sums = {name: sum(one.get(name, 0) for one in statuses) for name in ("tick", "count")}
        return {"workers": len(statuses), "ended": ended, **sums}

    async def _show(self, _: object) -> dict[str, Any]:
        return {worker.name: _status_of(worker) for worker in self.workers.values()}


def _status_of(worker: WorkerView) -> dict[str, Any]:
    """Return the status of a worker, merged with its result. Unlike the status, the result is never lost."""
    return worker.status | (worker.result or {})


async def _run_with_helpers(helpers: list[Coroutine[Any, Any, None]], work: Coroutine[Any, Any, None]) -> None:
    """Run helpers until `work` has returned. Exceptions from the helpers are propagated, too."""
    async with asyncio.TaskGroup() as group:  # noqa: TID251  a job type uses only public names
        tasks = [group.create_task(helper) for helper in helpers]
        await work
        for task in tasks:
            task.cancel()
