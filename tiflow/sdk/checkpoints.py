"""The checkpoints of `tiflow.current()`."""

from functools import lru_cache
from typing import Any

from tiflow.base.task_variables import call_variables
from tiflow.errors import FailedPrecondition
from tiflow.python import calls, running
from tiflow.python.runner import replay_runner
from tiflow.python.running import AttemptRecord
from tiflow.spec.published import Author


def save(attempt: AttemptRecord, value: object) -> None:
    """See `CurrentAttempt.save`."""
    _refuse_in_workflow()
    data = calls.encode_small(value, "checkpoint")
    if not attempt.job_id:
        _local_checkpoint(author_of(attempt).key)[:] = data
        return
    from tiflow.sdk import attempt_values  # most worker processes never need the client

    attempt_values.save(author_of(attempt), data)


def load(attempt: AttemptRecord) -> Any:
    """See `CurrentAttempt.checkpoint`."""
    _refuse_in_workflow()
    if attempt.job_id:
        from tiflow.sdk import attempt_values  # as above

        data = attempt_values.load(author_of(attempt))
    else:
        data = bytes(_local_checkpoint(author_of(attempt).key))
    if not data:
        return None
    return calls.decode(data)


@lru_cache(maxsize=256)
def _local_checkpoint(key: str) -> bytearray:
    """Return the encoded checkpoint of a recent call outside the cluster."""
    return bytearray()


def _refuse_in_workflow() -> None:
    if replay_runner() is not None:
        raise FailedPrecondition(
            "a workflow has no checkpoints, because its steps are recorded; save in a task, or use tiflow.publish"
        )


def author_of(attempt: AttemptRecord) -> Author:
    if running.is_shared and call_variables.get() is None:  # the request would have the token of any of the calls
        raise RuntimeError(
            "this thread belongs to none of the calls that share its process (calls_per_worker), so it cannot use "
            "checkpoints; start it with asyncio.to_thread or contextvars.copy_context().run"
        )
    key = AttemptRecord._make(attempt).key  # tiflow's own use of the key is no effect
    return Author(
        attempt.job_id, attempt.attempt, key, attempt.fence, attempt.step, attempt.task_index, attempt.digest
    )
