"""Errors that concern a single job: the leader fails that job and continues with the others."""

from collections.abc import Callable
from contextlib import suppress
from typing import Any, TypeVar

import structlog

from tiflow.errors import Internal, PermissionDenied, TiflowError
from tiflow.master.replica.proposer import Proposer
from tiflow.sched.state.commands import AnyCommand, CloseGroups, TaskEvent, TaskEvents
from tiflow.sched.state.model import Placement
from tiflow.spec.failures import describe
from tiflow.spec.model import ERROR_CHARS_MAX

T = TypeVar("T")

log = structlog.get_logger()


class JobFaults:
    def __init__(self, proposer: Proposer) -> None:
        self._proposer = proposer

    async def fail_job(self, uid: int, error: Exception) -> None:
        """Fail a job that the leader cannot handle."""
        log.error("job_handling_failed", uid=uid, exc_info=error)
        with suppress(Internal):  # the job cannot even be failed: leave it unchanged
            await self._proposer.propose_internal(CloseGroups(uid, _text(error)))

    async def fail_tasks(self, placement: Placement, error: Exception) -> None:
        """Fail tasks that cannot be sent to their executor."""
        if isinstance(error, PermissionDenied):  # access to a secret was denied
            text = str(error)
        else:
            log.error("task_assignment_failed", job=placement.job_id, group=placement.group, exc_info=error)
            text = _text(error)
        await self.refuse_tasks(placement, text)

    async def refuse_tasks(self, placement: Placement, reason: str) -> None:
        """Fail tasks without running them, and without retries."""
        text = reason[:ERROR_CHARS_MAX]
        event = TaskEvent(placement.id, placement.start, placement.stop, "failed", error=text, final=True)
        await self._report(placement, event)

    async def release_tasks(self, placement: Placement) -> None:
        """Requeue tasks that cannot be sent to their executor yet."""
        await self._report(placement, TaskEvent(placement.id, placement.start, placement.stop, "released"))

    async def _report(self, placement: Placement, event: TaskEvent) -> None:
        with suppress(TiflowError):  # a later leader or session assigns them again
            await self._proposer.propose_internal(TaskEvents(placement.executor, placement.incarnation, (event,)))

    async def propose(
        self, parts: tuple[T, ...], command: Callable[[tuple[T, ...]], AnyCommand], uid_of: Callable[[T], int]
    ) -> list[Any]:
        """Propose one `command` for all parts, and return the values of the replies. If the state machine fails with
        a bug, which changes nothing, propose one command per job (`uid_of` a part) and fail the jobs that cause the
        bug."""
        try:
            return [await self._proposer.propose_internal(command(parts))]
        except Internal as error:
            jobs: dict[int, list[T]] = {}
            for part in parts:
                jobs.setdefault(uid_of(part), []).append(part)
            if len(jobs) == 1:
                await self.fail_job(next(iter(jobs)), error)
                return []
        return [reply for some in jobs.values() for reply in await self.propose(tuple(some), command, uid_of)]


def _text(error: Exception) -> str:
    return f"the masters cannot handle this job: {describe(error)}"[:ERROR_CHARS_MAX]
