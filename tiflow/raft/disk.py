"""The open files of a member, and the two threads that write them: one for the log, and one for snapshots."""

import asyncio
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, TypeVar

from tiflow.daemon.pacing import starvation
from tiflow.errors import FailedPrecondition
from tiflow.raft.config import RaftConfig
from tiflow.raft.consensus.library import now_s
from tiflow.raft.storage.disk_space import DiskGuard
from tiflow.raft.storage.identity import FILE_NAME, Identity
from tiflow.raft.storage.snapshot import SnapshotStore
from tiflow.raft.storage.wal import WalFile, WriteAheadLog
from tiflow.raft.storage.writer import WalWriter
from tiflow.raft.ticker import Ticker

T = TypeVar("T")


class Disk:
    """The log and the snapshots in a locked data directory. All callbacks run in the event loop.

    Raises FailedPrecondition if the directory has only one of its identity and its log.
    """

    def __init__(
        self,
        config: RaftConfig,
        directory: Path,
        identity: Identity | None,
        ticker: Ticker,
        fail: Callable[[BaseException], None],
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._ticker = ticker
        self._fail = fail
        self._file = WalFile(directory, fsync=config.fsync)
        if identity is not None and not self._file.existed:
            self._file.close()
            raise FailedPrecondition(
                f"{directory} belongs to cluster {identity.cluster_id}, but its write-ahead log, which "
                "holds the votes of this master, is missing; remove the directory so that the master can join again"
            )
        if identity is None and not self._is_fresh(directory):
            self._file.close()
            raise FailedPrecondition(
                f"{directory} contains a log, but not its {FILE_NAME}, so its cluster is unknown; restore that "
                "file, or remove the directory so that the master can join again"
            )
        self.guard = DiskGuard(directory, config.disk_reserve_bytes)
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="raft-disk")
        self.wal = WriteAheadLog(self._file.recovered, lambda ops, position: self.writer.submit(ops, position))
        self.snapshots = SnapshotStore(directory, run=self._run_in_disk_thread, fsync=config.fsync)

    def _is_fresh(self, directory: Path) -> bool:
        """Whether this member has never voted and has never logged an entry."""
        recovered = self._file.recovered
        return recovered.term == 0 and len(recovered.entries) <= 1 and not (directory / "snapshot").exists()

    def start_writer(self, on_durable: Callable[[int], None]) -> None:
        """Start the thread of the log. `on_durable` receives each position that has reached the disk."""
        self.writer: WalWriter = WalWriter(
            self._file,
            lambda position: self._call_in_loop(on_durable, position),
            lambda error: self._call_in_loop(self._fail, error),
            self.guard,
        )

    def abandon(self) -> None:
        """Close the files of a member that has failed before `start_writer`."""
        self._file.close()
        self._thread.shutdown()

    async def close(self) -> None:
        """Wait for both threads, and close the files."""
        await asyncio.to_thread(self.writer.stop)
        await asyncio.to_thread(self._thread.shutdown)
        self.snapshots.close()
        self._file.close()

    def _call_in_loop(self, callback: Callable[..., None], *arguments: Any) -> None:
        try:
            self._loop.call_soon_threadsafe(callback, *arguments)
        except RuntimeError:  # the event loop has been closed
            return

    def _run_in_disk_thread(self, work: Callable[[], T], done: Callable[[T | BaseException], None]) -> None:
        def finished(result: T | BaseException) -> None:
            if not self._ticker.running:
                return
            try:
                done(result)
                self.wal.flush()
            except Exception as error:  # noqa: BLE001  fatal, like an exception in a tick
                self._fail(error)

        # a slice of a snapshot is encoded in a tick, and the next one follows `done`
        ticked_at = self._ticker.ticked_at

        def run() -> None:
            try:
                result: T | BaseException = work()
            except BaseException as error:  # noqa: BLE001  passed to `done`
                result = error
            time.sleep(starvation.rest_s(now_s() - ticked_at))
            self._call_in_loop(finished, result)

        self._thread.submit(run)
