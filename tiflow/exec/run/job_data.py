"""Removes or sets aside what an executor stores for jobs, as the leader directs."""

import asyncio
import os
from collections.abc import Sequence
from contextlib import suppress

import structlog

from tiflow.base import shared_store
from tiflow.exec.context import ExecutorContext
from tiflow.exec.data import layout
from tiflow.exec.data.set_aside import LineageStore
from tiflow.exec.linux import task_user
from tiflow.exec.run.worker_pool import WorkerPool
from tiflow.exec.sandboxes.pool import REMOVER
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.store.local import Store

LISTED_AT_ONCE = 20_000  #: jobs from the list of the shared store in one `Kept` message

log = structlog.get_logger()


class JobData:
    """The results, logs, attempts and idle worker processes of the jobs that have run on this executor."""

    def __init__(self, context: ExecutorContext, workers: WorkerPool, blobs: Store) -> None:
        self._context = context
        self._workers = workers
        self._blobs = blobs
        self._lineages = LineageStore(context.data_dir)
        self._stored_logs = context.task_logs.stored
        self._listed: list[int] = []  #: jobs with logs in the shared store about which the leader was not asked yet
        self._asked: set[int] = set()  #: such jobs in the last `Kept` message

    def join_cluster(self, welcome: pb.Welcome) -> None:
        """Set aside the data of jobs that the cluster cannot know. Raises OSError, FailedPrecondition."""
        lineage = tuple((one.id, one.after) for one in welcome.histories)
        set_aside = self._lineages.join(welcome.cluster_id, lineage, welcome.replaces)
        self._blobs.join([id for id, _ in self._lineages.lineage])
        self._stored_logs.lineage = self._lineages.lineage
        if set_aside:
            self._forget(welcome.cluster_id, set_aside)
        if self._context.settings.results_url:
            layout.set_store_dir(self._context.data_dir, welcome.store_dir)

    def job_uids(self) -> list[int]:
        """Return the uids of the jobs that have results or logs here, and the next uids of `list_store`. Blocks."""
        self._asked = set(self._listed[-LISTED_AT_ONCE:])
        del self._listed[-LISTED_AT_ONCE:]
        return sorted(self._asked.union(layout.job_uids(self._context.data_dir)))

    def list_store(self) -> None:
        """Find the jobs with logs in the shared store in the background. Their executors may be gone."""
        asyncio.get_running_loop().run_in_executor(REMOVER, self._list_store)

    def _list_store(self) -> None:
        try:
            self._listed = list(self._stored_logs.job_uids())
        except OSError as error:
            log.warning("store_listing_failed", error=str(error))

    def remove(self, job_uids: Sequence[int]) -> None:
        """Remove the results and logs of deleted jobs in the background."""
        if job_uids:
            self._forget(self._context.cluster.id, job_uids)
            asyncio.get_running_loop().run_in_executor(REMOVER, self._remove_files, job_uids)

    def remove_results(self, results: Sequence[pb.FetchRequest]) -> None:
        """Remove single large results in the background. Those that remain are removed with their job."""
        if results:
            asyncio.get_running_loop().run_in_executor(REMOVER, self._remove_results, results)

    def _forget(self, cluster_id: str, job_uids: Sequence[int]) -> None:
        context = self._context
        self._workers.end_jobs(job_uids)
        context.tasks.spawn(context.ended_attempts.forget(cluster_id, job_uids))

    def _remove_files(self, job_uids: Sequence[int]) -> None:
        url = self._context.settings.results_url.rstrip("/")
        for uid in job_uids:
            try:
                if url:
                    self._remove_shared(url, uid)
                # every executor is told about a deletion, and most of them need not ask the store
                if url and (uid in self._asked or os.path.exists(f"{self._context.data_dir}/logs/{uid}")):
                    self._stored_logs.remove(uid)
            except Exception as error:  # noqa: BLE001  fsspec's backends raise their own
                log.warning("result_removal_failed", job_uid=uid, store=url, error=str(error))
                continue  # the mark stays, so that the removal is retried after the next `Kept` message
            layout.remove_job(self._context.data_dir, uid)

    def _remove_shared(self, url: str, uid: int, part: str = "") -> None:
        for directory in layout.store_dirs(self._context.data_dir, uid):
            with task_user.file_access():
                shared_store.remove(f"{shared_store.job_url(url, directory, uid)}/{part}".rstrip("/"))

    def _remove_results(self, results: Sequence[pb.FetchRequest]) -> None:
        data_dir, url = self._context.data_dir, self._context.settings.results_url.rstrip("/")
        for result in results:
            with suppress(Exception):  # fsspec's backends raise their own
                if url:
                    self._remove_shared(url, result.job_uid, f"{result.index}.{result.attempt}")
                os.unlink(layout.result_path(data_dir, result.job_uid, result.index, result.attempt))
