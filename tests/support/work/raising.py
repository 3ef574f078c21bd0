"""A job type whose members raise another exception in each attempt."""

import asyncio

from tiflow.framework import JobMaster, Worker, WorkerSpec


class Raises(Worker):
    async def run(self) -> None:
        if self.attempt == 1:
            raise ConnectionError(self.attempt)
        if self.attempt == 2:
            raise KeyError(self.attempt)
        raise ValueError(self.attempt)


class Raising(JobMaster):
    worker = Raises

    async def run(self) -> None:
        if self.attempt == 1:
            raise ConnectionError(self.attempt)
        await self.set_workers({"inherits": {}, "own": WorkerSpec(retry_on=(ConnectionError, LookupError))})
        while sum(worker.ended for worker in self.workers.values()) < 2:  # noqa: ASYNC110  the views have no event
            await asyncio.sleep(0.05)
        errors = sorted(worker.error for worker in self.workers.values())
        raise ValueError(f"attempt {self.attempt}: {errors}")
