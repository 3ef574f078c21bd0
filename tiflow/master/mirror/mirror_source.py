"""Collects the changes that the projector writes to the metadata database.

Changes come from two places, and a batch has some of each:

- The archive lists its changes by number. A new database starts at number 0, which fills in all archived jobs.
- Each log entry of the term tells which jobs and receipts of the state have changed.

A job may move between the state and the archive at any time. Each move is a later change in one of the two, and the
projector writes one batch at a time, so the last write for a job always has its current version.

No job is written before its receipt. Otherwise a cluster that is rebuilt from the database would take a repeat of the
start for a new request, and run the job twice.
"""

import asyncio
from collections.abc import Iterable, Sequence
from hashlib import blake2b
from itertools import islice

from msgspec import msgpack

from tiflow.daemon.pacing import in_slices
from tiflow.master.archive import rows
from tiflow.master.archive.copy import ArchiveCopy
from tiflow.master.mirror import erasure
from tiflow.master.replica.machine import ReplicaMachine
from tiflow.meta.archive_file import ArchiveFile
from tiflow.meta.records import ChangeBatch, JobRecord, JobRow, Position, ReceiptRow
from tiflow.meta.sql import chunks
from tiflow.sched.actions.data.results import PAGE_BYTES
from tiflow.sched.actions.recovery.code import Rows
from tiflow.sched.machine import Applied
from tiflow.sched.state.cluster import History, Receipt

BATCH_JOBS = 100  #: jobs from the state in one batch; the event loop collects them without a pause
BATCH_BYTES = 8 << 20  #: approximate size of their arguments and results
BATCH_RECEIPTS = 500
#: Each write of a job includes its arguments, so the progress of a larger map is written only when the map ends, or
#: is paused, resumed or canceled.
PROGRESS_REQUEST_BYTES_MAX = 64 << 10


class MirrorSource:
    """Collects the changes to write to the metadata database in one term. `follow` must receive each log entry."""

    def __init__(self, machine: ReplicaMachine, copy: ArchiveCopy) -> None:
        self._machine = machine
        self._copy = copy
        # A job or a receipt is forgotten when it leaves the state, so these do not grow during an outage.
        self._jobs: dict[int, None] = {}  #: the uids of the jobs that must be written, the oldest change first
        self._clients: dict[str, None] = {}  #: the same for receipts
        self._sent_jobs: list[int] = []  #: the uids in the batch that is being written
        self._sent_clients: list[str] = []

    @property
    def unwritten(self) -> int:
        """The number of jobs and receipts that have changed, and are not written yet."""
        return len(self._jobs) + len(self._clients) + len(self._sent_jobs) + len(self._sent_clients)

    def follow(self, applied: Applied) -> None:
        changes = applied.changes
        for uid, _, call in changes.get("calls", ()):
            if call is None:
                self._jobs.pop(uid, None)  # the archive has a change for a job that leaves the state
            elif call.request.id:
                self._jobs[uid] = None
        for uid, _, _ in changes.get("maps", ()):
            call = self._machine.state.calls.get(uid)
            if call is not None and call.request.id and call.request_bytes <= PROGRESS_REQUEST_BYTES_MAX:
                self._jobs[uid] = None
        for client, _, receipt in changes.get("receipts", ()):
            if receipt is None:
                self._clients.pop(client, None)
            elif not receipt.is_of_outbox:  # they would displace other receipts in a rebuild
                self._clients[client] = None

    # ---- the methods of `projector.ChangeSource`

    def position(self) -> Position:
        state = self._machine.state
        return Position(state.revision, state.cluster_row.archive_changes)

    def histories(self) -> tuple[History, ...]:
        return self._machine.state.cluster_row.histories

    def origin(self) -> str:
        return self._machine.state.cluster_row.origin

    def erase(self, records: Iterable[JobRecord]) -> tuple[JobRecord, ...]:
        return erasure.erase_arguments(records)

    async def batch(self, after: Position) -> ChangeBatch:
        self._jobs |= dict.fromkeys(self._sent_jobs)
        self._clients |= dict.fromkeys(self._sent_clients)
        self._sent_jobs, self._sent_clients = [], []
        until = self.position().archived
        archived = after.archived
        records: list[JobRecord] = []
        if len(self._clients) <= BATCH_RECEIPTS:
            archived, records = await self._from_archive(after.archived, until)

        # No await follows until the rows are collected, so they all describe the same state.
        state = self._machine.state
        revision, next_uid = state.revision, state.next_uid
        # Only a deletion removes a job from the database; an expiry does not.
        records = [one for one in records if one.is_deleted or (one.job is not None and one.uid not in state.calls)]
        receipts = self._take_receipts()
        jobs = [] if self._clients else self._take_jobs()
        receipts_from_ms = state.index.receipts.first[0] if receipts else 0
        is_cut = archived < until or bool(self._jobs or self._clients)

        packed: tuple[JobRecord, ...] = ()
        if records or jobs:
            packed = await asyncio.to_thread(_records_of, records, jobs)
        return ChangeBatch(
            revision, archived, packed, tuple(map(_row_of, receipts)), receipts_from_ms, is_cut, next_uid
        )

    def note_written(self) -> None:
        self._sent_jobs, self._sent_clients = [], []

    def write_again(self, uids: Iterable[int]) -> None:
        self._jobs |= dict.fromkeys(uids)

    def begin_comparison(self) -> list[int]:
        state = self._machine.state
        self._clients |= dict.fromkeys(client for client, one in state.receipts.items() if not one.is_of_outbox)
        return list(state.index.jobs.values())

    async def checksums(self, uids: Sequence[int]) -> dict[int, int]:
        jobs = list(filter(None, map(self._machine.state.calls.get, uids)))
        return await asyncio.to_thread(lambda: {job.uid: rows.checksum_of(job) for job in jobs})

    async def unknown(self, uids: Sequence[int]) -> list[int]:
        others: list[int] = []
        async for part in in_slices(chunks(uids)):
            others += [uid for uid in part if uid not in self._machine.state.calls]
        if not others or not self.position().archived:
            return others
        archived = await self._copy.read(lambda file: file.history.changes(others))
        return [uid for uid in others if uid not in archived]

    # ---- parts of a batch

    async def _from_archive(self, after: int, until: int) -> tuple[int, list[JobRecord]]:
        """Read the next changes, and the archived jobs that must be written again. Return the new position too."""
        wanted = [uid for uid in islice(self._jobs, BATCH_JOBS) if uid not in self._machine.state.calls]
        if not until:
            self._mark_sent(wanted)
            return after, []
        if not wanted and after >= until:
            return after, []

        def read(file: ArchiveFile) -> tuple[int, list[JobRecord], list[JobRecord]]:
            page = file.read(after, until)
            return page.to, [record for _, record in page.changes], file.history.records(wanted)

        position, changed, again = await self._copy.read(read)
        self._mark_sent([record.uid for record in again if record.uid not in self._machine.state.calls])
        return position, changed + again

    def _take_jobs(self) -> list[tuple[JobRow, Rows]]:
        state, jobs, size_bytes = self._machine.state, [], 0
        for job in filter(None, map(state.calls.get, islice(self._jobs, BATCH_JOBS))):
            if size_bytes >= BATCH_BYTES:
                break
            some_rows = rows.rows_for_mirror(state, job)
            jobs.append((rows.job_row(state, job), some_rows))
            size_bytes += job.request_bytes + PAGE_BYTES * len(some_rows.get("pages", ()))
        self._mark_sent([row.uid for row, _ in jobs])
        return jobs

    def _mark_sent(self, uids: list[int]) -> None:
        self._sent_jobs += uids
        for uid in uids:
            self._jobs.pop(uid, None)

    def _take_receipts(self) -> list[Receipt]:
        self._sent_clients = list(islice(self._clients, BATCH_RECEIPTS))
        for client in self._sent_clients:
            del self._clients[client]
        return list(filter(None, map(self._machine.state.receipts.get, self._sent_clients)))


def _records_of(archived: list[JobRecord], jobs: list[tuple[JobRow, Rows]]) -> tuple[JobRecord, ...]:
    packer = rows.RecordPacker()
    records = [record if record.job is None else rows.archived_for_mirror(record) for record in archived]
    return (*records, *(packer.for_mirror(row, some_rows) for row, some_rows in jobs))


def _row_of(receipt: Receipt) -> ReceiptRow:
    client = blake2b(receipt.client.encode(), digest_size=16).hexdigest()
    return ReceiptRow(client, receipt.check_at_ms, msgpack.encode(receipt))
