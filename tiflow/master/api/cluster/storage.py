"""The storage of a master: its background loops, the archive of each term, and the requests about them."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterable
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

import structlog
from msgspec import msgpack

from tiflow.daemon.pacing import in_slices
from tiflow.daemon.tasks import Scope
from tiflow.daemon.threads import in_daemon_thread
from tiflow.errors import FailedPrecondition, InvalidArgument, NotFound, NotLeader, PermissionDenied, Unavailable
from tiflow.master.archive.archive import Archive, Retention
from tiflow.master.archive.copy import ArchiveCopy
from tiflow.master.backups import backup_file
from tiflow.master.backups.backup_download import as_file
from tiflow.master.backups.scheduled_backups import ScheduledBackups
from tiflow.master.blobs import for_backup
from tiflow.master.context import Context
from tiflow.meta.archive_expiry import Keep
from tiflow.meta.archive_file import ArchiveFile
from tiflow.raft import backup
from tiflow.rpc.api.cluster import BackupCluster, CopyBackup, ReadArchive
from tiflow.security.principal import Caller
from tiflow.spec.data.blobs import Key, Use
from tiflow.spec.model import DAY_MS

log = structlog.get_logger()


class StorageService:
    """Runs a master's archive and backups. With `restore`, a new cluster takes over the jobs in the metadata
    database. Raises InvalidArgument if the settings of that database are invalid."""

    def __init__(self, context: Context, copy: ArchiveCopy, *, restore: bool) -> None:
        replica = context.replica
        config, raft = replica.config, replica.raft
        if restore and not config.metadata.url:
            raise InvalidArgument("--restore-from-metadata: requires a database; set [metadata] url")
        self.archive: Archive | None = None  #: while this master is the leader
        self.before_backup: Callable[[], Awaitable[None]]  #: adds to the state what only this master's memory has
        self.backups = ScheduledBackups(replica, copy.peers, self._backup_parts)
        self._context = context
        self._config = config
        self._raft = raft
        self._machine = replica.machine
        self._proposer = replica.proposer
        self._members = replica.config.roster_entries()[1]
        self._copy = copy
        self._restore = restore
        self._database = None
        if config.metadata.url:
            from tiflow.master.mirror.database import MetadataDatabase  # only now, because SQLAlchemy needs memory

            self._database = MetadataDatabase(replica, copy)
        self._retention = Retention(
            Keep(config.archive.keep.ms, config.archive.keep_failed.ms),
            config.archive.size_max.bytes,
            replica.clocks.is_trusted,
        )
        self._stale: Archive | None = None
        self._proposer.may_archive = copy.has_room

    async def run(self) -> None:
        """Keep this master's archive complete, until canceled."""
        await self._copy.run()

    def missing(self) -> int:
        """Return how many changes of the archive this master still lacks."""
        return self._copy.missing

    def status(self) -> dict[str, Any]:
        """Describe the archive, the backups and the database as fields of `MetadataInfo`; {} on a follower."""
        if self.archive is None:
            return {}
        # nothing brings lost jobs back, so their loss needs attention for only as long as a failure does
        is_loss_recent = self._context.clocks.own.now_ms() - self._copy.noted_at_ms < DAY_MS
        loss = self._copy.note if is_loss_recent else ""
        freed_at_ms, kept_ms = self.archive.freed_id_ms
        status = {
            "archive_bytes": self._copy.size_bytes,
            "archive_bytes_max": self._retention.archive_bytes_max,
            "archive_error": self._copy.error or loss,
            "ids_kept_ms": kept_ms if self._proposer.wall_ms() - freed_at_ms < DAY_MS else None,
            "backup_at_ms": self.backups.last.at_ms,
            "backup_error": self.backups.last.error,
            "backup_file": self.backups.last.file,
            "backup_masters": self.backups.last.masters,
        }
        if self.archive.mirror is None:
            return status
        return status | self.archive.mirror.status()

    def _open(self, term: int) -> Archive:
        mirror = None
        if self._database is not None:
            mirror = self._database.mirror(term)
        return Archive(self._machine, self._proposer, self._copy, mirror, self._retention)

    def stale_archive(self) -> Archive:
        """Return an archive from which a follower can read jobs."""
        if not self._raft.cluster_id:  # the cluster has not formed yet
            return self._open(0)
        if self._stale is None:
            self._stale = self._open(0)
        self._stale.forget_old()
        return self._stale

    # ---- the leader

    @asynccontextmanager
    async def leading(self, term: int) -> AsyncIterator[Archive]:
        """Take over the jobs of a lost cluster if that is due, and then run the leader's loops during the block.

        Raises:
            FailedPrecondition: The cluster must not run with its metadata database.
            TiflowError: The leadership was lost during the takeover.
        """
        archive = self._open(term)
        self.backups.begin_term()
        async with Scope("storage") as scope:
            if self._database is not None:
                await self._database.takeover().run(scope, wanted=self._restore)
            scope.spawn(archive.run())
            self.archive = archive
            try:
                yield archive
            finally:
                self.archive = None

    def backup_cluster(self, request: BackupCluster, caller: Caller) -> AsyncIterator[bytes]:
        if request.as_file:
            return as_file(self._backup_parts(_refuse_download))
        return self._backup_parts()

    async def _backup_parts(
        self, on_missing: Callable[[str], None] = lambda reason: None
    ) -> AsyncGenerator[bytes, None]:
        """Yield the parts of a backup of the current state; see `backup_file`. Missing data does not abort the
        backup, because everything else must still be saved. `on_missing` is called with the reason, and may raise."""

        def note_missing(reason: str) -> None:
            log.error("backup_incomplete", throttle="backup", reason=reason)
            on_missing(reason)

        await self.before_backup()
        await self._raft.barrier()
        archive = self.archive
        if archive is None:
            raise NotLeader(None)
        async with archive.without_expiry():
            blobs = self._context.leader.blobs
            async with blobs.needs.at_this_state():
                # there is no await between these reads, so they all describe the same state
                node, slices = self._raft.status(), self._machine.snapshot()
                head = backup.head(backup.online(node, self._members))
                until = self._machine.state.cluster_row.archive_changes
                try:
                    uses = await blobs.needs.all_uses()
                except Unavailable:
                    raise Unavailable("the leader cannot read its archive; `tiflow status` shows why") from None

            with blobs.needs.keeping(uses):
                lost = await for_backup.first_lost(blobs, uses, self._context.channels)
                if lost is not None:  # before the first part, a download can still report it
                    note_missing(for_backup.describe_missing(lost))
                async for part in _state_parts(head, slices):
                    yield part
                for part in backup_file.authority_parts(Path(self._config.data_dir)):
                    yield part
                async for part in self._blob_parts(uses, note_missing):
                    yield part
            position = 0
            while position < until:
                page = await self._copy.read(partial(ArchiveFile.read, after=position, until=until), until)
                position = page.to
                for part in backup_file.page_parts(page):
                    yield part

    async def _blob_parts(self, uses: dict[Key, Use], on_missing: Callable[[str], None]) -> AsyncIterator[bytes]:
        context = self._context
        async for key, use in in_slices(uses.items()):
            try:
                async for data in for_backup.from_cluster(key, lambda: context.leader.blobs, context.channels):
                    yield backup_file.blob_part(key, data)
            except NotFound as error:
                if for_backup.is_owed(context.leader.blobs.catalog, key, use):
                    on_missing(str(error))
                    yield backup_file.blob_part(key, b"")

    # ---- other masters

    async def read_archive(self, request: ReadArchive, caller: Caller) -> AsyncIterator[bytes]:
        self._check_master(request.cluster_id, caller)
        for part in backup_file.chunks(msgpack.encode(await self._copy.answer(request.after))):
            yield part

    async def copy_backup(self, request: CopyBackup, caller: Caller) -> bool:
        self._check_master(request.cluster_id, caller)
        try:
            return await in_daemon_thread(partial(self.backups.receive, request))
        except OSError as error:
            raise FailedPrecondition(f"backup.to: {error}") from None

    def _check_master(self, cluster_id: str, caller: Caller) -> None:
        if not (caller.forwarded and cluster_id and cluster_id == self._raft.cluster_id):
            raise PermissionDenied("only the other masters of this cluster may call this method")


def _refuse_download(reason: str) -> None:
    """Fail the download of a backup that would be incomplete, because nothing verifies a download afterwards."""
    raise FailedPrecondition(
        f"the backup would be incomplete: {reason}; `tiflow cluster backup FILE` saves the rest, and names the jobs"
    )


async def _state_parts(head: bytes, slices: Iterable[bytes]) -> AsyncIterator[bytes]:
    yield head
    for data in slices:
        yield data
        await asyncio.sleep(0)
