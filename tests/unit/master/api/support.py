"""A master without Raft, with the real handlers for jobs and bulk actions."""

import asyncio
from collections.abc import Callable
from typing import Any
from unittest.mock import AsyncMock, MagicMock, Mock

from msgspec.structs import replace

from tests.support.replica import context_of, lone_replica
from tests.unit.master.views.support import Viewed
from tiflow.master.api.bulk import search, service
from tiflow.master.api.jobs import JobService
from tiflow.master.api.repairs import RepairService
from tiflow.rpc.api.bulk import ChangeJobs
from tiflow.sched.state.calls import Code
from tiflow.security.principal import USER, Caller, Principal
from tiflow.views.bulk import BulkSlice
from tiflow.views.job_filter import JobFilter

EVERY = JobFilter(project=("default",))


class Master(Viewed):
    """Commits each action at once, a millisecond after the previous action."""

    def __init__(self, **bounds: Any) -> None:
        super().__init__(**bounds)
        self.function()
        self.caller = Caller(Principal(USER, "ada", "submitter"))
        self.before_action: Callable[[], object] = lambda: None
        proposer = MagicMock(
            propose=self._propose, enqueue=lambda action, _: asyncio.ensure_future(self._propose(action))
        )
        self.context = context_of(lone_replica(self.machine, Mock(barrier=AsyncMock()), proposer))
        self.context.audit = Mock(let_catch_up=AsyncMock())
        self.context.set_leader(Mock())

    async def _propose(self, action: Any, *arguments: Any, **keywords: Any) -> Any:
        self.now_ms += 1
        self.before_action()
        return self.run(action, *arguments, **keywords)

    async def ask(self, request: ChangeJobs) -> BulkSlice:
        handlers = JobService(self.context)
        bulk = service.BulkService(self.context, handlers, RepairService(self.context, handlers))
        return await bulk.change_jobs(request, self.caller)

    async def begin(self, action: Any, wanted: JobFilter = EVERY, **options: Any) -> ChangeJobs:
        request = ChangeJobs(action, wanted, **options)
        answer = await self.ask(request)
        assert not answer.jobs
        self.now_ms += 1
        return replace(request, cutoff=answer.cutoff, cursor=answer.cursor)

    async def finish(self, request: ChangeJobs) -> str:
        """Send each slice to a new leader. Return the ids of the changed jobs, and of refused jobs with a "!"."""
        ids = []
        while request.cursor:
            self.elect()
            answer = await self.ask(request)
            assert len(answer.jobs) <= search.JOBS_MAX
            ids += [job.id for job in answer.jobs] + [f"{job.id}!" for job in answer.errors]
            request = replace(request, cursor=answer.cursor)
        return " ".join(ids)

    def fail(self, id: str, **fields: Any) -> int:
        uid = self.start(id=id, **fields)
        self.report(uid, Code.RAISED)
        return uid
