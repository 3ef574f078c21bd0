"""Removes or sets aside what an executor stores for jobs, as the leader directs."""

import asyncio
import os
from collections.abc import Sequence
from contextlib import suppress

import structlog

from tiflow.base import shared_store
from tiflow.errors import Unavailable
from tiflow.exec.context import ExecutorContext
from tiflow.exec.data import layout
from tiflow.exec.data.index.changes import Stored
from tiflow.exec.data.index.job_index import KeptJobs
from tiflow.exec.data.set_aside import LineageStore
from tiflow.exec.linux import task_user
from tiflow.exec.run.worker_pool import WorkerPool
from tiflow.exec.sandboxes.pool import REMOVER
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.store.local import Store

OPEN_STORE_S_MAX = 0.2  #: how long a new session waits for the shared store, while its lease is running
ASKED_AT_ONCE = 5_000  #: jobs in one `Kept` message from the index, and as many from the list of the shared store

log = structlog.get_logger()


class JobData:
    """The results, logs, attempts and idle worker processes of the jobs that have run on this executor."""

    def __init__(self, context: ExecutorContext, workers: WorkerPool, blobs: Store) -> None:
        self._context = context
        self._workers = workers
        self._blobs = blobs
        self._lineages = LineageStore(context.data_dir)
        self._stored_logs = context.task_logs.stored
        self._index = context.index
        self._opening: asyncio.Future[None] | None = None  #: see `_open_store`
        self._asked_until = 0  #: the uid after which the next `Kept` message continues
        self._listed: list[int] = []  #: jobs with logs in the shared store about which the leader was not asked yet
        self._asked: set[int] = set()  #: such jobs in the last `Kept` message

    async def join_cluster(self, welcome: pb.Welcome) -> None:
        """Switch to the job data of the cluster that has welcomed this executor. Raises OSError, FailedPrecondition.

        Data from another cluster, or of jobs that a restore has lost, is set aside, because uids are reused."""
        context, lineages = self._context, self._lineages
        lineage = tuple((one.id, one.after) for one in welcome.histories)
        if not lineages.has_joined(welcome.cluster_id, lineage):
            replaced = await asyncio.to_thread(lineages.join, welcome.cluster_id, lineage, welcome.replaces)
            await self._index.join(lineages.lineage, replaced)
            self._blobs.join([id for id, _ in lineages.lineage])
            self._stored_logs.lineage = lineages.lineage
            if replaced:
                self._workers.end_jobs(replaced)
                context.tasks.spawn(context.ended_attempts.forget_from(welcome.cluster_id, replaced.start))
        if context.settings.results_url:
            layout.set_store_dir(context.data_dir, welcome.store_dir)
        is_opening = self._opening is not None and not self._opening.done()  # a file server may hang
        if context.settings.results_url.startswith("file:") and task_user.is_set_up() and not is_opening:
            self._opening = asyncio.get_running_loop().run_in_executor(None, self._open_store, welcome.store_dir)
            await asyncio.wait([self._opening], timeout=OPEN_STORE_S_MAX)

    def _open_store(self, directory: str) -> None:
        try:
            with task_user.file_access():
                shared_store.open_to_all_users(f"{self._context.settings.results_url.rstrip('/')}/{directory}")
        except OSError as error:
            log.warning("store_not_opened_to_projects", error=str(error), remedy="give the store to sandbox.user")

    async def next_job_uids(self) -> list[int]:
        """Return the next jobs about which to ask the leader: jobs with data here, and jobs from `list_store`.

        The calls take turns through all jobs, and begin with the oldest, which are the first to expire."""
        uids = []
        with suppress(Unavailable):
            uids = await self._index.jobs_after(self._asked_until, ASKED_AT_ONCE)
        self._asked_until = uids[-1] if len(uids) == ASKED_AT_ONCE else 0
        self._asked = set(self._listed[-ASKED_AT_ONCE:])
        del self._listed[-ASKED_AT_ONCE:]
        return sorted(self._asked.union(uids))

    def list_store(self) -> None:
        """Find the jobs with logs in the shared store in the background. Their executors may be gone."""
        asyncio.get_running_loop().run_in_executor(REMOVER, self._list_store)

    def _list_store(self) -> None:
        try:
            self._listed = list(self._stored_logs.job_uids())
        except OSError as error:
            log.warning("store_listing_failed", error=str(error))

    def remove(self, job_uids: Sequence[int]) -> None:
        """Remove the results and logs of deleted and expired jobs in the background."""
        if job_uids:
            context = self._context
            self._workers.end_jobs(set(job_uids))
            context.tasks.spawn(context.ended_attempts.forget(context.cluster.id, job_uids))
            context.tasks.spawn(self._remove(job_uids))

    def remove_results(self, results: Sequence[pb.FetchRequest]) -> None:
        """Remove single large results in the background. Those that remain are removed with their job."""
        if results:
            asyncio.get_running_loop().run_in_executor(REMOVER, self._remove_results, results)

    async def _remove(self, job_uids: Sequence[int]) -> None:
        # every executor is told about a deletion, and most of them have nothing to remove
        kept = await self._index.kept_among(job_uids)
        kept.with_logs.update(self._asked.intersection(job_uids))
        if kept.with_logs or kept.with_directories:
            removed = await asyncio.get_running_loop().run_in_executor(REMOVER, self._remove_files, kept)
            with suppress(Unavailable):
                await self._index.forget(removed)

    def _remove_files(self, kept: KeptJobs) -> list[int]:
        """Return the uids of the jobs whose files are gone."""
        url, removed = self._context.settings.results_url.rstrip("/"), []
        for uid in kept.with_logs | kept.with_directories:
            try:
                if url and uid in kept.with_directories:
                    self._remove_shared(url, uid)
                if url and uid in kept.with_logs:
                    self._stored_logs.remove(uid)
            except Exception as error:  # noqa: BLE001  fsspec's backends raise their own
                log.warning("result_removal_failed", job_uid=uid, store=url, error=str(error))
                continue  # the job stays in the index, so that the removal is retried after a later `Kept` message
            if uid in kept.with_directories:
                layout.remove_job(self._context.data_dir, uid)
            removed.append(uid)
        return removed

    def _remove_shared(self, url: str, uid: int, part: str = "") -> None:
        for directory in layout.store_dirs(self._context.data_dir, uid):
            job_url = shared_store.job_url(url, directory, uid)
            with task_user.file_access(), task_user.file_access(shared_store.owner_of(job_url)):
                shared_store.remove(url, f"{directory}/{uid}/{part}".strip("/"))

    def _remove_results(self, results: Sequence[pb.FetchRequest]) -> None:
        data_dir, url = self._context.data_dir, self._context.settings.results_url.rstrip("/")
        for result in results:
            with suppress(Exception):  # fsspec's backends raise their own
                if url:
                    self._remove_shared(url, result.job_uid, f"{result.index}.{result.attempt}")
                path = layout.result_path(data_dir, result.job_uid, result.index, result.attempt)
                size_bytes = os.lstat(path).st_blocks * 512
                os.unlink(path)
                self._index.changes.add(Stored(result.job_uid, "", -size_bytes))
