"""Pools: a `concurrent.futures.Executor` whose calls run on the cluster."""

import asyncio
import atexit
import os
import sys
import time
import weakref
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sized
from concurrent.futures import Executor, Future
from functools import partial
from itertools import islice
from types import TracebackType
from typing import Any, TypeVar, Unpack

from msgspec.structs import replace

from tiflow.base.systems import after_fork
from tiflow.client.calls.pool_future import PoolFuture
from tiflow.client.calls.pool_job import BrokenPool, PoolJob
from tiflow.client.display import notebook
from tiflow.client.shipping import program
from tiflow.client.shipping.blobs import Blobs
from tiflow.client.shipping.refs import Attachments, Packer
from tiflow.client.shipping.ship import ship
from tiflow.client.shipping.uploads import Upload
from tiflow.client.submission import check_imported, current_directory, usable_slots
from tiflow.errors import InvalidArgument, TaskFailed
from tiflow.python import calls, versions
from tiflow.python.specs import group_spec
from tiflow.rpc.to_executors import ExecutorChannels
from tiflow.rpc.to_masters import MasterChannel
from tiflow.spec.items import items_encode
from tiflow.spec.job_file import job_spec
from tiflow.spec.model import CLIENT_TTL_MS_MAX, GroupSpec, Python
from tiflow.spec.options import EXECUTOR, Options, check_options
from tiflow.spec.paths import absolute
from tiflow.spec.validate import check_group

__all__ = ["BrokenPool", "PoolExecutor", "TaskFailed"]

CLIENT_TTL_S = 30.0
FETCH_AHEAD = 4  #: number of large results of a `map` that are fetched in advance

T = TypeVar("T")


class PoolExecutor(Executor):
    """A `concurrent.futures.Executor` that runs its calls on the cluster, created by `Client.executor`. Thread-safe.

    It behaves like a `ProcessPoolExecutor`, with these differences:

    * Functions that are defined in a script or a notebook are sent with their calls. Functions that can be imported
      are sent by name, and executors import them from the same directories as this process.
    * Large arguments are sent once, however many calls have them. A future or a `Handle` among the arguments is
      replaced by its value. The call starts when the future is done, and fails with its exception.
    * If a function raises an exception, `Future.result` raises it with the remote traceback as its cause. The call is
      not retried. `TaskFailed` means that a call has no outcome: its process crashed in each attempt that `retry`
      allows, or it exceeded `timeout_s`.
    * A call can run more than once if its executor is lost, or its result with it.
    * `Future.cancel` asks the leader whether the call has started. `cancel(future, force=True)` also stops it then.
    * The pool is a job with the id `id`. It ends with `shutdown`, and fails if this process does not respond for
      `client_ttl_s`. Then all calls raise `BrokenPool`.

    Example::

        with tiflow.connect("ip0:10240,ip1:10240,ip2:10240").executor() as pool:
            for size in pool.map(os.path.getsize, paths, chunksize=100):
                print(size)
    """

    def __init__(
        self,
        masters: MasterChannel,
        executors: ExecutorChannels,
        blobs: Blobs,
        new_id: str,
        *,
        max_workers: int | None = None,
        initializer: Callable[..., object] | None = None,
        initargs: tuple[Any, ...] = (),
        path: Any = None,
        client_ttl_s: float = CLIENT_TTL_S,
        **options: Unpack[Options],
    ) -> None:
        """Submit the job of the pool. Use `Client.executor` instead, which has the same options and errors."""
        check_imported()
        given = check_options(options, EXECUTOR)
        ttl_ms = round(client_ttl_s * 1_000)
        if not 1_000 <= ttl_ms <= CLIENT_TTL_MS_MAX:
            raise InvalidArgument(
                f"client_ttl_s = {ttl_ms / 1_000:g}: must be between 1 and {CLIENT_TTL_MS_MAX // 1_000}"
            )
        spec = job_spec((), {"id": new_id, **given}, open=True, client_ttl_ms=ttl_ms)
        output = given.get("output", "show")
        max_workers = given.pop("concurrency", max_workers)
        if max_workers is not None and max_workers <= 0:
            raise ValueError("max_workers must be greater than 0")
        upload = Upload(blobs, spec.project)
        template = ship(
            _template(given | {"path": path, "initializer": initializer, "initargs": initargs}, upload), upload
        )
        any_call = Python("a:b", template.work.path, attached=True)  # type: ignore[union-attr]
        check_group(replace(template, work=any_call, items=items_encode([None])))
        slots = usable_slots(masters, template.selectors)
        upload.flush()
        #: as in the executors of the standard library; Dask submits only this many calls at a time
        self._max_workers = max_workers or max(slots, os.cpu_count() or 1)
        self._job = PoolJob(
            masters,
            executors,
            spec,
            template,
            max_workers or sys.maxsize,
            upload,
            show_output=output == "show",
        )
        _jobs.add(self._job)
        weakref.finalize(self, self._job.close).atexit = False  # no more calls can be submitted

    @property
    def id(self) -> str:
        """The id of the pool's job, for `Client.get` and `tiflow job`."""
        return self._job.id

    def _ipython_display_(self) -> None:
        notebook.show_pool(self._job)

    def submit(self, fn: Callable[..., T], /, *args: Any, **kwargs: Any) -> Future[T]:
        """Run `fn(*args, **kwargs)` on an executor, and return a future for its result.

        The arguments are pickled immediately, so later changes to them have no effect. If that fails, the future
        raises the error.

        Raises:
            RuntimeError: The pool was shut down.
            BrokenPool: The job of the pool has failed, or was canceled or deleted.
        """
        future: Future[T] = self._job.submit(fn, [(args, kwargs)])[0]
        return future

    def map(
        self, fn: Callable[..., T], *iterables: Iterable[Any], timeout: float | None = None, chunksize: int = 1
    ) -> Iterator[T]:
        """Run `fn` for the items of the iterables, and yield the results in order, like the built-in `map`.

        Args:
            fn: The function.
            iterables: Iterables of arguments. They are read completely before this method returns.
            timeout: Time limit in seconds for all results, after which the iterator raises TimeoutError.
            chunksize: Number of calls per task. Larger chunks are faster for short functions.
        """
        if chunksize < 1:
            raise ValueError("chunksize must be >= 1.")
        end_s = None if timeout is None else timeout + time.monotonic()
        rows = zip(*iterables, strict=False)
        may_change = not all(isinstance(iterable, Sized) for iterable in iterables)
        submit = partial(self._job.submit, wanted=False, may_change=may_change)
        if chunksize == 1:
            return _results(submit(fn, ((row, {}) for row in rows)), end_s)
        chunks = iter(lambda: list(islice(rows, chunksize)), [])
        futures = submit(partial(calls.call_each, fn), (((chunk,), {}) for chunk in chunks))
        return (value for chunk in _results(futures, end_s) for value in chunk)

    def cancel(self, future: Future[Any], *, force: bool = False) -> bool:
        """Cancel a call, and return whether it was canceled.

        Args:
            future: The future of the call.
            force: Also stop a running call. Its function gets a `TaskStopped` exception, and its process is killed
                after the grace period. The future raises CancelledError at once.
        """
        return future.stop() if force and isinstance(future, PoolFuture) else future.cancel()

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Accept no more calls, and end the pool's job when all calls have ended.

        Args:
            wait: Return after all calls have ended. The job is then deleted, unless it failed.
            cancel_futures: Cancel the calls that have not started.
        """
        self._job.close()
        if cancel_futures:
            self._job.cancel_all()
        if wait:
            self._job.join()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Shut down the pool. After Ctrl-C, or if the surrounding asyncio task is canceled, also cancel all calls."""
        if isinstance(error, KeyboardInterrupt | asyncio.CancelledError):
            self._job.abort()
        else:
            self.shutdown()


def _template(options: Mapping[str, Any], upload: Upload) -> GroupSpec:
    """Return the fields that all groups of the pool have in common."""
    path = options.get("path")
    if isinstance(path, str | os.PathLike):
        path = [path]
    attachments = Attachments()
    initializer = _initializer(options.get("initializer"), options.get("initargs", ()), Packer(upload))
    work = Python(
        function="",
        attached=True,
        path=tuple(program.import_path() if path is None else [absolute(entry) for entry in path]),
        python=versions.PYTHON,
        cloudpickle=calls.CLOUDPICKLE,
        initializer=attachments.encode(initializer),
    )
    return group_spec("any", work, options, directory=current_directory(), attachments=attachments.result())


def _initializer(function: Callable[..., object] | None, args: tuple[Any, ...], packer: Packer) -> Any:
    if function is None:
        return b""
    if not callable(function):
        raise TypeError("initializer must be a callable")
    return calls.dump_item((function, args), packer, "the initializer")


def _results(futures: list[PoolFuture], end_s: float | None) -> Generator[Any, None, None]:
    """Yield the results in order. Closing this cancels the remaining calls, and Ctrl-C also stops running ones."""
    futures.reverse()
    try:
        while futures:
            yield _next_result(futures, end_s)
    except KeyboardInterrupt:
        for future in futures:
            future.stop()
        raise
    finally:
        while futures:
            futures.pop().abandon()


def _next_result(futures: list[PoolFuture], end_s: float | None) -> Any:
    """Return the next result. This is a separate function so that no local variable keeps the result alive."""
    for future in futures[-FETCH_AHEAD:]:
        future.want()
    result = futures[-1].result(None if end_s is None else end_s - time.monotonic())
    futures.pop()
    return result


_jobs: "weakref.WeakSet[PoolJob]" = weakref.WeakSet()


def _wait_at_exit() -> None:
    """Wait for all calls before the interpreter exits, as other executors do. After Ctrl-C, cancel them instead."""
    interrupted = not hasattr(sys, "ps1") and issubclass(getattr(sys, "last_type", Exception), KeyboardInterrupt)
    for job in list(_jobs):
        if interrupted:
            job.abort()
        job.close()
        job.join()


def _detach_after_fork() -> None:
    for job in list(_jobs):
        job.detach()


atexit.register(_wait_at_exit)
after_fork(_detach_after_fork)
