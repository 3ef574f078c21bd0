"""Keeps async workflows from running functions in the threads of anyio, as agent libraries do with plain tools.

asyncio asks the loop for a thread, so the loop can refuse. anyio has threads of its own, and the loop learns of them
only after the function has run. So this module guards the method that anyio's public interface of backends has for
this purpose. The guard has no effect on other event loops.
"""

import functools
from collections.abc import Callable
from typing import Any

from tiflow.errors import FailedPrecondition
from tiflow.python.runner import running_loop


def refuse(loop_class: type) -> Callable[[], bool]:
    """Refuse anyio's threads in the running loop, and in all loops of its class. The caller must be a task.

    Return a function that tells whether a call has bypassed the guard, and would wait forever for a thread.
    """
    import anyio.abc  # imported late: this only runs if the user's code has imported anyio
    import anyio.to_thread

    limiter = anyio.to_thread.current_default_thread_limiter()  # belongs to this loop, and loads the backend
    # anyio 3 has no place for the guard, and `anyio_import` misses an import by another finder.
    limiter.total_tokens = 1
    limiter.acquire_on_behalf_of_nowait(object())
    if hasattr(anyio.abc, "AsyncBackend"):  # since anyio 4
        for backend in anyio.abc.AsyncBackend.__subclasses__():
            _guard(backend, loop_class)
    return lambda: limiter.statistics().tasks_waiting > 0


@functools.cache
def _guard(backend: Any, refusing_loop: Any) -> None:
    run_in_thread = backend.run_sync_in_worker_thread

    def guarded(*args: Any, **kwargs: Any) -> Any:
        if isinstance(running_loop(), refusing_loop):
            raise FailedPrecondition(
                "a workflow cannot run a plain function in a thread, because a replay would run it again; if it is "
                "the tool of an agent, write the tool as an `async def` that awaits a task"
            )
        return run_in_thread(*args, **kwargs)

    backend.run_sync_in_worker_thread = staticmethod(guarded)
