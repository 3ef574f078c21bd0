"""The time of a query does not depend on the size of a master's archive."""

import sqlite3
from contextlib import closing

import sqlalchemy as sa

from tiflow.meta.archive_file import ArchiveFile, Page
from tiflow.meta.job_records import JobRecord
from tiflow.meta.records import EventRow

JOBS = 20_000
FILL = f"""
WITH RECURSIVE numbers(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers WHERE n < {JOBS})
INSERT INTO jobs
SELECT n, 'job-' || n, '', iif(n = 5, 'Failed', 'Finished'), 'command', x'', '', 0, 1, 1, 0, 0, 1, 1, 1, n, NULL
FROM numbers
"""


def test_a_change_that_adds_events_is_read_without_the_other_rows_of_its_job(tmp_path):
    changes = tuple((at, JobRecord(7, events=(EventRow(7, at, 1, 0, "paused", ""),))) for at in (1, 2, 3))
    with closing(ArchiveFile(tmp_path)) as archive:
        archive.write(Page(0, 4, (*changes, (4, JobRecord(7, body=b"large")))))

        assert archive.read(0, 3) == Page(0, 3, changes)


def test_a_job_that_was_imported_in_parts_is_read_once(tmp_path):
    with closing(ArchiveFile(tmp_path)) as archive:
        archive.write(Page(0, 3, tuple((at + 1, JobRecord(7, body=b"x", offset=at)) for at in range(3))))

        assert archive.read(0, 3) == Page(0, 3, ((3, JobRecord(7, body=b"xxx")),))


def test_no_query_reads_all_jobs(tmp_path):
    with closing(ArchiveFile(tmp_path)) as archive:
        archive.write(Page(0, 1))
        with closing(sqlite3.connect(archive.path)) as connection, connection:
            connection.execute(FILL)
        instructions: list[None] = []

        @sa.event.listens_for(archive._engine, "checkout")
        def count_instructions(connection: sqlite3.Connection, *_: object) -> None:
            connection.set_progress_handler(lambda: instructions.append(None), 1)

        def uids(**filters: object) -> list[int]:
            return [row.uid for row in archive.history.list_jobs(2, ended_only=True, **filters)]

        assert uids() == uids(state="Finished") == [JOBS, JOBS - 1]
        assert uids(state="Failed") == uids(state="Failed", before_uid=JOBS, after_uid=1) == [5]
        assert (uids(before_uid=7), uids(state="Finished", before_uid=7)) == ([6, 5], [6, 4])
        assert [job.uid for job in archive.history.ended("job-7")] == [7]
        assert archive.history.archived("job-7") is None
        assert archive.history.archived_revisions(range(100)) == {}

        assert 0 < len(instructions) < JOBS
