"""Storage of task results: small ones are part of the report, larger ones are stored here or in a shared store.

Worker processes import this.
"""

import errno
import hashlib
from collections.abc import Callable

from msgspec import Struct

from tiflow.base import shared_store
from tiflow.errors import redact
from tiflow.exec.data import layout
from tiflow.exec.linux.trees import create_file
from tiflow.spec.model import (
    COLLECTED_INLINE_BYTES_MAX,
    DURABLE_INLINE_BYTES_MAX,
    RESULT_INLINE_BYTES_MAX,
    KeptResult,
    Result,
    TaskSpec,
)

WRITE_PAUSE_S = 1.0  #: pause between attempts to write a result to a full disk, or to a store that is down
#: A result waits this long for an object store, because its task must not run again. Then the task moves, since the
#: store may be out of reach only from this executor.
OUTAGE_S_MAX = 600.0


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
    put: Callable[[str, bytes], None] = shared_store.put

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
            self.put(shared_store.result_url(self.results_url, *place), data)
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
