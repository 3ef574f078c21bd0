"""Reads the logs in an executor's data directory, as the next agent would find them if the executor died now."""

import shutil
import sqlite3
import tempfile
from contextlib import closing, suppress
from pathlib import Path

from tiflow.exec.data import layout, logs
from tiflow.exec.data.index import tables
from tiflow.exec.data.index.changes import ChangeQueue


def logs_in(data_dir: Path, job_uid: int | None = None) -> dict[str, str]:
    """Return the text of all logs by names such as "7/0.1.out", or of one job's logs by names such as "0.1.out"."""
    found = {}
    for job, task, attempt, stream, file_bytes, short_log in _rows(Path(layout.index_dir(str(data_dir)))):
        content = logs.Content.of_short_log(short_log)
        if file_bytes is not None:
            content = logs.Content.of_files(logs.log_path(str(data_dir), job, task, attempt, stream))
        text = b"".join(one.read(one.start, one.size) for one in content.segments).decode(errors="replace")
        name = logs.log_name(task, attempt, stream)
        if job_uid is None:
            found[f"{job}/{name}"] = text
        elif job == job_uid:
            found[name] = text
    return found


def _rows(index_dir: Path) -> list[tuple[int, int, int, str, int | None, bytes]]:
    with tempfile.TemporaryDirectory() as copy:
        _copy_at_rest(index_dir, copy)
        changes = ChangeQueue(copy)
        changes.recover()
        with closing(sqlite3.connect(f"{copy}/jobs.db")) as db:
            db.executescript(tables.SCHEMA)
            for batch in changes.take():
                tables.apply(db, batch, knows_all_directories=True)
            changes.close()
            return db.execute("SELECT job, task, attempt, stream, file_bytes, chunks FROM logs").fetchall()


def _copy_at_rest(directory: Path, copy: str) -> None:
    """The agent locks its index, so only a copy can be read. The copy is repeated if the index changes meanwhile."""

    def versions() -> list[tuple[Path, int, int]]:
        return [(path, path.stat().st_size, path.stat().st_mtime_ns) for path in sorted(directory.glob("*"))]

    while True:
        with suppress(FileNotFoundError):
            before = versions()
            for path, _, _ in before:
                shutil.copy(path, copy)
            if versions() == before:
                return
        for path in Path(copy).iterdir():
            path.unlink()
