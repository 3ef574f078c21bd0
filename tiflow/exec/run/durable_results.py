"""Turns a large durable result into a blob on two machines, before its task is reported as succeeded.

The leader checks the quota of the project and keeps the blob for the lease. A result of up to PART_BYTES travels with
the request, and the leader passes it on to two holders. If the result is larger, or if that fails, this executor
copies it into its own store, and the leader requests the second copy. The task waits until these steps succeed.
A failure does not wait for room if only the long preview of its arguments makes the exception large.
"""

import asyncio
import os
from contextlib import suppress

from msgspec import msgpack
from msgspec.structs import replace

from tiflow.errors import FailedPrecondition, InvalidArgument, NoSpace, NotFound, ResourceExhausted, TiflowError
from tiflow.exec.agent.actions import Assignment, Perform
from tiflow.exec.context import ExecutorContext
from tiflow.exec.data import layout, output_files
from tiflow.exec.run.step_calls import StepCalls
from tiflow.python.raised import Raised
from tiflow.rpc.api.blobs import CopyBlobs, KeepResult
from tiflow.spec.data.blobs import PART_BYTES, BlobPinStatus, ResultFile
from tiflow.spec.failures import cut
from tiflow.spec.model import COLLECTED_INLINE_BYTES_MAX, KeptResult, Result
from tiflow.spec.steps import StepRequest
from tiflow.store.holder import Holder

RETRY_S = 0.2
SENDING_MAX = 8  #: results that are on their way to the leader; the others wait on the disk


class ResultCopies:
    def __init__(self, context: ExecutorContext, perform: Perform, holder: Holder, step_calls: StepCalls) -> None:
        self._context = context
        self._perform = perform
        self._holder = holder
        self._step_calls = step_calls
        self._running: dict[int, asyncio.Task[None]] = {}  #: by fence
        self._sending = asyncio.Semaphore(SENDING_MAX)

    @property
    def are_pending(self) -> bool:
        return bool(self._running)

    def begin(self, assignment: Assignment, result: KeptResult) -> None:
        self._running[assignment.fence] = self._context.tasks.spawn(self._replicate(assignment, result))

    def cancel(self, fence: int) -> None:
        """Give up the result of a lease that has ended."""
        if fence in self._running:
            self._running.pop(fence).cancel()

    async def _replicate(self, assignment: Assignment, result: KeptResult) -> None:
        agent, fence = self._context.agent, assignment.fence
        try:
            agent.replicated(fence, await self._until_safe(assignment, result))
        except FailedPrecondition:  # the job takes no more results
            agent.replicated(fence, None)
        except (NotFound, InvalidArgument) as error:  # the task has changed the file, or lied about it
            agent.replicated(fence, None, cut(f"the executor cannot keep the result of this task: {error}"))
        del self._running[fence]
        self._perform(())

    async def _until_safe(self, assignment: Assignment, result: KeptResult) -> Result:
        uid = self._context.uid
        file = ResultFile(uid, assignment.job_uid, assignment.start, assignment.attempt)
        request = KeepResult(assignment.fence, result.blob)
        is_answered = has_copied = False
        while True:
            try:
                if is_answered:
                    kept = await self._context.masters.call(request)
                else:
                    kept = await self._send_with_content(request, file)
                is_answered = True
                if kept.is_safe:
                    return replace(result, is_blob=True)
                if kept.problem:
                    raise NoSpace(kept.problem)
                if kept.missing:
                    if has_copied:  # the report of the holder has not reached the leader
                        await asyncio.sleep(RETRY_S)
                    await self._holder.copy_blobs(CopyBlobs(uid, assignment.project, (result.blob,), result=file))
                    has_copied = True
            except (ResourceExhausted, NoSpace) as error:
                if exception := self._without_preview(file, result):
                    return exception
                await self._wait_for_room(assignment, str(error))
            except (FailedPrecondition, NotFound, InvalidArgument):
                raise
            except TiflowError:
                await asyncio.sleep(RETRY_S)

    async def _send_with_content(self, request: KeepResult, file: ResultFile) -> BlobPinStatus:
        masters = self._context.masters
        if request.blob.size_bytes <= PART_BYTES:
            async with self._sending:
                with suppress(InvalidArgument):  # the task has changed the file
                    return await masters.call(replace(request, content=self._holder.read_result(file, request.blob)))
        return await masters.call(request)

    def _without_preview(self, file: ResultFile, result: KeptResult) -> bytes | None:
        """Shrink a task's stored exception to fit in its report, because there is no room to store it as a blob.

        This drops the preview of the call's arguments. Return None if the exception is still too large, or if
        `result` is a return value."""
        path = layout.result_path(self._context.data_dir, file.job_uid, file.index, file.attempt, result.sha256)
        try:
            with output_files.open_kept(*os.path.split(path)) as stored:
                raised = Raised.decode(stored.read(PART_BYTES))
        except (OSError, ValueError, RecursionError):  # the task may have written anything
            return None
        data = replace(raised, arguments="").encode()
        return data if len(data) <= COLLECTED_INLINE_BYTES_MAX else None

    async def _wait_for_room(self, assignment: Assignment, reason: str) -> None:
        """Tell the leader why the task waits. The leader answers when it is time for another try."""
        answered = asyncio.Event()
        request = msgpack.encode(StepRequest(no_room=cut(reason)))
        id = self._step_calls.ask(assignment.fence, assignment.start, request, lambda _: answered.set())
        try:
            await answered.wait()
        finally:
            self._step_calls.forget(id)
