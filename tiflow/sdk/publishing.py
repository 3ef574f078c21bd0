"""`tiflow.publish`, and the checkpoints of `tiflow.current()`."""

from functools import lru_cache
from typing import Any

from tiflow.base.task_variables import call_variables
from tiflow.errors import FailedPrecondition
from tiflow.python import calls, running
from tiflow.python.runner import replay_runner
from tiflow.python.running import CurrentAttempt
from tiflow.sdk.current import current
from tiflow.spec.published import Author
from tiflow.spec.steps import check_name


def publish(name: str, value: object) -> None:
    """Make a value readable through the job, with `Job.get` and `Job.follow`, while the job is still running.

    In a workflow this is a step, so a replay publishes nothing twice. In a task it returns at once, and the values
    travel in batches, about ten times per second. They are durable before the task ends or saves a checkpoint. A
    subprocess of a task waits for each value instead. A step publishes to the job of its workflow. Outside of jobs,
    and in calls that a script has submitted, the value cannot be read, so it is only checked.

    A job can publish under 100 names. Its values can take 64 MiB, including about 500 bytes for each batch.

    Args:
        name: A string of up to 128 characters.
        value: Any picklable value of up to 64 KiB.

    Raises:
        InvalidArgument: The name or the value is invalid.
        ResourceExhausted: The job has published too much. A task gets this error from a later call, or fails with
            it at its end. A workflow fails with it.
    """
    check_name(name)
    data = calls.encode_small(value, "value")
    runner = replay_runner()
    if runner is not None:
        runner.publish(name, data)
        return
    attempt = current()
    if attempt.job_id:
        from tiflow.client import attempt_outbox  # most worker processes never need the client

        attempt_outbox.publish(_author_of(attempt), name, data)


def save(attempt: CurrentAttempt, value: object) -> None:
    """See `CurrentAttempt.save`."""
    _refuse_in_workflow()
    data = calls.encode_small(value, "checkpoint")
    if not attempt.job_id:
        _local_checkpoint(attempt.key)[:] = data
        return
    from tiflow.client import attempt_outbox  # as above

    attempt_outbox.save(_author_of(attempt), data)


def load(attempt: CurrentAttempt) -> Any:
    """See `CurrentAttempt.checkpoint`."""
    _refuse_in_workflow()
    if attempt.job_id:
        from tiflow.client import attempt_outbox  # as above

        data = attempt_outbox.load(_author_of(attempt))
    else:
        data = bytes(_local_checkpoint(attempt.key))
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


def _author_of(attempt: CurrentAttempt) -> Author:
    if running.is_shared and call_variables.get() is None:  # the request would have the token of any of the calls
        raise RuntimeError(
            "this thread belongs to none of the calls that share its process (calls_per_worker), so it cannot use "
            "checkpoints; start it with asyncio.to_thread"
        )
    return Author(
        attempt.job_id, attempt.attempt, attempt.key, attempt.fence, attempt.step, attempt.task_index, attempt.digest
    )
