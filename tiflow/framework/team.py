"""Tracks a job master's workers, decides which hooks to call, and reconciles the workers with their declarations."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping
from functools import partial
from typing import TypeAlias

from msgspec import Struct, msgpack

from tiflow.framework.port import FAILED, LOST, Port, WorkerRow
from tiflow.framework.workers import WorkerView
from tiflow.spec.model import Framework, GroupSpec

REQUESTS_MAX = 32  #: maximum number of concurrent requests to the leader

#: repeats a call of the port until it is answered
Retrying: TypeAlias = Callable[[Callable[[], Awaitable[None]]], Awaitable[None]]


class Change(Struct, frozen=True):
    """A hook to call."""

    hook: str  #: name of a method of JobMaster
    worker: WorkerView


class Team:
    """The workers of a job, as the job master sees them.

    The rows from the leader are the only source of truth. After each request, `reconcile` waits until the rows show
    the request's effect. So the row of a removed worker is never mistaken for the row of a successor with the same
    name.
    """

    def __init__(self, rows: Iterable[WorkerRow], retrying: Retrying) -> None:
        self.views: dict[str, WorkerView] = {}
        self._digests: dict[str, bytes] = {}
        self._retrying = retrying
        self._changed = asyncio.Event()
        self._reconciling = asyncio.Lock()
        self._requests = asyncio.Semaphore(REQUESTS_MAX)
        self._number = 0  #: see `Port.start_worker`
        self.update(rows, ())

    def update(self, rows: Iterable[WorkerRow], removed: Iterable[str]) -> list[Change]:
        """Update the workers, and return the hooks to call."""
        changes = []
        for row in rows:
            view = self.views.setdefault(row.name, WorkerView(row.name))
            self._digests[row.name] = row.digest
            changes += [Change(hook, view) for hook in self._update_view(view, row)]
        for name in removed:
            del self.views[name], self._digests[name]
        changed, self._changed = self._changed, asyncio.Event()
        changed.set()
        return changes

    async def until(self, condition: Callable[[], bool]) -> None:
        """Wait until a condition on the workers is true."""
        while not condition():
            await self._changed.wait()

    async def all_ended(self) -> None:
        """Wait until all workers have ended. Workers that end only to be replaced do not count."""
        while True:
            await self.until(lambda: self.ended)
            async with self._reconciling:
                if self.ended:
                    return

    async def reconcile(self, port: Port, wanted: Mapping[str, GroupSpec]) -> None:
        """Start and stop workers to match `wanted`. If the job master dies meanwhile, its next attempt continues."""
        async with self._reconciling:
            old = [name for name in self.views if name not in wanted or self._digests[name] != _digest(wanted[name])]
            await self._for_each(old, partial(port.stop_worker, remove=False), lambda name: self.views[name].ended)
            await self._for_each(old, partial(port.stop_worker, remove=True), lambda name: name not in self.views)
            await self._for_each(
                [name for name in wanted if name not in self.views],
                lambda name, number: port.start_worker(wanted[name], number),
                lambda name: name in self.views,
            )
            self.views = {name: self.views[name] for name in wanted}

    async def _for_each(
        self, names: Iterable[str], request: Callable[[str, int], Awaitable[None]], is_done: Callable[[str], bool]
    ) -> None:
        """Send a request about each worker, and wait for the effects. Then raise the first error, if there is one."""
        self._number += 1

        async def one(name: str) -> None:
            async with self._requests:
                await self._retrying(partial(request, name, self._number))
            await self.until(partial(is_done, name))

        for error in await asyncio.gather(*map(one, names), return_exceptions=True):
            if error is not None:
                raise error

    @property
    def ended(self) -> bool:
        """Whether all workers have ended."""
        return all(view.ended for view in self.views.values())

    def _update_view(self, view: WorkerView, row: WorkerRow) -> list[str]:
        """Update a worker, and return the names of the hooks to call, in the order of the events."""
        hooks = []
        if row.attempt > view.attempt:  # a new attempt: how did the previous ones end?
            lost, failed = row.losses != view.losses, row.failures != view.failures
            if not (lost or failed):  # the counts may be the same because they were reset
                lost, failed = row.last_end == LOST, row.last_end == FAILED
            hooks += ["on_lost"] * lost + ["on_failed"] * failed
        if row.state == "failed" != view.state:
            hooks.append("on_failed")
        began = row.state == "running" and (view.state, view.attempt) != ("running", row.attempt)
        if began or (row.state == "succeeded" and view.state in ("waiting", "placed")):
            hooks.append("on_started")
        status = msgpack.decode(row.status) if row.status else view.status
        if status != view.status:
            hooks.append("on_status")
        if row.state == "succeeded" != view.state:
            hooks.append("on_finished")
        view.kind, view.state, view.attempt, view.executor = row.kind, row.state, row.attempt, row.executor
        if row.attempt:  # rows of ended workers have no counts
            view.failures, view.losses = row.failures, row.losses
        view.status, view.error = status, row.error or view.error
        view.result = msgpack.decode(row.result) if row.result else None
        return hooks


def _digest(worker: GroupSpec) -> bytes:
    assert isinstance(worker.work, Framework)
    return worker.work.config
