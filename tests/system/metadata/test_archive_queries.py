"""A master's archive: what its queries cost, which jobs expire, and how its list of changes is bounded."""

import sqlite3
from contextlib import closing

import pytest
from msgspec.structs import replace

from tests.system.metadata.archives import append, record
from tests.system.metadata.conftest import listed
from tiflow.meta import archive_file
from tiflow.meta.archive_blobs import BlobFeed
from tiflow.meta.archive_expiry import Keep
from tiflow.meta.archive_file import ArchiveFile, ArchivePage, Extent
from tiflow.meta.records import JobRecord, SharedCode
from tiflow.meta.tables import JOB_ARCHIVES, JOB_CODE
from tiflow.meta.tables import JOBS as JOBS_OF_MIRROR
from tiflow.spec.data.blobs import Key, Use
from tiflow.spec.model import Blob

JOBS = 20_000
FILL = f"""
WITH RECURSIVE numbers(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers WHERE n < {JOBS})
INSERT INTO jobs
SELECT n, 'job-' || n, 'p', iif(n = 5, 'failed', 'succeeded'), 'command', 0, 1, 1, 0, 0, 1, 1, n, 0, '', 1, n, 1, x''
FROM numbers
"""


def blobs_of(archive):
    """Return each use of a blob with the end of its last job, as a new leader finds them."""
    feed, ends_ms = BlobFeed(), {}
    while not feed.is_complete:
        archive.read_blobs(feed)
    feed.is_closed = True
    for key, use, ended_at_ms, _ in feed.changes:
        ends_ms[key, use] = max(ends_ms.get((key, use), 0), ended_at_ms)
    return [(key, use, ended_at_ms) for (key, use), ended_at_ms in ends_ms.items()]


def test_old_jobs_expire_first_then_succeeded_jobs_then_the_others(tmp_path):
    with closing(ArchiveFile(tmp_path)) as archive:
        append(archive, record(1, "failed"), record(2, "canceled"), record(3), record(4, "failed"), record(5))

        def expirable(ended_before_ms, size_bytes_max, kept=(), limit=9):
            return list(archive.expirable(ended_before_ms, Keep(0, 0), size_bytes_max, kept, limit).chosen)

        assert expirable(0, 500) == []
        assert expirable(3, 500) == expirable(3, 300) == [2, 1]
        assert expirable(0, 499) == [3]
        assert expirable(0, 200) == [3, 5, 1]
        assert expirable(2, 0) == [1, 3, 5, 2, 4]
        assert expirable(0, 400, kept={3}) == [5]
        assert expirable(9, 0, limit=2) == [2, 1]
        assert (
            append(archive, record(1), JobRecord(2, is_deleted=True), JobRecord(9, is_deleted=True)).size_bytes == 400
        )


def test_failed_jobs_stay_longer_and_the_keep_of_a_job_wins(tmp_path):
    def with_keep(uid, state, until_ms):
        one = record(uid, state)
        return replace(one, job=replace(one.job, kept_until_ms=until_ms))

    with closing(ArchiveFile(tmp_path)) as archive:
        append(archive, record(1), record(2, "failed"), record(3, "canceled"))
        append(archive, with_keep(4, "failed", 20), with_keep(5, "succeeded", 2_000))

        def expired(now_ms):
            return sorted(archive.expirable(now_ms, Keep(100, 1_000), 500, (), 9).chosen)

        assert [expired(now_ms) for now_ms in (19, 20, 102, 1_004)] == [[], [4], [1, 4], [1, 2, 3, 4]]
        assert expired(2_000) == [1, 2, 3, 4, 5]


def test_a_project_does_not_expire_the_history_of_a_smaller_one(tmp_path):
    with closing(ArchiveFile(tmp_path)) as archive:
        append(archive, record(1), record(2), record(3, project="quiet"))
        append(archive, *(record(uid, "failed", "busy") for uid in range(4, 10)))

        assert list(archive.expirable(0, Keep(0, 0), 500, (), 9).chosen) == [4, 5, 6, 7]
        assert list(archive.expirable(0, Keep(0, 0), 500, range(4, 10), 9).chosen) == []
        append(archive, *(JobRecord(uid, is_deleted=True) for uid in range(4, 10)))
        assert list(archive.expirable(0, Keep(0, 0), 200, (), 9).chosen) == [1]


def test_each_write_drops_only_a_few_old_changes(tmp_path, monkeypatch):
    for name, value in {"HORIZON_STEP": 8, "SWEPT_MIN": 4, "SWEPT_PER_CHANGE": 0}.items():
        monkeypatch.setattr(archive_file, name, value)
    oldest = []
    with closing(ArchiveFile(tmp_path)) as archive:
        for uid in range(1, 11):
            extent = append(archive, record(uid), JobRecord(uid))
            oldest.append(archive.read(0, extent.position).changes[0][0])

    assert oldest[-4:] == [1, 5, 9, 9]


def test_changes_of_removed_jobs_are_dropped_and_a_master_that_needs_them_notices(tmp_path, monkeypatch):
    monkeypatch.setattr(archive_file, "HORIZON_STEP", 4)
    monkeypatch.setattr(archive_file, "DELETIONS_KEPT", 1)
    with closing(ArchiveFile(tmp_path)) as archive:
        append(archive, record(1))
        for uid in range(2, 8):
            extent = append(archive, record(uid), JobRecord(uid, is_deleted=uid < 4))
        page = archive.read(0, extent.position)
        assert archive.deletions(0, 9) == [3]

    assert (extent, page.horizon) == (Extent(13, 8, 100), 8)
    assert [number for number, _ in page.changes] == [1, 5, 9, 10, 11, 12, 13]
    assert [Extent(position).can_take(page) for position in (0, 7, 8)] == [True, False, True]
    assert [Extent(2, horizon).can_take(page) for horizon in (4, 8, 12)] == [False, True, False]


def test_code_is_stored_counted_and_sent_once_and_leaves_with_its_last_job(tmp_path):
    key = Key("p", Blob("1" * 64, 1))
    code = SharedCode("digest", "p", bytes(1_000), (key.blob,))
    (tmp_path / "copy").mkdir()
    with closing(ArchiveFile(tmp_path)) as archive, closing(ArchiveFile(tmp_path / "copy")) as copy:
        append(archive, record(1, code=code))
        assert append(archive, record(2, "failed", code=code), record(3, "failed")).size_bytes == 1_300
        page = archive.read(0, 3).for_sending()

        assert [one.code for _, one in page.changes] == [code, None, None]
        assert copy.write(page) == archive.extent()
        assert blobs_of(copy) == blobs_of(archive) == [(key, Use.SPARE, 1), (key, Use.RETRY, 2)]
        assert list(archive.expirable(0, Keep(0, 0), 500, (), 9).chosen) == [1, 2]
        assert append(archive, JobRecord(1)).size_bytes == 1_200
        assert append(archive, JobRecord(2)).size_bytes == 100
        assert blobs_of(archive) == []


def test_no_query_reads_all_jobs(tmp_path):
    with closing(ArchiveFile(tmp_path)) as archive:
        archive.write(ArchivePage(0, 1))
        with closing(sqlite3.connect(archive.path)) as connection, connection:
            connection.execute(FILL)
            connection.execute("INSERT INTO project_sizes VALUES ('p', ?)", (JOBS,))
            connection.execute("DELETE FROM term_index")
            connection.execute("INSERT INTO changes SELECT uid + 1, uid, 0 FROM jobs")
            connection.execute("UPDATE extent SET position = ?", (JOBS + 1,))
        while not archive.index_old_jobs():
            pass
        instructions: list[None] = []
        (used,) = archive._idle
        used.set_progress_handler(lambda: instructions.append(None), 1)

        def uids(**filters: object) -> list[int]:
            return [row.uid for row in listed(archive.history, 2, **filters)]

        assert uids() == uids(state=("succeeded",)) == [JOBS, JOBS - 1]
        assert uids(state=("failed",)) == uids(state=("failed",), before_uid=JOBS, after_uid=1) == [5]
        assert (uids(before_uid=7), uids(state=("succeeded",), before_uid=7)) == ([6, 5], [6, 4])
        assert uids(project=("p",)) == [JOBS, JOBS - 1]
        assert archive.uids_submitted(0, 9) == (1, JOBS)
        assert archive.history.find("job-7").uid == 7
        assert archive.history.changes([7]) == {7: 7}
        assert archive.deletions(0, 9) == []
        assert list(archive.expirable(3, Keep(0, 0), JOBS, (), 9).chosen) == [1, 2]
        assert list(archive.expirable(0, Keep(0, 0), JOBS - 2, (), 9).chosen) == [1, 2]

        assert 0 < len(instructions) < JOBS


def test_a_copy_of_an_archive_knows_the_blobs_of_its_jobs_and_what_was_lost(tmp_path):
    shared, result, old = (Key("p", Blob(digit * 64, 1)) for digit in "123")
    (tmp_path / "copy").mkdir()
    with closing(ArchiveFile(tmp_path)) as archive, closing(ArchiveFile(tmp_path / "copy")) as copy:
        archive.write(ArchivePage(0, 1, lost_at_ms=77))
        append(archive, replace(record(1), blobs=((old.blob, Use.RETRY),)))
        append(archive, *(replace(record(uid), blobs=((shared.blob, Use.SPARE),)) for uid in (2, 3, 4)))
        append(archive, replace(record(1), blobs=((result.blob, Use.RESULT),)), JobRecord(4, is_deleted=True))

        assert copy.write(archive.read(0, archive.extent().position)).lost_at_ms == 77
        assert blobs_of(copy) == blobs_of(archive) == [(shared, Use.SPARE, 3), (result, Use.RESULT, 1)]
        append(archive, replace(record(2), blobs=((old.blob, Use.RETRY),)))
        assert blobs_of(archive) == [(shared, Use.SPARE, 3), (result, Use.RESULT, 1), (old, Use.RETRY, 2)]


def test_the_archive_has_the_columns_of_the_metadata_database(tmp_path):
    with closing(ArchiveFile(tmp_path)) as archive:
        append(archive, record(1))
    with closing(sqlite3.connect(archive.path)) as connection:
        for table in JOBS_OF_MIRROR, JOB_ARCHIVES, JOB_CODE:
            columns = connection.execute("SELECT name FROM pragma_table_info(?)", [table.name])
            assert [name for (name,) in columns] == table.columns.keys()


def test_the_archive_of_a_newer_release_is_refused_but_not_taken_for_damaged(tmp_path):
    with closing(ArchiveFile(tmp_path)) as archive:
        append(archive, record(1))
    with closing(sqlite3.connect(archive.path)) as connection:
        connection.execute("PRAGMA user_version = 99")

    with closing(ArchiveFile(tmp_path)) as archive, pytest.raises(sqlite3.Error, match="upgrade this") as raised:
        archive.extent()
    assert not archive_file.is_damage(raised.value)


def test_a_write_that_fails_leaves_no_trace(tmp_path):
    with closing(ArchiveFile(tmp_path)) as archive:
        before = append(archive, record(1))
        with pytest.raises(sqlite3.Error):
            append(archive, JobRecord(1), record(2, project=None))

        assert archive.extent() == before
        assert [row.uid for row in archive.history.records([1]) if row.job] == [1]
        assert append(archive, record(2)).position == 2
