"""Storage of task results: small ones are part of the report, larger ones are stored here or in a shared store.

Worker processes import this.
"""

import errno
import hashlib
from typing import Annotated, TypeAlias

from msgspec import Meta, Struct

from tiflow.base import shared_store
from tiflow.errors import redact
from tiflow.exec.data import layout
from tiflow.exec.linux.trees import create_file
from tiflow.spec.model import (
    COLLECTED_INLINE_BYTES_MAX,
    DURABLE_INLINE_BYTES_MAX,
    EXECUTOR_FAULT,
    RESULT_INLINE_BYTES_MAX,
    SNOOZED,
    TRACEBACK_CHARS_MAX,
    BatchResult,
    ErrorText,
    KeptResult,
    Result,
    TaskSpec,
)

Count: TypeAlias = Annotated[int, Meta(ge=0, lt=1 << 53)]

NO_ROOM_PAUSE_S = 1.0  #: pause between attempts to write a durable result to a full disk


class End(Struct, array_like=True, frozen=True):
    """The outcome of one task. The Ends of a batch are in the order of its tasks."""

    result: BatchResult | None  #: None: the task failed or was stopped
    run_us: Count
    error: ErrorText = ""
    final: bool = False
    stopped: bool = False  #: whether the agent stopped the task
    cpu_us: Count = 0  #: CPU time of all tasks since the last End with a value; 0: included in a later End
    memory_bytes: Count = 0  #: peak memory in the batch so far; 0: included in a later End
    leaves: bool = False  #: whether a workflow has stopped itself, see `WorkflowHost.leave`
    exception: Result | None = None  #: the exception that the task raised
    trace: Annotated[str, Meta(max_length=TRACEBACK_CHARS_MAX)] = ""  #: the agent adds it to the task's log
    is_fault: bool = False  #: whether the executor has caused the failure, for example by a full disk
    retry_after_ms: Count = 0  #: see `Raised.retry_after_ms`
    step: Annotated[int, Meta(ge=0, lt=1 << 32)] = 0  #: the step of a workflow that has raised `exception`
    is_snooze: bool = False
    #: Whether the task has ended while its process was loading a deployed version. The process begins no more tasks.
    is_unloaded: bool = False

    @property
    def exit_code(self) -> int:
        if self.is_snooze:
            return SNOOZED
        return EXECUTOR_FAULT if self.is_fault else 0


class DurableEnd(End, frozen=True):
    """The outcome of a task with a durable result, which may be larger than other results."""

    result: Result | None


def is_out_of_room(error: OSError) -> bool:
    """Whether `ResultWriter.write` or `persist.store_result` has failed because a disk is full."""
    return getattr(error.__cause__ or error, "errno", 0) in (errno.ENOSPC, errno.EDQUOT)


class ResultTooLarge(Exception):
    """The result exceeds `result-size-max`; a retry would not help."""


class ResultWriter(Struct, frozen=True):
    sandbox: str
    result_bytes_max: int
    #: The URL of the shared store. Without it, large results stay in the sandbox until the agent moves them.
    results_url: str = ""
    durable_inline_bytes_max: int = DURABLE_INLINE_BYTES_MAX

    def for_task(self, task: TaskSpec, *, is_exception: bool = False) -> "ResultWriter":
        """Return the writer for the result or the exception of a task. It bypasses the shared store if the data must
        become a blob: a workflow may record it (`TaskSpec.is_replayed`), or a job that waits for it may raise it."""
        if task.is_replayed or (is_exception and task.has_durable_result):
            return ResultWriter(
                self.sandbox, self.result_bytes_max, durable_inline_bytes_max=COLLECTED_INLINE_BYTES_MAX
            )
        return self

    def write(
        self,
        job_uid: int,
        index: int,
        attempt: int,
        data: bytes,
        *,
        is_durable: bool = False,
        fence: int = 0,
    ) -> Result:
        """Store an encoded result, if it is large. Return the result itself, or a reference to it. See
        `TaskSpec.has_durable_result` for `is_durable`, and `layout.new_result` for `fence`.

        Raises:
            ResultTooLarge: The result is too large.
            OSError: The disk is full; the task may succeed on another executor.
        """
        if len(data) > self.result_bytes_max:
            raise ResultTooLarge(
                f"the result must be at most {self.result_bytes_max} bytes (result-size-max), got {len(data)}"
            )
        if len(data) <= (self.durable_inline_bytes_max if is_durable else RESULT_INLINE_BYTES_MAX):
            return data
        digest = hashlib.sha256(data).hexdigest()
        path = layout.new_result(self.sandbox, index, attempt, fence)
        if self.results_url:
            directory = layout.store_dir(layout.data_dir_of(self.sandbox))
            place = directory, job_uid, index, attempt
            shared_store.put(shared_store.result_url(self.results_url, *place), data)
            return KeptResult(len(data), digest, shared_store.result_url(redact(self.results_url), *place))
        try:
            with create_file(path) as file:
                file.write(data)
        except OSError as error:
            raise OSError(
                f"the executor cannot keep this result of {len(data)} bytes in {layout.data_dir_of(self.sandbox)}: "
                f"{error.strerror}"
            ) from error
        return KeptResult(len(data), digest)
