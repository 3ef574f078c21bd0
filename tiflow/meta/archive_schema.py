"""The tables of a master's archive. The metadata database has the first three too; see `tables`.

Both databases also have the tables of `job_terms`.
"""

import sqlite3
from typing import Final

VERSION: Final = 1  #: stored as the `user_version` of the file, which is 0 in a new file
PERIOD_MS: Final = 600_000

_STATEMENTS: Final = (
    """CREATE TABLE jobs (
        uid INTEGER PRIMARY KEY,
        id TEXT NOT NULL,
        project TEXT NOT NULL,
        state TEXT NOT NULL,
        type TEXT NOT NULL,
        priority INTEGER NOT NULL,
        total INTEGER NOT NULL,
        succeeded INTEGER NOT NULL,
        failed INTEGER NOT NULL,
        canceled INTEGER NOT NULL,
        submitted_at_ms INTEGER NOT NULL,
        started_at_ms INTEGER NOT NULL,
        ended_at_ms INTEGER NOT NULL,
        kept_until_ms INTEGER NOT NULL,
        code TEXT NOT NULL,
        checksum INTEGER NOT NULL,
        change INTEGER NOT NULL,
        archived_bytes INTEGER NOT NULL,
        info BLOB
    )""",
    "CREATE INDEX jobs_by_id ON jobs (id)",
    "CREATE INDEX jobs_by_state ON jobs (state)",
    "CREATE INDEX jobs_by_code ON jobs (code)",
    "CREATE INDEX jobs_by_expiry ON jobs (kept_until_ms, state, ended_at_ms)",
    "CREATE INDEX jobs_by_project ON jobs (project, state, ended_at_ms)",
    # The range of the uids that were submitted in each period of PERIOD_MS, so that a search by time can skip all
    # other jobs. Uids alone would not do, because clocks can go back. Rows stay longer than their jobs.
    "CREATE TABLE periods (number INTEGER PRIMARY KEY, lowest_uid INTEGER NOT NULL, highest_uid INTEGER NOT NULL)",
    f"""CREATE TRIGGER extend_period AFTER INSERT ON jobs BEGIN
        INSERT INTO periods VALUES (new.submitted_at_ms / {PERIOD_MS}, new.uid, new.uid) ON CONFLICT (number)
        DO UPDATE SET lowest_uid = min(lowest_uid, new.uid), highest_uid = max(highest_uid, new.uid);
    END""",
    """CREATE TABLE job_archives (
        uid INTEGER NOT NULL,
        part INTEGER NOT NULL,
        body BLOB NOT NULL,
        PRIMARY KEY (uid, part)
    )""",
    """CREATE TABLE job_code (
        digest TEXT NOT NULL PRIMARY KEY,
        project TEXT NOT NULL,
        blobs BLOB NOT NULL,
        body BLOB NOT NULL
    )""",
    # A single row with the fields of `Extent`. The table is empty before the first write.
    """CREATE TABLE extent (
        position INTEGER NOT NULL,
        horizon INTEGER NOT NULL,
        size_bytes INTEGER NOT NULL,
        lost_at_ms INTEGER NOT NULL
    )""",
    # The size of the jobs and the code of each project.
    "CREATE TABLE project_sizes (project TEXT NOT NULL PRIMARY KEY, size_bytes INTEGER NOT NULL)",
    # The blobs of each job (`JobRecord.blobs`). Rows are sorted by blob, the order in which the leader reads them.
    """CREATE TABLE job_blobs (
        project TEXT,
        sha256 TEXT,
        size_bytes INTEGER,
        use INTEGER,
        uid INTEGER,
        ended_at_ms INTEGER NOT NULL,
        PRIMARY KEY (project, sha256, size_bytes, use, uid)
    ) WITHOUT ROWID""",
    "CREATE INDEX blobs_by_job ON job_blobs (uid)",
    # When the last job ended that uses the blobs of some code in a certain way. A row stays as long as its code.
    """CREATE TABLE code_uses (
        digest TEXT NOT NULL,
        use INTEGER NOT NULL,
        ended_at_ms INTEGER NOT NULL,
        PRIMARY KEY (digest, use)
    )""",
    "CREATE TABLE changes (number INTEGER PRIMARY KEY, uid INTEGER NOT NULL, is_deleted INTEGER NOT NULL)",
    # Only a query with exactly this condition uses the index.
    "CREATE INDEX deletions ON changes (number, uid) WHERE is_deleted",
    f"PRAGMA user_version = {VERSION}",
)


class ArchiveConnection(sqlite3.Connection):
    is_sqlite = True


def ensure(connection: sqlite3.Connection) -> None:
    """Create the tables in a new file. Call this within a transaction. Raises sqlite3.Error."""
    (version,) = connection.execute("PRAGMA user_version").fetchone()
    if version == 0:
        for statement in _STATEMENTS:
            connection.execute(statement)
    elif version != VERSION:
        raise sqlite3.DatabaseError(
            f"the archive has schema {version}, but this release only knows {VERSION}; upgrade this master"
        )
