"""Reads the items of schedules whose specs only name their source: the leader asks an executor at each run."""

import asyncio
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from weakref import WeakValueDictionary

import grpc.aio

from tiflow.errors import InvalidArgument, Unavailable
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.rpc.to_peers import Channels
from tiflow.sched.apply.machine import Machine
from tiflow.sched.state.model import ItemsRead
from tiflow.spec.data.items import check_items, items_count
from tiflow.spec.model import SPEC_BYTES_MAX, GroupSpec, JobSpec
from tiflow.spec.selectors import matches

READ_TIMEOUT_S = 10.0
EXECUTORS_MAX = 3  #: maximum number of executors that are asked for the items of a group
RUNS_MAX = 12  #: runs whose items are being read or logged; more wait
PROJECT_RUNS_MAX = 3  #: the limit per project, which is below the number of an executor's reader threads


class ItemReader:
    """Reads items through executors. `sessions` holds the uids of the connected executors."""

    def __init__(self, machine: Machine, sessions: Iterable[str], channels: Channels) -> None:
        self._machine = machine
        self._sessions = sessions
        self._channels = channels
        self._turns = asyncio.Semaphore(RUNS_MAX)
        self._turns_of: WeakValueDictionary[str, asyncio.Semaphore] = WeakValueDictionary()

    @asynccontextmanager
    async def read(self, spec: JobSpec) -> AsyncIterator[ItemsRead]:
        """Provide the items of a job that names their source. Only a few such blocks run at once, which limits the
        memory for items.

        Raises:
            Unavailable: No executor can read the items now.
            InvalidArgument: They are too large or damaged.
        """
        if not spec.groups or not spec.groups[0].items_from:
            yield {}
            return
        async with self._turns_of.setdefault(spec.project, asyncio.Semaphore(PROJECT_RUNS_MAX)), self._turns:
            yield await self._read(spec.groups[0])

    async def _read(self, group: GroupSpec) -> ItemsRead:
        reply = await self._ask(group)
        size = reply.ByteSize()
        if size > SPEC_BYTES_MAX:
            raise InvalidArgument(
                f"items: must have at most {SPEC_BYTES_MAX} bytes, got {size}; use directories as items, or split "
                "the job"
            )
        blocks = tuple(reply.items)
        check_items(blocks, "items")
        return {group.name: (items_count(blocks), blocks)}

    async def _ask(self, group: GroupSpec) -> pb.ReadItemsReply:
        executors = (self._machine.state.executors.get(uid) for uid in self._sessions)
        fitting = [one for one in executors if one and one.alive and matches(group.selectors, one.labels)]
        reason = f"cannot read {group.items_from}: no executor that group {group.name} may run on is connected"
        request = pb.ReadItemsRequest(glob=group.items_glob, file=group.items_file)
        for executor in fitting[:EXECUTORS_MAX]:
            try:
                stub = self._channels.executor(executor.address)
                reply: pb.ReadItemsReply = await stub.ReadItems(request, timeout=READ_TIMEOUT_S)
                return reply
            except grpc.aio.AioRpcError as error:
                reason = f"{error.details() or error.code().name} (executor {executor.name})"
        raise Unavailable(reason)
