"""Adds short logs and the directories of results to the index of a stopped executor."""

import sqlite3
from collections.abc import Iterable
from contextlib import closing
from pathlib import Path

from tiflow.base.parts import in_parts
from tiflow.exec.data import layout
from tiflow.exec.data.index import scan, tables
from tiflow.exec.data.index.changes import Change, IndexUpdate

CHANGES_AT_ONCE = 50_000


def _index_path(data_dir: Path) -> str:
    return f"{layout.index_dir(str(data_dir))}/jobs.db"


def history_in(data_dir: Path) -> int:
    """Return the number by which the logs of an executor name their history."""
    with closing(sqlite3.connect(_index_path(data_dir))) as database:
        return database.execute("SELECT history FROM logs").fetchone()[0]


def apply_changes(data_dir: Path, changes: Iterable[Change]) -> None:
    """Apply changes as an agent does, and leave the index as after a clean stop."""
    with closing(sqlite3.connect(_index_path(data_dir))) as database:
        database.executescript(tables.SCHEMA)
        for number, part in enumerate(in_parts(changes, lambda _: 1, CHANGES_AT_ONCE)):
            batch = IndexUpdate(number)
            batch.changes = part
            with database:
                tables.apply(database, batch, knows_all_directories=True)
        with database:
            tables.set_listed_version(database, scan.version_of(str(data_dir)))
