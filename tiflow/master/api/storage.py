"""The storage of a master: its copies, the archive of its terms as the leader, and the requests about them."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

import structlog
from msgspec import msgpack

from tiflow.base.clock import Clock
from tiflow.config.master import MasterConfig
from tiflow.errors import (
    FailedPrecondition,
    InvalidArgument,
    NoSpace,
    NotLeader,
    PermissionDenied,
    TiflowError,
    Unavailable,
)
from tiflow.master.archive import backup as backup_file
from tiflow.master.archive.archive import Archive, DatabaseArchive, MastersArchive
from tiflow.master.archive.backup_download import as_file
from tiflow.master.archive.checkpoints import ReplicatedCheckpoints
from tiflow.master.archive.copy import ArchiveCopy
from tiflow.master.archive.move import Move
from tiflow.master.archive.rows import OLD_FILE, metadata_url
from tiflow.master.archive.scheduled_backups import ScheduledBackups
from tiflow.master.archive.values import Values
from tiflow.master.replica.proposer import Proposer
from tiflow.meta.archive_file import ArchiveFile
from tiflow.meta.tables import open_engine
from tiflow.raft import backup
from tiflow.raft.node import RaftNode
from tiflow.rpc import api
from tiflow.sched.apply.machine import Machine
from tiflow.sched.state.commands import SetStorage
from tiflow.sched.state.model import DATABASE, MASTERS
from tiflow.security.principal import Caller
from tiflow.spec.record import check_format
from tiflow.spec.views import MoveInfo

PROGRESS_S = 1.0  #: a request for a move is answered after this time, and then repeated
DECIDE_S, RELEASE_S = 1.0, 2.0
IGNORED_URL = "metadata.url is ignored, because the masters have the metadata; `tiflow metadata move` moves it"

log = structlog.get_logger()


class StorageService:
    """`members` are the names of all masters."""

    def __init__(
        self,
        config: MasterConfig,
        raft: RaftNode,
        machine: Machine,
        proposer: Proposer,
        clock: Clock,
        copy: ArchiveCopy,
        values: Values,
        members: tuple[str, ...],
    ) -> None:
        self.archive: Archive | None = None  #: while this master is the leader
        self.backups = ScheduledBackups(config, lambda: raft.cluster_id, self._backup_parts, clock)
        self._config = config
        self._raft = raft
        self._machine = machine
        self._proposer = proposer
        self._clock = clock
        self._copy = copy
        self._values = values
        self._members = members
        self._move: tuple[str, Move, asyncio.Task[None]] | None = None  #: with its target
        self._stale: dict[str, Archive] = {}  #: by location
        self._moved = asyncio.Event()
        raft.on_applied(self._on_applied)

    def _on_applied(self) -> None:
        self._values.notify()
        if isinstance(self.archive, DatabaseArchive):
            self.archive.projector.wake(self._machine.state.revision)

    def missing(self) -> int:
        """Return how many changes of the archive and large checkpoints are not on this master's disk yet."""
        return self._copy.behind + self._values.missing

    def status(self) -> dict[str, Any]:
        """Return the fields of `MetadataInfo`; none on a follower."""
        if self.archive is None:
            return {}
        on_masters = isinstance(self.archive, MastersArchive)
        status = self.archive.status() | {"place": MASTERS if on_masters else DATABASE}
        if not self.archive.changes.is_open:
            status["note"] = "it is being moved"
        elif on_masters and self._config.metadata.url:
            status["note"] = status["note"] or IGNORED_URL
        elif not (self._machine.state.storage.place or self._config.metadata.url):
            status["note"] = status["note"] or "only this leader has it, until the upgrade is finalized"
        return status | {"backup_at_ms": self.backups.last_at_ms, "backup_error": self.backups.error}

    # ---- the leader

    def _location(self) -> str:
        """Return MASTERS, or the URL of the database. Raises FailedPrecondition if this master does not know it."""
        storage, config = self._machine.state.storage, self._config
        if storage.place == DATABASE and not (config.metadata.url or storage.url):
            raise FailedPrecondition(
                "metadata.url is not set, but this cluster has its history and its checkpoints in a database; set it "
                "again; `tiflow metadata move --to masters` then makes the database unnecessary"
            )
        return MASTERS if storage.place == MASTERS else config.metadata.url or storage.url or metadata_url(config)

    async def decide(self) -> None:
        """Record where a cluster stores its metadata, if that is not known and needs no move. Raises TiflowError."""
        state, url = self._machine.state, self._config.metadata.url
        has_old_file = self.archive is not None or Path(self._config.data_dir, OLD_FILE).exists()  # noqa: ASYNC240
        if state.format >= SetStorage.since and not state.storage.place and (url or not has_old_file):
            with suppress(NoSpace, FailedPrecondition):  # `lead` tries again, unless a move has decided
                await self._proposer.propose_internal(SetStorage(DATABASE if url else MASTERS))

    def _open(self, location: str, term: int) -> Archive:
        machine, proposer = self._machine, self._proposer
        shared, retention_ms = (machine, proposer, self._clock), self._config.metadata.retention.ms
        if location != MASTERS:
            return DatabaseArchive(location, self._raft.cluster_id, *shared, term=term, retention_ms=retention_ms)
        checkpoints = ReplicatedCheckpoints(machine, proposer, self._raft.barrier, self._copy, self._values, term)
        return MastersArchive(self._copy, checkpoints, *shared, term=term, retention_ms=retention_ms)

    def stale_archive(self) -> Archive:
        """Return an archive from which a follower can read jobs and their events. Raises FailedPrecondition."""
        location = self._location() if self._machine.state.storage.place else MASTERS
        if location not in self._stale:
            self._stale[location] = self._open(location, 0)
        self._stale[location].forget_old()
        return self._stale[location]

    @contextmanager
    def opened(self, term: int) -> Iterator[Archive]:
        """Open the archive of a term. Raises FailedPrecondition."""
        self.archive = self._open(self._location(), term)
        if isinstance(self.archive, MastersArchive) and self._config.metadata.url:
            log.warning("metadata_url_ignored", reason=IGNORED_URL)
        self._moved.clear()
        try:
            yield self.archive
        finally:
            if self._move is not None:
                self._move[2].cancel()
            if isinstance(self.archive, DatabaseArchive):
                self.archive.close()
            self.archive = self._move = None

    async def lead(self, archive: Archive) -> None:
        """Run the background tasks of a term. Return when the metadata has moved, which needs another archive."""
        works = archive.run(), self.backups.run(), self._decide_later(), self._release_files(self._raft.term)
        tasks = [asyncio.create_task(work) for work in works]
        try:
            await self._moved.wait()
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def _release_files(self, term: int) -> None:
        """Let the masters delete the files of writes that have failed, even if no other write follows."""
        while self._machine.state.storage.place == MASTERS:
            await asyncio.sleep(RELEASE_S)
            if self._values.is_used and (files_from := self._values.files_from(term)):
                with suppress(TiflowError):
                    await self._proposer.propose(SetStorage(MASTERS, "", files_from, MASTERS), term)

    async def _decide_later(self) -> None:
        """After an upgrade from format 2, move the contents of the leader's old SQLite file to all masters."""
        while not self._machine.state.storage.place:
            await asyncio.sleep(DECIDE_S)
            try:
                await self.decide()
                if self._machine.state.format >= SetStorage.since and not self._machine.state.storage.place:
                    await self._continue_move(MASTERS)
            except TiflowError as error:
                log.warning("metadata_move_failed", throttle="move", reason=str(error))

    async def move_metadata(self, request: api.MoveMetadata, caller: Caller) -> MoveInfo:
        await self._raft.barrier()
        check_format(SetStorage(MASTERS), self._machine.state.format)
        if self._move is not None and not self._move[2].done():
            return await self._continue_move(request.to)
        if request.to == self._location():
            return MoveInfo(done=True)
        if request.to != MASTERS:
            self._check_target(request.to)
        return await self._continue_move(request.to)

    def _check_target(self, url: str) -> None:
        try:
            backend = open_engine(url).dialect.name
        except InvalidArgument as error:
            raise InvalidArgument(
                f'to: must be "masters" or a URL{str(error).removeprefix("[metadata] url")}'
            ) from None
        if backend == "sqlite":
            raise InvalidArgument('to: a SQLite file is on one machine only; use "masters", which each have one')
        if self._location() != MASTERS:
            raise FailedPrecondition("the metadata is in another database; move it to the masters first")
        if self._config.metadata.url not in ("", url):
            raise FailedPrecondition("metadata.url of the leader names another database; use that URL, or remove it")

    async def _continue_move(self, to: str) -> MoveInfo:
        if self.archive is None:
            raise NotLeader(None)
        if self._move is None or (self._move[0] != to and self._move[2].done() and not self._moved.is_set()):
            move = Move(self._raft, self._machine, self._proposer, self.archive, self._copy, self._values)
            task = asyncio.create_task(move.run(self._location() if to == MASTERS else to))
            task.add_done_callback(partial(self._after_move, move))
            self._move = to, move, task
        target, move, task = current = self._move
        if target != to:
            raise Unavailable("another move of the metadata is in progress; wait for its end")
        await asyncio.wait([task], timeout=PROGRESS_S)
        if task.cancelled():
            raise NotLeader(None)
        if task.done() and (error := task.exception()) is not None:
            self._move = None if self._move is current else self._move
            raise error
        return MoveInfo(task.done(), move.jobs, move.checkpoints)

    def _after_move(self, move: Move, task: "asyncio.Task[None]") -> None:
        if task.cancelled():
            return
        if (error := task.exception()) is None:
            place = self._machine.state.storage.place
            log.warning("metadata_moved", to=place, archived_jobs=move.jobs, checkpoints=move.checkpoints)
            self._moved.set()
        else:
            log.warning("metadata_move_failed", throttle="move", reason=str(error))

    def backup_cluster(self, request: api.BackupCluster, caller: Caller) -> AsyncIterator[bytes]:
        parts = self._backup_parts(state_only=request.state_only)
        return as_file(parts) if request.as_file else parts

    async def _backup_parts(self, *, state_only: bool = False) -> AsyncGenerator[bytes, None]:
        """Yield the parts of a backup of the current state; see `backup_file`."""
        await self._raft.barrier()
        # no await in between: all describe the same state
        state, node, slices = self._machine.state, self._raft.status(), self._machine.snapshot()
        is_whole = not state_only and state.storage.place == MASTERS
        until, names = (state.archived, set(state.checkpoints.files)) if is_whole else (0, set())
        storage, position = state.storage, 0
        with self._values.kept(names):
            yield backup.head(backup.online(node, self._members))
            for data in slices:
                yield data
                await asyncio.sleep(0)
            for name in sorted(names):
                if (value := await self._values.find(name)) is None:  # all the rest still needs a backup
                    log.error("backup_incomplete", throttle="backup", reason=f"no master has the checkpoint {name}")
                for part in backup_file.value_parts(name, value or b""):
                    yield part
        while position < until:
            page = await self._copy.read(partial(ArchiveFile.read, after=position, until=until), until)
            if self._machine.state.storage != storage:
                raise Unavailable("the metadata was moved during the backup; try again")
            position = page.to
            for part in backup_file.page_parts(page):
                yield part

    # ---- other masters

    async def read_archive(self, request: api.ReadArchive, caller: Caller) -> AsyncIterator[bytes]:
        self._check_master(request.cluster_id, caller)
        for part in backup_file.chunks(msgpack.encode(await self._copy.answer(request.after))):
            yield part

    async def write_value(self, request: api.WriteValue, caller: Caller) -> None:
        self._check_master(request.cluster_id, caller)
        await self._values.receive(request.name, request.value)

    async def read_value(self, request: api.ReadValue, caller: Caller) -> bytes | None:
        self._check_master(request.cluster_id, caller)
        return await self._values.read_own(request.name)

    def _check_master(self, cluster_id: str, caller: Caller) -> None:
        if not (caller.forwarded and cluster_id and cluster_id == self._raft.cluster_id):
            raise PermissionDenied("only the other masters of this cluster may call this method")
