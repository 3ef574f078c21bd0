"""Provides the results of the jobs in the item of a command. No worker takes part, so no pickle is loaded."""

from pathlib import Path

from tiflow.exec.agent.actions import Assignment, Run
from tiflow.python.encoding import result_for_command
from tiflow.spec.data.items import JOB_RESULTS_BYTES_MAX, item_text
from tiflow.spec.failures import CannotRun
from tiflow.spec.model import Blob


class JobResults:
    """The results that the leader has sent with an assignment. Use a new object for each item."""

    def __init__(self, assignment: Assignment) -> None:
        self._assignment = assignment
        self._sent = {job.uid: job.result for job in assignment.spec.work.input_jobs}
        self._left_bytes = JOB_RESULTS_BYTES_MAX  #: the agent decodes the results in its event loop

    def value_of(self, job_id: str, uid: int) -> object:
        """Return the result of a job as a plain value. Raises CannotRun."""
        data = self._sent.get(uid)
        if isinstance(data, Blob):
            data = self._read(data)
        if data is None or len(data) > self._left_bytes:
            return result_for_command(job_id, None)
        self._left_bytes -= len(data)
        return result_for_command(job_id, data)

    def _read(self, blob: Blob) -> bytes | None:
        assignment = self._assignment
        is_fetched = any(attachment.blob == blob for attachment in assignment.spec.attachments)
        if not is_fetched or blob.size_bytes > self._left_bytes:
            return None
        try:
            return Path(assignment.blob_dir, blob.sha256).read_bytes()
        except OSError as error:
            raise CannotRun(f"the result of a job in its item cannot be read: {error.strerror}") from None


def text_of_item(run: Run, index: int) -> str:
    """Return the text that replaces `{item}` for a task. Raises ValueError."""
    try:
        return (
            item_text(run.items[index - run.start], JobResults(run.assignment).value_of) if run.items else str(index)
        )
    except CannotRun as error:
        raise ValueError(str(error)) from None
    except ValueError as error:
        raise ValueError(f"its item {error}") from None
