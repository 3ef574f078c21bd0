"""Handlers for executor logs and backups, and helpers for the routes that read from executors."""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Any

from tiflow.daemon.tasks import Scope
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.rpc.api.cluster import BackupCluster
from tiflow.rpc.api.read_relay import ReadExecutor
from tiflow.rpc.executor_calls import decode_reply
from tiflow.web.errors import Gone
from tiflow.web.handlers.cluster import get_executor
from tiflow.web.route import RouteRequest, StreamedResponse

TEXT, ZIP = "text/plain", "application/zip"
FIRST_PART_S = 3.0  #: outlasts a failing connection attempt, so that its error sets the status
KEEPALIVE_S = 15.0


async def read_executor(call: RouteRequest, uid: str, method: str, request: Any) -> AsyncGenerator[Any, None]:
    relayed = ReadExecutor(uid, method, request.SerializeToString())
    async with aclosing(call.master.stream(relayed, call.by)) as replies:
        async for reply in replies:
            await call.master.next_slice()
            yield decode_reply(method, reply)


async def kept_alive(parts: AsyncGenerator[bytes, None], filler: bytes) -> AsyncGenerator[bytes, None]:
    """Yield the parts, and `filler` during pauses."""
    tasks = Scope("download")

    async def next_part() -> bytes | None:
        return await anext(parts, None)

    wait_s = FIRST_PART_S
    pending = tasks.spawn(next_part(), expected=(Exception,))  # `result` re-raises these exceptions
    try:
        while True:
            await asyncio.wait([pending], timeout=wait_s)
            wait_s = KEEPALIVE_S
            if not pending.done():
                yield filler
                continue
            part = pending.result()
            if part is None:
                return
            yield part
            pending = tasks.spawn(next_part(), expected=(Exception,))
    finally:
        await tasks.close()
        await parts.aclose()


async def executor_log(call: RouteRequest) -> StreamedResponse:
    executor = await get_executor(call)
    if executor.state == "gone":
        raise Gone(f"executor {executor.name} is gone; read the log on its machine, {executor.address}")
    chunks = read_executor(call, executor.uid, "OwnLog", pb.OwnLogRequest())
    return StreamedResponse((chunk.data async for chunk in chunks), TEXT)


async def backup(call: RouteRequest) -> StreamedResponse:
    parts = call.master.stream(BackupCluster(as_file=True), call.by)
    return StreamedResponse(parts, ZIP, {"content-disposition": 'attachment; filename="tiflow.backup"'})
