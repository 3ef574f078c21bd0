"""A backend for joblib 1.5 or newer, and so for scikit-learn. Importing this module registers it.

Example::

    import joblib
    import tiflow.joblib

    with tiflow.cluster(), joblib.parallel_config(backend="tiflow"):
        print(joblib.Parallel()(joblib.delayed(pow)(2, n) for n in range(10)))

Further arguments of `parallel_config` are `PoolOptions`.
"""

from collections.abc import Callable
from concurrent.futures import Future
from typing import Any

from joblib import ParallelBackendBase, register_parallel_backend
from joblib.parallel import AutoBatchingMixin

from tiflow.client.connection import current
from tiflow.client.pool import PoolExecutor
from tiflow.client.submission import usable_slots


class Backend(AutoBatchingMixin, ParallelBackendBase):  # type: ignore[misc]
    """Runs the batches of each `joblib.Parallel` in a pool of the current cluster."""

    supports_retrieve_callback = True
    default_n_jobs = -1

    def __init__(
        self, nesting_level: int | None = None, inner_max_num_threads: int | None = None, **options: Any
    ) -> None:
        super().__init__(nesting_level=nesting_level, inner_max_num_threads=inner_max_num_threads)
        self._options = options
        self._pool: PoolExecutor | None = None  #: of the current `Parallel`, once it has a call

    def effective_n_jobs(self, n_jobs: int | None) -> int:
        """Negative numbers count from the slots of the cluster, but give 2 or more: with 1, joblib runs all here."""
        if n_jobs == 0:
            raise ValueError("n_jobs = 0: must be a number of calls that run at the same time, or -1 for all slots")
        if n_jobs is None or n_jobs > 0:
            return n_jobs or 1
        return max(2, usable_slots(current().client._masters, ()) + 1 + n_jobs)

    def configure(self, n_jobs: int = 1, parallel: Any = None, **_: Any) -> int:
        self.parallel, self._cluster, self._count = parallel, current(), self.effective_n_jobs(n_jobs)
        return self._count

    def submit(self, func: Callable[[], Any], callback: Callable[[Future[Any]], object] | None = None) -> Future[Any]:
        if self._pool is None:
            self._pool = self._cluster.executor(**{"max_workers": self._count, **self._options})
        future = self._pool.submit(func)
        if callback is not None:
            future.add_done_callback(callback)
        return future

    def retrieve_result_callback(self, out: Future[Any]) -> Any:
        return out.result()

    def abort_everything(self, ensure_ready: bool = True) -> None:
        pool, self._pool = self._pool, None
        if pool is not None:
            pool._job.abort()

    def terminate(self) -> None:
        self._pool = None  # it ends after its last call
        self.reset_batch_stats()


register_parallel_backend("tiflow", Backend)
