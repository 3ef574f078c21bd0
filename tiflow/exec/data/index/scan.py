"""Finds the directories of jobs that the index does not know yet, and adds their content to the index.

That is the case in a data directory without an index, after a crash, and after data that was set aside has been
brought back. A scan first lists the directories of all jobs, and then looks into those that are new to the index, the
oldest first. The files stay where they are. The functions block.
"""

import errno
import heapq
import os
from array import array
from collections.abc import Iterator
from contextlib import suppress
from sqlite3 import Connection

from tiflow.base.parts import in_lists
from tiflow.exec.data import layout, logs
from tiflow.exec.data.index import tables
from tiflow.exec.linux.trees import size_bytes

LISTED_AT_ONCE = 5_000


def version_of(data_dir: str) -> str:
    """Return a text that changes whenever the directory of a job is created or removed."""
    times = []
    for kind in layout.KINDS:
        with suppress(OSError):
            times.append(os.stat(f"{data_dir}/{kind}").st_ctime_ns)
    return str(times)


def listing(data_dir: str) -> Iterator[list[int]]:
    """Yield the uids of the jobs that have directories, in ascending order, with little work for each list.

    The first lists are empty, because all names must be read first. In the order of the directory, each uid would
    change another page of the index."""
    runs = []
    for kind in layout.KINDS:
        for uids in in_lists(layout.job_uids(f"{data_dir}/{kind}"), LISTED_AT_ONCE):
            runs.append(array("q", sorted(uids)))
            if len(uids) == LISTED_AT_ONCE:
                yield []
    yield from in_lists(heapq.merge(*runs), LISTED_AT_ONCE)


def scan_job(db: Connection, data_dir: str, job: int, history: int) -> None:
    """Add the content of a job's directories to the index."""
    stored_bytes = size_bytes(f"{data_dir}/results/{job}") + size_bytes(f"{data_dir}/files/{job}")
    tables.set_scanned(db, job, history, stored_bytes, _log_files(f"{data_dir}/logs/{job}"))


def _log_files(directory: str) -> Iterator[tuple[int, int, str, int, int]]:
    try:
        for entry in layout.entries_in(directory):
            if log := logs.log_of_file(entry.name):
                with suppress(FileNotFoundError):
                    status = entry.stat(follow_symlinks=False)
                    yield *log, status.st_mtime_ns // 1_000_000, status.st_size
    except OSError as error:  # one unreadable directory must not stop the scan for good
        if error.errno in (errno.EMFILE, errno.ENFILE, errno.ENOMEM):
            raise
