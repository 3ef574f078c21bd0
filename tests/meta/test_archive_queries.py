"""The time of a query does not depend on the size of a master's archive."""

import sqlite3
from contextlib import closing

import sqlalchemy as sa

from tiflow.meta.archive_file import ArchiveFile, Page

JOBS = 20_000
FILL = f"""
WITH RECURSIVE numbers(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers WHERE n < {JOBS})
INSERT INTO jobs
SELECT n, 'job-' || n, '', iif(n = 5, 'Failed', 'Finished'), 'command', x'', '', 0, 1, 1, 0, 0, 1, 1, 1, n
FROM numbers
"""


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
        assert archive.history.ended_uids("job-7", JOBS) == [7]
        assert archive.history.archived("job-7") is None
        assert archive.history.archived_revisions(range(100)) == {}

        assert 0 < len(instructions) < JOBS
