"""Moves archived jobs and checkpoints between the masters and a database, while jobs run.

The leader copies, and one command switches the cluster. Until then the old place is complete and in use, so a move
that fails, or whose leader does, changes nothing. No job is archived during a move, and requests for checkpoints wait
during its last step.
"""

import asyncio
from collections.abc import Iterator
from contextlib import suppress
from functools import partial

from msgspec import msgpack
from msgspec.structs import replace
from sqlalchemy.exc import SQLAlchemyError

from tiflow.base.parts import in_parts
from tiflow.errors import FailedPrecondition, TiflowError
from tiflow.master.archive.archive import BEHIND_MAX, Archive
from tiflow.master.archive.checkpoints import ReplicatedCheckpoints
from tiflow.master.archive.copy import ArchiveCopy
from tiflow.master.archive.rows import StateSource
from tiflow.master.archive.values import Values
from tiflow.master.replica.proposer import Proposer
from tiflow.meta.archive_file import ArchiveFile
from tiflow.meta.job_records import PAGE_BYTES, PAGE_JOBS, JobRecord
from tiflow.meta.moving import Source, Target
from tiflow.meta.schema import NewerSchema
from tiflow.meta.tables import open_engine, reason, shown
from tiflow.raft.node import RaftNode
from tiflow.sched.apply.checkpoints import IMPORTED
from tiflow.sched.apply.machine import Machine
from tiflow.sched.state.commands import ImportJobs, SetStorage, WriteCheckpoints
from tiflow.sched.state.model import DATABASE, MASTERS

EVENTS_PER_PART = 400


class Move:
    """One move, in the current term, from `archive`."""

    def __init__(
        self,
        raft: RaftNode,
        machine: Machine,
        proposer: Proposer,
        archive: Archive,
        copy: ArchiveCopy,
        values: Values,
    ) -> None:
        self.jobs = self.checkpoints = 0  #: copied so far
        self._raft = raft
        self._machine = machine
        self._propose = partial(proposer.propose, term=raft.term)
        self._from = machine.state.storage.place
        self._archive = archive
        self._copy = copy
        self._values = values
        self._write = ReplicatedCheckpoints(machine, proposer, raft.barrier, copy, values, raft.term).write
        self._position = self._revision = 0  #: of the archive and of the state, up to which a database has them

    async def run(self, url: str) -> None:
        """Move to the database with this URL if the masters have the metadata, otherwise from it. Raises
        TiflowError."""
        engine, cluster_id = open_engine(url), self._raft.cluster_id
        try:
            await self._archive.changes.close()
            if self._from == MASTERS:
                await self._to_database(Target(engine, cluster_id), url)
            else:
                await self._to_masters(Source(engine, cluster_id))
        except Exception as error:
            self._archive.changes.is_open = self._archive.requests.is_open = True
            with suppress(TiflowError):
                await self._set_storage(self._from)  # drops what was imported
            if isinstance(error, TiflowError) and not isinstance(error, NewerSchema):
                raise
            # for wrong options in the URL, the driver raises errors of any type
            raise FailedPrecondition(f"{shown(engine.url)}: {reason(error)}; nothing has been moved") from None
        finally:
            engine.dispose()

    async def _set_storage(self, place: str, url: str = "") -> None:
        await self._propose(SetStorage(place, url, self._values.files_from(self._raft.term), self._from))

    # ---- to a database

    async def _to_database(self, target: Target, url: str) -> None:
        await asyncio.to_thread(target.inspect)
        await self._set_storage(MASTERS)  # proves that no other leader has moved it before `inspect`
        await asyncio.to_thread(target.claim)
        await self._export_jobs(target)
        await self._archive.requests.close()
        await self._set_storage(MASTERS)  # is applied after the writes whose callers have given up
        await self._export_jobs(target)
        table = self._machine.state.checkpoints
        with self._values.kept(set(table.files)):
            for uid, job in list(table.jobs.items()):
                for part in in_parts(list(job.values.values()), lambda one: one.size, PAGE_BYTES, PAGE_JOBS):
                    saved = [
                        replace(one, value=await self._values.read(one.file)) if one.file else one for one in part
                    ]
                    await asyncio.to_thread(target.write, [JobRecord(uid, checkpoints=tuple(saved))])
                    self.checkpoints += len(saved)
                await asyncio.to_thread(target.write_fences, uid, dict(job.fences))
        await self._export_jobs(target)
        await asyncio.to_thread(target.complete)
        await self._set_storage(DATABASE, url)

    async def _export_jobs(self, target: Target) -> None:
        """Write what has changed since the last call: the archive, and then the jobs in the state."""
        until, revision = self._machine.state.archived, self._machine.state.revision
        while self._position < until:
            page = await self._copy.read(partial(ArchiveFile.read, after=self._position, until=until))
            in_state = self._machine.state.job_ids  # of a job that was unarchived, only the events are current
            records = [
                JobRecord(one.uid, events=one.events) if one.uid in in_state else one for _, one in page.changes
            ]
            await asyncio.to_thread(target.write, records)
            self._position = page.to
            self.jobs += sum(record.job is not None for _, record in page.changes)
        source = StateSource(self._machine, self._raft.cluster_id)
        while self._revision < revision:
            batch = source.batch(self._revision, PAGE_JOBS)
            if await asyncio.to_thread(target.store.advance, self._revision, batch) is None:
                raise FailedPrecondition("another master has begun to use the database")
            self._revision = batch.to

    # ---- to the masters

    async def _to_masters(self, source: Source) -> None:
        after_uid = 0
        with_checkpoints = await asyncio.to_thread(source.jobs_with_checkpoints)
        await self._set_storage(self._from)  # drops what an earlier move has imported
        while records := await asyncio.to_thread(source.records, after_uid):
            after_uid, parts = records[-1].uid, []
            for record in records:
                if record.uid in self._machine.state.job_ids:
                    record = JobRecord(record.uid, events=record.events)  # the state has all the rest
                else:
                    self.jobs += 1
                    if record.uid in with_checkpoints:
                        await self._import_checkpoints(source, record.uid)
                parts += [(record.uid, msgpack.encode(part)) for part in _parts_of(record)]
            for some in in_parts(parts, lambda part: len(part[1]), PAGE_BYTES):
                await self._propose(ImportJobs(tuple(some)))
            await self._wait_for_disk()
        await self._archive.requests.close()
        for uid in sorted(await asyncio.to_thread(source.jobs_with_checkpoints)):
            if uid in self._machine.state.job_ids:
                await self._import_checkpoints(source, uid)
        await self._set_storage(MASTERS)
        with suppress(SQLAlchemyError):
            await asyncio.to_thread(source.abandon, self._machine.state.revision)

    async def _import_checkpoints(self, source: Source, uid: int) -> None:
        after_key = ""
        while saved := await asyncio.to_thread(source.checkpoints, uid, after_key):
            await self._write(WriteCheckpoints(uid, IMPORTED, 0, tuple(saved)))
            after_key = saved[-1].key
            self.checkpoints += len(saved)
        await self._write(WriteCheckpoints(uid, IMPORTED, 0, fences=await asyncio.to_thread(source.fences, uid)))

    async def _wait_for_disk(self) -> None:
        while self._copy.behind > BEHIND_MAX:
            if self._copy.error:
                raise FailedPrecondition(f"the leader cannot write its archive: {self._copy.error}")
            await asyncio.sleep(0.05)


def _parts_of(record: JobRecord) -> Iterator[JobRecord]:
    """Split a record, so that each part fits into an entry of the log."""
    yield replace(record, events=record.events[:EVENTS_PER_PART], body=record.body[:PAGE_BYTES])
    for at in range(EVENTS_PER_PART, len(record.events), EVENTS_PER_PART):
        yield JobRecord(record.uid, events=record.events[at : at + EVENTS_PER_PART])
    for at in range(PAGE_BYTES, len(record.body), PAGE_BYTES):
        yield JobRecord(record.uid, body=record.body[at : at + PAGE_BYTES], offset=at)
