"""Request handlers for checkpoints and published values."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing

from msgspec.structs import replace

from tiflow.daemon.pacing import next_slice
from tiflow.errors import NotLeader, PermissionDenied, Unavailable
from tiflow.master.api.watch import quiet_s
from tiflow.master.archive.archive import has_expired
from tiflow.master.auth.redaction import has_lesser_author
from tiflow.master.context import Context
from tiflow.master.translation import published
from tiflow.master.views.published import has_value, page_of
from tiflow.rpc.api.published import GetCheckpoint, Publish, WatchValues
from tiflow.sched.actions.authors import author_of
from tiflow.sched.actions.lookup import call_with_fence
from tiflow.security.principal import CALLER, TASK, USER, Caller, may_do_more
from tiflow.spec.published import CHECKPOINTS, NEWEST, Author, ValuePage, outdated


class ValueService:
    def __init__(self, context: Context) -> None:
        self._context = context

    async def publish(self, request: Publish, caller: Caller) -> None:
        _check_own(request.batch.author, caller)
        state, principal = self._context.state, caller.principal
        call = call_with_fence(state, request.batch.author.fence) if principal.kind == USER else None
        if call is not None and may_do_more(author_of(state, call), principal.rights):  # its readers trust its author
            raise PermissionDenied(f"{principal} may not publish values for a job whose author has more rights")
        await self._context.proposer.propose(published.take, request.batch)

    async def get_checkpoint(self, request: GetCheckpoint, caller: Caller) -> bytes:
        _check_own(request.author, caller)
        return published.checkpoint_of(await self._context.read(), request.author)

    async def watch_values(self, request: WatchValues, caller: Caller) -> AsyncIterator[ValuePage]:
        if request.name == CHECKPOINTS and not caller.principal.has_role(CALLER):
            raise PermissionDenied("reading checkpoints needs the role caller; use a token with that role")
        has_sent_values = False
        try:
            async with aclosing(self._pages(request, caller)) as pages:
                async for page in pages:
                    has_sent_values |= bool(page.values)
                    yield page
        except NotLeader:
            if not has_sent_values:
                raise
            # After NotLeader, this master would forward the request, and the new leader would repeat the values.
            raise Unavailable("the leader has changed; continue after the last value") from None

    async def _pages(self, request: WatchValues, caller: Caller) -> AsyncGenerator[ValuePage, None]:
        context, loop = self._context, asyncio.get_running_loop()
        until_s, start = loop.time() + request.wait_ms / 1_000, request.start
        state, job = await context.find(await context.read(), request.id, request.uid)
        uid = job.uid

        def is_due() -> bool:
            present = context.state.calls.get(uid)
            return (
                present is None or present.outcome is not None or has_value(context.state, uid, request.name, start)
            )

        while True:
            if state.is_expired:  # this may also happen while a slow reader is behind
                raise has_expired(request.id, "its published values cannot be read")
            page = page_of(state, job, request.name, start, request.with_calls)
            yield replace(page, has_lesser_author=has_lesser_author(state, job, caller.principal))
            if page.values and start != NEWEST:
                start = page.values[-1].position + 1
                await next_slice()
            elif page.values or page.end or loop.time() >= until_s:
                return
            if not is_due():
                context.record_wait(request.waiter, uid)
                await context.leader.watchers.until(uid, is_due, min(quiet_s(request.waiter), until_s - loop.time()))
            _ = context.leader
            if state is context.state:  # a job from the archive does not change
                state, job = await context.find(state, request.id, uid)


def _check_own(author: Author, caller: Caller) -> None:
    """Refuse a task that writes values for another attempt. A task's token begins with the fence of its lease."""
    principal = caller.principal
    if principal.kind == TASK and not principal.proof_id.startswith(f"{author.fence}-"):
        raise outdated(author)
