"""Reads the items of the schedules that name a file or a glob. The leader asks an executor for each run."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from weakref import WeakValueDictionary

import grpc.aio
from msgspec.structs import replace

from tiflow.daemon.offload import offload
from tiflow.errors import Unavailable
from tiflow.master.executors.term import Term
from tiflow.master.translation import payloads
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.rpc.to_peers import Channels
from tiflow.sched.actions.lookup import project_uid
from tiflow.sched.actions.schedules.runs import Items
from tiflow.sched.plan import shared_users
from tiflow.sched.plan.fit import unsuitable
from tiflow.sched.state.options import CallOptions
from tiflow.sched.state.schedules import Schedule
from tiflow.spec import cron, placeholders, validate
from tiflow.spec.arguments import Arguments, encode_arguments
from tiflow.spec.data.items import are_distinct, check_items, items_count
from tiflow.spec.data.sources import source_at, too_many_for_schedule
from tiflow.spec.model import SPEC_BYTES_MAX, JobSpec, Millis, ScheduledTime, TaskSpec

READ_TIMEOUT_S = 10.0
EXECUTORS_MAX = 3  #: maximum number of executors that are asked for the items of a run
RUNS_MAX = 12  #: runs whose items are being read or logged; more wait
PROJECT_RUNS_MAX = 3  #: the limit per project, which is below the number of an executor's reader threads


class ItemReader:
    """Asks a connected executor to read the items of a scheduled run from a file or a glob."""

    def __init__(self, term: Term, channels: Channels) -> None:
        self._term = term
        self._channels = channels
        self._permits = asyncio.Semaphore(RUNS_MAX)
        self._permits_of: WeakValueDictionary[str, asyncio.Semaphore] = WeakValueDictionary()

    @asynccontextmanager
    async def permit(self, project: str) -> AsyncIterator[None]:
        """Read and log items within this block. Only a few such blocks run at once, which limits their memory."""
        async with self._permits_of.setdefault(project, asyncio.Semaphore(PROJECT_RUNS_MAX)), self._permits:
            yield

    async def read(self, schedule: Schedule, at_ms: Millis) -> Items:
        """Return the items for a run that starts now, and has this scheduled time.

        Raises:
            Unavailable: No executor can read the items now.
            InvalidArgument: They are too large or damaged, or the job cannot have them.
        """
        spec = payloads.spec_of_request(self._term.state, schedule.request)
        task = replace(spec.task, items_glob=schedule.items_glob, items_file=schedule.items_file)
        time = ScheduledTime(cron.iso_local(at_ms, schedule.timing.timezone), schedule.timing.timezone)
        reply = await self._ask(schedule, task, *source_at(task, time))
        size = reply.ByteSize()
        if size > SPEC_BYTES_MAX:
            raise too_many_for_schedule(task.items_from, size)
        items = await offload(lambda: _checked_items(schedule, spec, tuple(reply.items)))
        return replace(items, at_ms=at_ms) if placeholders.has_time(task.items_from) else items

    async def _ask(self, schedule: Schedule, task: TaskSpec, glob: str, file: str) -> pb.ReadItemsReply:
        executors = (self._term.state.executors.get(uid) for uid in self._term.sessions)
        alive = [one for one in executors if one and one.is_alive]
        options = CallOptions(selectors=task.selectors)  # reading needs none of the job's resources
        fitting = [one for one in alive if unsuitable(one, schedule.project, options) is None]
        reason = f"cannot read {glob or file}: no executor that the job may run on is connected"
        if fitting:
            reason += "; start one with --sandbox-user"
        exposures, project, author = self._term.exposures, schedule.project, schedule.request.author
        fitting = [one for one in fitting if not shared_users.obstacle(one, exposures.get(one.uid), project, author)]
        request = pb.ReadItemsRequest(
            glob=glob,
            file=file,
            has_rows=task.has_rows,
            project=schedule.project,
            project_uid=project_uid(self._term.state, schedule.project),
        )
        for executor in fitting[:EXECUTORS_MAX]:
            try:
                stub = self._channels.executor(executor.address)
                reply: pb.ReadItemsReply = await stub.ReadItems(request, timeout=READ_TIMEOUT_S)
                return reply
            except grpc.aio.AioRpcError as error:
                reason = f"{error.details() or error.code().name} (executor {executor.name})"
        raise Unavailable(reason)


def _checked_items(schedule: Schedule, spec: JobSpec, blocks: tuple[bytes, ...]) -> Items:
    check_items(blocks, "items")
    task = replace(spec.task, count=items_count(blocks), items=blocks)
    validate.check_size(task)
    validate.check_tasks(task)
    arguments = Arguments(blocks, parameters=spec.parameters, keys_by_item=are_distinct(blocks))
    return Items(task.count, encode_arguments(arguments), schedule.request.limit_keys)
