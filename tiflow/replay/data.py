"""Stores the large values of steps, and reads the results of the jobs among the arguments of a call."""

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from contextvars import Context
from functools import cache, partial
from typing import TYPE_CHECKING, Any, TypeVar

from tiflow.base.task_variables import call_variables
from tiflow.errors import NotFound, OutcomeUnknown, ResourceExhausted, TiflowError, Unavailable
from tiflow.python import previews
from tiflow.python.pickling import packing
from tiflow.python.pickling.input_jobs import Placeholder
from tiflow.python.raised import Raised
from tiflow.python.running import WorkflowAttempt, WorkflowHost
from tiflow.replay.history import ask
from tiflow.spec.model import COLLECTED_INLINE_BYTES_MAX, ERROR_CHARS_MAX, INLINE_BYTES_MAX, Blob
from tiflow.spec.steps import Data, StepOutcome, StepRequest

if TYPE_CHECKING:
    from tiflow.client.shipping.uploads import Upload

T = TypeVar("T")

STORE_S_MAX = 60.0  #: how long to wait for the holders of a blob to restart
TINY_BYTES_MAX = 1 << 10  #: about what the reference to a blob and its preview take


class WorkerStore:
    """The blobs of a worker process. A storage error fails the task, because the function must not see the error. If
    there is no room for a value, or a machine does not answer, the task waits, so that no step has to run again."""

    needs_blobs = False  #: see `StepReply`

    def __init__(self, process: WorkflowHost, attempt: WorkflowAttempt) -> None:
        self._process, self._blob_dir, self._project = process, attempt.blob_dir, attempt.project
        #: Uploads keep their blobs until the leader has seen the steps. After this task, they would only use up quota
        self._uploads: list[object] = []

    def close(self) -> None:
        """Release the uploads. An idle worker process would not collect the cycles that refer to this object."""
        self._uploads.clear()

    def keep(self, data: bytes, inline_bytes_max: int = INLINE_BYTES_MAX) -> Data:
        """Return the data if it fits into the log, and otherwise its blob."""
        return data if len(data) <= inline_bytes_max else self.upload(data)

    def upload(self, data: bytes) -> Blob:
        return self._with_retries(partial(self._upload, data))

    def read(self, data: Data) -> Any:
        if isinstance(data, bytes):
            return data
        if self._blob_dir:
            with suppress(OSError):  # the function would mistake this error for a step's exception
                return packing.read_file(self._blob_dir, data)
        return self._with_retries(partial(_download, self._project, data))

    @staticmethod
    def download(project: str, blob: Blob) -> Any:
        """Like `read`, but raise TiflowError instead of waiting or failing the task."""
        return _context_for_clients().run(_download, project, blob)

    def success(self, encoded: bytes) -> StepOutcome:
        data = self.keep(encoded, TINY_BYTES_MAX if self.needs_blobs else INLINE_BYTES_MAX)
        text = previews.result_text(encoded) if isinstance(data, Blob) else ""
        return StepOutcome(data, text=text)

    def failure(self, raised: Raised) -> StepOutcome:
        data = self.keep(raised.encode(), COLLECTED_INLINE_BYTES_MAX if self.needs_blobs else INLINE_BYTES_MAX)
        text = previews.printable_traceback(raised.trace) if isinstance(data, Blob) else ""
        return StepOutcome(data, raised.description, text)

    def _with_retries(self, action: Callable[[], T]) -> T:
        until_s = time.monotonic() + STORE_S_MAX
        while True:
            try:
                with transferring(self._process):
                    return _context_for_clients().run(action)
            except (ResourceExhausted, Unavailable, OutcomeUnknown) as error:
                ask(self._process, StepRequest(no_room=str(error)[:ERROR_CHARS_MAX]))
                until_s = time.monotonic() + STORE_S_MAX
                continue
            except TiflowError as error:
                if not isinstance(error, NotFound) or time.monotonic() > until_s:
                    self._process.leave(f"a large value of a step cannot be stored or read: {error}")
            time.sleep(0.5)

    def _upload(self, data: bytes) -> Blob:
        upload = _own_upload(self._project).another()  # a fresh upload, because a failed upload stays failed
        blob = upload.add(data, name="a value of a step")
        upload.flush()
        self._uploads.append(upload)
        return blob


@contextmanager
def transferring(process: WorkflowHost) -> Iterator[None]:
    """Keep a step from timing out while its values wait for the masters."""
    process.mark_transfer(is_active=True)
    try:
        yield
    finally:
        process.mark_transfer(is_active=False)


def read_input_job(job_id: str, uid: int) -> Any:
    return read_input_jobs([Placeholder(job_id, uid)])[0]


def read_input_jobs(jobs: Sequence[Placeholder]) -> list[Any]:
    """Return the results that the masters have not sent along with a call; see `pickling.input_jobs`."""
    from tiflow.client.connect import read_results  # most worker processes never need the client

    return _context_for_clients().run(read_results, [(job.id, job.uid) for job in jobs])


def _context_for_clients() -> Context:
    """Return a context without the runner, which refuses the requests of clients."""
    context = Context()
    context.run(call_variables.set, call_variables.get())
    return context


@cache
def _own_upload(project: str) -> "Upload":
    """Return an empty upload with the client of a worker process."""
    from tiflow.client.connect import client_of_worker  # most worker processes never need it

    return client_of_worker().services.new_upload(project)


def _download(project: str, blob: Blob) -> bytearray:
    return _own_upload(project).blobs.read(project, blob)
