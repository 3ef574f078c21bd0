"""Writes what the copies have left on a stopped executor, and the masters' copies of their large results."""

import os
import shutil
import sqlite3
from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from hashlib import sha256
from itertools import cycle, islice
from pathlib import Path

from tests.support.old_cluster.copies import Copy, Plan, blob_of
from tests.support.old_cluster.index import apply_changes, history_in
from tests.support.old_cluster.originals import ENDED_KINDS
from tiflow.exec.data import layout, logs
from tiflow.exec.data.index.changes import Change, LogKey, Stored, Written
from tiflow.spec.model import DEFAULT_PROJECT
from tiflow.store.files import BlobFiles


def blob_directory(data_dir: Path) -> Path:
    """Return the directory in which an executor has the blobs of the app's project."""
    (directory,) = data_dir.glob(f"public/blobs/{DEFAULT_PROJECT}.*")
    return directory


def _master_blob_directory(data_dir: Path, history: str) -> Path:
    """Return the same directory of a master, which may not have received any blob yet."""
    files = BlobFiles(str(data_dir / "blobs"), reserve_bytes=0)
    files.open([history])
    files.make_directory(DEFAULT_PROJECT)
    return Path(files.directory(DEFAULT_PROJECT))


def add_results(plan: Plan, data_dir: Path, master_dirs: Sequence[Path]) -> None:
    """Store each large result on the executor and on one of the masters, as hard links where that is possible."""
    original = plan.originals["render"]
    own_blobs = blob_directory(data_dir)
    history = own_blobs.name.rpartition(".")[2]
    masters = [_master_blob_directory(directory, history) for directory in master_dirs]
    is_one_disk = len({directory.stat().st_dev for directory in (own_blobs, *masters)}) == 1
    duplicate = os.link if is_one_disk else shutil.copy
    has_result_file = os.path.exists(layout.result_path(str(data_dir), original.rows["calls"][0].uid, 0, 1))
    for copy, other_blobs in zip(plan.copies(["render"]), cycle(masters)):
        data = blob_of(original, copy)
        path = own_blobs / sha256(data).hexdigest()
        path.write_bytes(data)
        path.chmod(0o444)
        duplicate(path, other_blobs / path.name)
        if has_result_file:
            result = layout.result_path(str(data_dir), copy.uid, 0, 1)
            os.mkdir(os.path.dirname(result))
            os.link(path, result)


def add_logs(plan: Plan, data_dir: Path, count: int) -> None:
    """Give the newest jobs their logs, and tell the index about the files of `add_results`."""
    apply_changes(data_dir, _changes_of_index(plan, data_dir, history_in(data_dir), count))


def _changes_of_index(plan: Plan, data_dir: Path, history: int, log_count: int) -> Iterator[Change]:
    for copy in plan.copies(["render"]):
        with suppress(FileNotFoundError):
            status = os.stat(layout.result_path(str(data_dir), copy.uid, 0, 1))
            yield Stored(copy.uid, DEFAULT_PROJECT, status.st_blocks * 512)
    for copy in _newest(plan, log_count):
        for stream, data in plan.originals[copy.kind].logs.items():
            key, at_ms = LogKey(copy.uid, history, 0, 1, stream), copy.submitted_at_ms
            yield Written(key, at_ms, logs.chunk(data, at_ms))


def add_attempts(plan: Plan, data_dir: Path, count: int) -> None:
    """Give the newest jobs their rows in `attempts.db`."""
    with closing(sqlite3.connect(data_dir / "attempts.db")) as database, database:
        database.row_factory = sqlite3.Row
        real = database.execute("SELECT * FROM attempts").fetchall()
        by_job = {row["job"]: dict(row) for row in real}
        insert = f"INSERT INTO attempts VALUES ({', '.join('?' * len(real[0]))})"
        database.execute("DELETE FROM attempts")  # the order of the rows decides which are dropped first
        database.executemany(insert, (_attempt_of(plan, by_job, copy) for copy in _newest(plan, count)))
        database.executemany(insert, real)


def _attempt_of(plan: Plan, by_job: dict[int, dict], copy: Copy) -> list[object]:
    (job,) = plan.originals[copy.kind].rows["calls"]
    row = by_job[job.uid] | {"job": copy.uid}
    for column in "placed_ms", "started_ms", "ended_ms":
        row[column] += copy.submitted_at_ms - job.submitted_at_ms
    return list(row.values())


def _newest(plan: Plan, count: int) -> Iterator[Copy]:
    ended = sum(plan.counts[kind] for kind in ENDED_KINDS)
    return islice(plan.copies(ENDED_KINDS), max(0, ended - count), None)
