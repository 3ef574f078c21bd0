"""Asks masters and executors about their keys, settings and logs. Any master can do this, even without a leader."""

import asyncio
import heapq
import time
from typing import Any

import grpc
from google.protobuf.message import DecodeError
from msgspec import msgpack
from msgspec.structs import replace

from tiflow.base.counting import UNSAFE_KEYS, has_unsafe_keys
from tiflow.base.secret_patterns import masked_settings
from tiflow.daemon.log import recent_lines
from tiflow.daemon.pacing import next_slice
from tiflow.errors import FailedPrecondition, InvalidArgument
from tiflow.master.context import Context
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.rpc.api.cluster import HOSTS_PER_PAGE, InspectExecutors, InspectMaster, ReportExecutor, ReportMaster
from tiflow.rpc.executor_calls import EXPECTED_UID
from tiflow.rpc.host import host_info
from tiflow.rpc.options import channel_options
from tiflow.rpc.status import from_rpc_error
from tiflow.sched.actions.executors import find_executor
from tiflow.sched.state.cluster import Executor
from tiflow.security.principal import Caller
from tiflow.security.tls import Tls, open_aio_channel
from tiflow.views.hosts import HostInfo

ANSWER_S = 2.0
CONNECTIONS_MAX = HOSTS_PER_PAGE  #: maximum number of connections to executors, for all callers together
REUSE_S = 30.0  #: how long responses are cached in a large cluster, because each costs 2 ms of CPU with TLS
REPLY_BYTES_MAX = 1 << 20
FACTS_BYTES_MAX = 4 << 10  #: excludes settings; keeps one executor from making a page too large
_OPTIONS = channel_options([("grpc.max_receive_message_length", REPLY_BYTES_MAX)])


class HostService:
    def __init__(self, context: Context) -> None:
        self._config = config = context.config
        self._machine = context.machine
        self._channels = context.channels
        self._credentials = context.identity.credentials
        self._secret_keys = context.secrets.key_ids
        self._masters = config.raft.addresses or (config.advertise_addr,)
        self._connections = asyncio.Semaphore(CONNECTIONS_MAX)
        self._answers: dict[str, HostInfo] = {}  #: by the uid of the executor
        self._reused_until_s = 0.0

    async def inspect_master(self, request: InspectMaster, caller: Caller) -> HostInfo:
        return await self._ask_master(request) or self._own()

    async def report_master(self, request: ReportMaster, caller: Caller) -> HostInfo:
        return await self._ask_master(request) or replace(
            self._own(), settings=masked_settings(self._config), log=recent_lines().decode(errors="replace")
        )

    async def inspect_executors(self, request: InspectExecutors, caller: Caller) -> list[HostInfo]:
        state = self._machine.state
        alive = state.index.executors
        names = heapq.nsmallest(HOSTS_PER_PAGE, (name for name in alive if name > request.after))
        if len(alive) <= HOSTS_PER_PAGE or time.monotonic() > self._reused_until_s:
            self._answers, self._reused_until_s = {}, time.monotonic() + REUSE_S
        answers = self._answers

        async def ask(executor: Executor) -> HostInfo:
            if executor.uid not in answers:
                answers[executor.uid] = await self._ask_executor(executor)
            return answers[executor.uid]

        return await asyncio.gather(*(ask(state.executors[alive[name]]) for name in names))

    async def report_executor(self, request: ReportExecutor, caller: Caller) -> HostInfo:
        executor = find_executor(self._machine.state, request.name)
        if not executor.is_alive:
            raise FailedPrecondition(
                f"executor {executor.name} is gone; read the log on its machine, {executor.address}"
            )
        return await self._ask_executor(executor, in_full=True)

    def _own(self) -> HostInfo:
        return host_info(
            self._credentials if isinstance(self._credentials, Tls) else None,
            name=self._config.name,
            address=self._config.advertise_addr,
            secret_keys=tuple(self._secret_keys),
        )

    async def _ask_master(self, request: InspectMaster | ReportMaster) -> HostInfo | None:
        """Forward a request to the master that it names, and return the answer; None if it names this master."""
        address = request.address
        if address in ("", self._config.advertise_addr):
            return None
        if address not in self._masters:
            raise InvalidArgument(f"address = {address[:260]}: is not a master; use {', '.join(self._masters)}")
        try:
            return await self._channels.ask(address, type(request)(), timeout_s=ANSWER_S)
        except grpc.RpcError as failure:
            return HostInfo(address, address, _why(failure))

    async def _ask_executor(self, executor: Executor, *, in_full: bool = False) -> HostInfo:
        call: dict[str, Any] = {"timeout": ANSWER_S, "metadata": ((EXPECTED_UID, executor.uid.encode()),)}
        async with self._connections:
            await next_slice()
            try:
                # use a temporary channel, because a thousand idle channels would keep pinging
                async with open_aio_channel(executor.address, self._credentials, _OPTIONS, to_master=False) as to:
                    inspect = to.unary_unary("/tiflow.internal.Executor/Inspect")
                    reply = await inspect(pb.InspectRequest(in_full=in_full).SerializeToString(), **call)
                data = pb.Chunk.FromString(reply).data
                if len(data) > FACTS_BYTES_MAX and not in_full:
                    raise ValueError("too long")
                if has_unsafe_keys(data):
                    raise ValueError(UNSAFE_KEYS)
                found = msgpack.decode(data, type=HostInfo)
            except grpc.RpcError as failure:
                found = HostInfo(error=_why(failure))
            except (ValueError, RecursionError, DecodeError):
                found = HostInfo(error="its response is invalid")
        return replace(found, name=executor.name, address=executor.address)


def _why(failure: grpc.RpcError) -> str:
    return str(from_rpc_error(failure, write=False))[:300]
