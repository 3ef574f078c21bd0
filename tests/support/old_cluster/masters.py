"""Writes the copies into the replicated state and into the archives of stopped masters."""

import shutil
import zlib
from collections.abc import Iterator, Sequence
from contextlib import closing
from itertools import groupby, islice
from operator import attrgetter
from pathlib import Path

from msgspec import Raw, msgpack
from msgspec.structs import replace

from tests.support.old_cluster.copies import Copier, Copy, Original, Plan, version_of
from tests.support.old_cluster.originals import APP, ENDED_KINDS, WAITING_KINDS
from tiflow.master.archive import rows
from tiflow.master.translation.blobs import CODE_TABLES
from tiflow.meta.archive_file import FILE_NAME, ArchiveFile, ArchivePage
from tiflow.meta.archive_schema import ArchiveConnection
from tiflow.meta.records import JobRecord
from tiflow.sched.actions.archive import count_archived, counted_as
from tiflow.sched.actions.recovery.code import Rows
from tiflow.sched.machine import ArchiveUpdate
from tiflow.sched.state.cluster import ArchiveChange
from tiflow.sched.state.state import State
from tiflow.sched.state.table import Table

PAGE_JOBS = 2_000


def record_of(job_rows: Rows, change: int = 1) -> JobRecord:
    """Return what a master writes to its archive for a job."""
    (job,) = job_rows["calls"]
    return rows.RecordPacker().for_archive(ArchiveUpdate(ArchiveChange(change, job.uid, "store"), job_rows))


def _own_rows(job_rows: Rows) -> Rows:
    return {name: some for name, some in job_rows.items() if name not in CODE_TABLES}


def _decode(table: Table, data: bytes) -> list:
    return [row for _, _, row in table.decode(Raw(data))]


def _with_version(state: State, some_rows: Rows, old: str, deploy: int) -> Rows:
    """Return the rows as they would be if a generated deploy had made the version `old`."""
    changed = {}
    for name, some in some_rows.items():
        table = state.tables[name]
        data = bytes(table.encode_rows(some))
        changed[name] = _decode(table, data.replace(old.encode(), version_of(deploy).encode()))
    return changed


def _by_deploy(state: State, plan: Plan, kinds: Sequence[str]) -> Iterator[tuple[dict[str, Original], list[Copy]]]:
    """For each deploy, yield the originals with the version of that deploy, and the copies that are made of them."""
    version = _real_version(plan)
    for deploy, copies in groupby(plan.copies(kinds), attrgetter("deploy")):
        originals = {}
        for kind in kinds:
            original = plan.originals[kind]
            originals[kind] = replace(original, rows=_with_version(state, original.rows, version, deploy))
        yield originals, list(copies)


def _real_version(plan: Plan) -> str:
    return plan.originals["sleeping"].rows["calls"][0].version


# ---- the replicated state


def add_deploys(state: State, plan: Plan) -> None:
    """Put the generated deploys before the real ones."""
    real = sorted(state.deploys.values(), key=attrgetter("number"))
    history = []
    for deploy in range(plan.deploys):
        at_ms = plan.deployed_at_ms(deploy)
        history.append(replace(real[-1], version=version_of(deploy), previous=version_of(deploy - 1), at_ms=at_ms))
    history.append(replace(real[0], previous=history[-1].version))
    history += real[1:]

    for row in real:
        state.deploys.delete((APP, row.number))
    for number, row in list(enumerate(history, 1))[-state.bounds.deploys_kept :]:
        state.deploys.put(replace(row, number=number))
    state.apps.put(replace(state.apps[APP], deploy_count=len(history)))


def add_waiting_jobs(state: State, plan: Plan) -> None:
    """Add the waiting copies, and the versions that they keep. The indexes of the state do not follow."""
    for originals, copies in _by_deploy(state, plan, WAITING_KINDS):
        if any(copy.kind == "sleeping" for copy in copies):
            _add_release(state, plan, copies[0].deploy)
        for kind, original in originals.items():
            _add_copies(state, original, [copy for copy in copies if copy.kind == kind])


def _add_release(state: State, plan: Plan, deploy: int) -> None:
    version = _real_version(plan)
    # The leader checks each hour whether an old release is still needed, and these checks are spread over the hour.
    check_at_ms = state.clock.now_ms + state.bounds.unused_kept_ms * (deploy + 1) // plan.deploys
    release = replace(state.releases[APP, version], at_ms=plan.deployed_at_ms(deploy), check_at_ms=check_at_ms)
    templates = [state.templates[name, version] for name in release.functions]
    for name, some in _with_version(state, {"templates": templates, "releases": [release]}, version, deploy).items():
        for row in some:
            state.tables[name].put(row)


def _add_copies(state: State, original: Original, copies: list[Copy]) -> None:
    all_edits = list(map(Copier(original).edits, copies))
    for name, some in _own_rows(original.rows).items():
        table = state.tables[name]
        data = bytes(table.encode_rows(some))
        for edits in all_edits:
            table.load(table.decode(Raw(edits.apply(data))))


# ---- the archive


class _UnsafeArchiveFile(ArchiveFile):
    """Writes each page once and never syncs, because nobody needs the file after a crash."""

    def _connect(self) -> ArchiveConnection:
        connection = super()._connect()
        connection.executescript("PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF; PRAGMA cache_size = -200000")
        return connection


class _RecordCopier:
    def __init__(self, original: Original) -> None:
        self._copier = Copier(original)
        self._record = record_of(original.rows)
        self._body = msgpack.encode(_own_rows(original.rows))
        call = msgpack.encode(original.rows["calls"][0])
        start = self._body.index(call)
        self._call = slice(start, start + len(call))  #: within the body

    def record(self, copy: Copy, change: int) -> JobRecord:
        old, edits = self._record, self._copier.edits(copy)
        shift_ms = copy.submitted_at_ms - old.job.submitted_at_ms
        body = edits.apply(self._body)
        packed = rows.pack(Raw(body))
        job = replace(
            old.job,
            uid=copy.uid,
            id=edits.job_id,
            submitted_at_ms=copy.submitted_at_ms,
            started_at_ms=old.job.started_at_ms + shift_ms,
            ended_at_ms=old.job.ended_at_ms + shift_ms,
            checksum=zlib.crc32(body[self._call]) + 1,
            change=change,
            archived_bytes=old.job.archived_bytes - len(old.body) + len(packed),
            info=edits.apply(old.job.info),
        )
        blobs = tuple((blob._replace(sha256=edits.digest), use) for blob, use in old.blobs)
        return replace(old, uid=copy.uid, job=job, body=packed, blobs=blobs)


def add_archived_jobs(state: State, plan: Plan, raft_directories: Sequence[Path]) -> None:
    """Write the copies that have ended to the archives, and count them in the state."""
    first, *others = raft_directories
    position = state.cluster_row.archive_changes
    changes = _changes(state, plan, position)
    with closing(_UnsafeArchiveFile(first)) as file:
        while page := tuple(islice(changes, PAGE_JOBS)):
            position = file.write(ArchivePage(position, position + len(page), page)).position
    for directory in others:
        for path in directory.glob(f"{FILE_NAME}*"):
            path.unlink()
        shutil.copy(first / FILE_NAME, directory)

    total = state.cluster_row.archived_total + position - state.cluster_row.archive_changes
    state.cluster.put(replace(state.cluster_row, archive_changes=position, archived_total=total))
    for kind in ENDED_KINDS:
        (job,) = plan.originals[kind].rows["calls"]
        count_archived(state, counted_as(state, job), plan.counts[kind])


def _changes(state: State, plan: Plan, number: int) -> Iterator[tuple[int, JobRecord]]:
    """Yield the changes that follow the change with this number."""
    for originals, copies in _by_deploy(state, plan, ENDED_KINDS):
        copiers = {kind: _RecordCopier(original) for kind, original in originals.items()}
        for copy in copies:
            number += 1
            yield number, copiers[copy.kind].record(copy, number)
