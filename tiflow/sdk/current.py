"""`tiflow.current`, which describes the running attempt."""

import os
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from contextvars import ContextVar, copy_context
from types import CoroutineType
from typing import Any, Never

from tiflow.base.context_variables import SetTo
from tiflow.base.task_variables import task_variables
from tiflow.errors import FailedPrecondition
from tiflow.python import running
from tiflow.python.middleware import own_headers, shared_headers
from tiflow.python.running import AttemptRecord, running_batch
from tiflow.python.scheduled import scheduled_at
from tiflow.spec.idempotency_keys import derive_key
from tiflow.spec.model import OWN_KEYS


class CurrentAttempt(AttemptRecord):
    """The running attempt of a call, returned by `tiflow.current`."""

    __slots__ = ()

    @property
    def key(self) -> str:
        """A 32-character idempotency key. It is the same in all attempts of this call, even after a restore.

        Raises `FailedPrecondition` if another effect may have used it: in the second plain call that reads it inside
        one task, and in a step that a retry of its workflow repeats with other arguments.
        """
        own, call, readers = self[1:4], _inner_call.get(), _local_call.get() or running.key_readers
        if readers.get(own) is running.EARLIER_RUN:
            raise FailedPrecondition(
                f"step {self.step} had this idempotency key before the retry, and now has other arguments or a "
                "future that was computed again, so a service could ignore it; if it is the same effect, wrap the "
                "changing argument in tiflow.unchecked(...), and otherwise start a new job"
            )
        if call is not None and running.follows(OWN_KEYS):
            if readers is running.key_readers and own not in readers:
                running.at_end_of_task().callback(readers.pop, own, None)
            if readers.setdefault(own, call) is not call:
                raise FailedPrecondition(
                    "another plain call inside this task has read the same idempotency key, so a service would "
                    "ignore this call; start the caller as a workflow, in which each call has its own key, or pass "
                    'the outer key with a suffix as an argument, as in f"{tiflow.current().key}-{customer}"'
                )
        key = super().key
        return running.continued_keys.get(key, key)

    @property
    def checkpoint(self) -> Any:
        """The value that was last passed to `save`, in any attempt of this call; None if there is none.

        A plain call of a task inside another task shares the outer call's checkpoint.

        Each access asks the cluster. The checkpoint is deleted when the call succeeds, so `Job.retry` continues a
        failed call from its checkpoint too.
        """
        from tiflow.sdk import checkpoints  # a module that only defines tasks does not need cloudpickle

        return checkpoints.load(self)

    def save(self, value: object) -> None:
        """Store a checkpoint from which the next attempt can continue, and return once it is durable.

        This takes a few milliseconds, or waits until the masters are available again. It counts for the option
        `heartbeat`, and also works during the grace period of an attempt that is being stopped. Outside the cluster,
        the checkpoint lasts only for this call.

        Args:
            value: Any picklable value of up to 64 KiB, such as an offset or the path of a file.

        Raises:
            InvalidArgument: The value cannot be pickled, or is too large.
            FailedPrecondition: This attempt has ended, and a newer one may be running; or the caller is a workflow.
            ResourceExhausted: The project has no memory left, or earlier values of `tiflow.publish` were refused.
        """
        from tiflow.sdk import checkpoints  # as above

        checkpoints.save(self, value)

    async def asave(self, value: object) -> None:
        """Like `save`, without blocking the event loop."""
        import asyncio  # most worker processes never need it

        await asyncio.to_thread(self.save, value)


class BatchAttempt(CurrentAttempt):
    """What `current` returns while a function with `batch_size` runs. Its fields describe the batch's first call,
    apart from the headers that only identify that call."""

    calls: Sequence[tuple[int, int]]  #: see `running_batch`

    def _refuse(self, *_: object) -> Never:
        raise FailedPrecondition(
            "a batch has no idempotency key, fence, checkpoint or published values, because it belongs to several "
            "calls, and a retry may group them differently; put an id into each item"
        )

    key = fence = checkpoint = property(_refuse)
    save = _refuse  # type: ignore[assignment]

    @property
    def stop_reason(self) -> str | None:
        """Why the batch is being stopped, or None while any of its calls still needs a result."""
        reasons = [attempt.stop_reason for attempt in self._attempts()]
        return reasons[0] if all(reasons) else None

    def report(self, done: float, total: float | None = None, message: str = "") -> None:
        """Report the progress of the batch for each of its calls."""
        for attempt in self._attempts():
            attempt.report(done, total, message)

    def _attempts(self) -> list[AttemptRecord]:
        first = AttemptRecord._make(self)
        return [first._replace(fence=fence, task_index=index) for fence, index in self.calls] or [first]


#: the outermost call of a task outside the cluster: its "attempt", and its own version of `running.key_readers`
_local_call: ContextVar[dict[object, Any] | None] = ContextVar("local_call", default=None)
#: the innermost plain call of a task inside another task; only its identity matters
_inner_call: ContextVar[dict[object, Any] | None] = ContextVar("inner_call", default=None)


def current() -> CurrentAttempt:
    """Return a description of the attempt that is running this code.

    This also works in threads and asyncio tasks that the attempt has started. A plain call of a task inside another
    task is part of the outer attempt, so only one such call can read `key`. Outside the cluster, each outermost call
    of a task counts as a first attempt with a new key.
    """
    if (calls := running_batch.get()) is not None:
        return _current_batch(calls)
    if (record := running.current()) is not None:
        return CurrentAttempt._make(record)
    env = task_variables()
    if "TIFLOW_JOB_KEY" in env:
        index = int(env["TIFLOW_INDEX"])
        task = env.get("TIFLOW_ITEM_KEY") or index
        key = derive_key(env["TIFLOW_JOB_KEY"], "task", task)
        attempt = CurrentAttempt(
            env["TIFLOW_JOB_ID"], int(env["TIFLOW_ATTEMPT"]), key, int(env["TIFLOW_FENCE"]), 0, index, scheduled_at()
        )
        attempt = attempt._replace(is_last_attempt=bool(env.get("TIFLOW_LAST_ATTEMPT")), headers=own_headers())
        if "TIFLOW_GANG_SIZE" in env:
            return attempt._replace(rank=index, world_size=int(env["TIFLOW_GANG_SIZE"]))
        return attempt
    if running.is_shared:
        raise RuntimeError(
            "this thread belongs to none of the calls that share its process (calls_per_worker); start it with "
            "asyncio.to_thread or contextvars.copy_context().run, or pass it the value of tiflow.current()"
        )
    new = CurrentAttempt("", 1, os.urandom(16).hex())
    call = _local_call.get()
    if call is None:
        return new
    return call.setdefault("attempt", new)  # type: ignore[no-any-return]


def _current_batch(calls: Sequence[tuple[int, int]]) -> BatchAttempt:
    context = copy_context()
    context.run(running_batch.set, None)
    first = context.run(current)
    attempt = BatchAttempt._make(first._replace(headers=shared_headers(first.headers)))
    attempt.calls = calls
    return attempt


def stop_reason() -> str | None:
    """Return why the outcome of the running attempt does not count, or None. Integrations ask after every call.

    Unlike `current().stop_reason`, this function is no way for a thread to notice a drain or a shutdown."""
    env = task_variables()
    if running.current() is None and "TIFLOW_JOB_KEY" in env:
        return running.stop_reason_of((int(env["TIFLOW_FENCE"]), int(env["TIFLOW_INDEX"])))
    attempt = running.current() or current()
    return running.stop_reason_of((attempt.fence, attempt.task_index))


def call_locally(function: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """Make a plain call of a task, so that `current` can tell it from other plain calls."""
    is_inner = _local_call.get() is not None or running.current() is not None or "TIFLOW_JOB_KEY" in task_variables()
    variable = _inner_call if is_inner else _local_call
    with SetTo(variable, {}) as call:
        value = function(*args, **kwargs)
    if type(value) is CoroutineType:
        return _await_locally(value, variable, call)
    return value


async def _await_locally(coroutine: Coroutine[Any, Any, Any], variable: ContextVar[Any], call: object) -> Any:
    token = variable.set(call)
    try:
        return await coroutine
    finally:
        with suppress(ValueError):  # an abandoned coroutine is closed in another context
            variable.reset(token)
