"""Reads the output files of an earlier group from the executors that have them."""

import asyncio
import os
import time
from collections.abc import AsyncIterator, Iterable
from typing import Any, NamedTuple

import grpc.aio

from tiflow.errors import NotFound, Unavailable
from tiflow.exec.prepare.step import NotYet
from tiflow.rpc import api
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.rpc.executor_calls import EXPECTED_UID, TICKET, read_error
from tiflow.rpc.to_peers import Channels, Masters
from tiflow.spec.model import SOURCE_FILES_MAX, TASKS_PER_JOB_MAX

SILENCE_S_MAX = 30.0  #: how long to wait for the next part of an executor's reply
FRESH_S = 60.0  #: tickets and addresses are requested again after this time


class Output(NamedTuple):
    task: int
    attempt: int
    executor: str  #: its uid
    name: str
    size_bytes: int


class Lost(NotFound):
    """The files of some tasks are missing from an executor. `is_gone` means that the executor is not running."""

    def __init__(self, reason: str, executor: str, task: int | None = None, *, is_gone: bool = False) -> None:
        super().__init__(reason)
        self.executor, self.task, self.is_gone = executor, task, is_gone


class EarlierGroup:
    """The output files of one group of a job.

    Methods raise Lost if files are missing, NotYet while files are being recomputed, and otherwise TiflowError or
    OSError."""

    def __init__(self, job_uid: int, name: str, masters: Masters, channels: Channels) -> None:
        self._job_uid, self.name = job_uid, name
        self._masters, self._channels = masters, channels
        self._found = api.FoundOutputs(0)
        self._fresh_until_s = 0.0
        self._tasks: dict[int, tuple[int, str]] = {}  #: attempt and executor of each task that has succeeded
        self._listed: dict[str, dict[tuple[int, int], list[Output]]] = {}  #: by executor, task and attempt
        self._lock = asyncio.Lock()

    async def refresh(self, placement: int) -> int:
        """Ask the leader, and return a number that changes when tasks of the group have run again."""
        async with self._lock:
            known = self._found.revision if time.monotonic() < self._fresh_until_s else 0
            found = await self._masters.call(api.FindOutputs(self._job_uid, self.name, placement, known))
            if found.runs_again:
                raise NotYet
            if found.revision != self._found.revision:
                self._listed = {}
                self._tasks = await asyncio.to_thread(_by_task, found)
            if found.revision != known:
                self._found, self._fresh_until_s = found, time.monotonic() + FRESH_S
            return found.revision

    async def compute_again(self, placement: int, revision: int, lost: Lost, tasks: range | None) -> bool:
        """Ask the leader to rerun lost tasks among `tasks` (None: all). Return whether anything has changed."""
        tasks = range(lost.task, lost.task + 1) if lost.task is not None else tasks or range(TASKS_PER_JOB_MAX)
        named = lost.executor, tasks.start, tasks.stop
        found = await self._masters.call(api.FindOutputs(self._job_uid, self.name, placement, revision, named))
        return found.revision != revision

    async def outputs(self, tasks: range | None) -> list[Output]:
        """Return the files of the successful tasks among `tasks`, or among all tasks if it is None."""
        files: list[Output] = []
        async with self._lock:
            if tasks is None:
                succeeded: Iterable[int] = sorted(self._tasks)
            else:
                succeeded = filter(self._tasks.__contains__, tasks)
            for task in succeeded:
                attempt, executor = self._tasks[task]
                if executor not in self._listed:
                    self._listed[executor] = await self._list(executor)
                own = self._listed[executor].get((task, attempt))
                if own is None:
                    name = self._found.executors[executor][0]
                    only = task if self._listed[executor] else None
                    raise Lost(f"executor {name} has lost the files of task {task}", executor, only)
                files += own
                if not task % 1_000:
                    await asyncio.sleep(0)
        return files

    async def _list(self, executor: str) -> dict[tuple[int, int], list[Output]]:
        listed: dict[tuple[int, int], list[Output]] = {}
        count = 0
        async for part in self._read(executor, "ListFiles", pb.ListFilesRequest(job_uid=self._job_uid)):
            for file in (one for one in part.files if one.group == self.name):
                own = listed.setdefault((file.index, file.attempt), [])
                if file.name:
                    own.append(Output(file.index, file.attempt, executor, file.name, file.size_bytes))
                count = count + 1
                if count > SOURCE_FILES_MAX:
                    raise OSError(f"an executor has more than {SOURCE_FILES_MAX} of them; let tasks write archives")
        return listed

    async def download(self, output: Output, path: str) -> None:
        """Copy an output file to a new, read-only file."""
        request = pb.FetchRequest(
            job_uid=self._job_uid, group=self.name, index=output.task, attempt=output.attempt, file=output.name
        )
        size_bytes = 0
        async for chunk in self._read(output.executor, "FetchResult", request):
            size_bytes = size_bytes + len(chunk.data)
            if size_bytes > output.size_bytes:
                break
            await asyncio.to_thread(_append, path, chunk.data, is_last=size_bytes == output.size_bytes)
        if size_bytes != output.size_bytes:
            reason = f"{output.name} of task {output.task} has changed since the task ended"
            raise Lost(reason, output.executor, output.task)

    async def _read(self, executor: str, method: str, request: Any) -> AsyncIterator[Any]:
        name, address, ticket = self._found.executors.get(executor, (executor, "", b""))
        if not address:
            self._fresh_until_s = 0.0
            raise Lost(f"some are on executor {name}, which is gone", executor, is_gone=True)
        metadata = (EXPECTED_UID, executor.encode()), (TICKET, ticket)
        call = getattr(self._channels.executor(address), method)(request, metadata=metadata)
        try:
            while True:
                async with asyncio.timeout(SILENCE_S_MAX):
                    reply = await call.read()
                if reply is grpc.aio.EOF:
                    return
                yield reply
        except (grpc.RpcError, TimeoutError) as failure:
            self._fresh_until_s = 0.0
            error = read_error(failure) if isinstance(failure, grpc.RpcError) else Unavailable("it does not answer")
            if isinstance(error, NotFound):
                raise Lost(f"executor {name}: {error}", executor, getattr(request, "index", None)) from None
            raise Unavailable(f"executor {name}: {error}") from None
        finally:
            call.cancel()


def _by_task(found: api.FoundOutputs) -> dict[int, tuple[int, str]]:
    return {task: (attempt, uid) for start, stop, attempt, uid in found.tasks for task in range(start, stop)}


def _append(path: str, data: bytes, *, is_last: bool) -> None:
    with open(path, "ab") as file:
        file.write(data)
        if is_last:
            os.fchmod(file.fileno(), 0o444)
