"""Writes jobs to a master's archive, as this release or an older release does."""

from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import patch

from tiflow.meta import archive_ranks, job_terms
from tiflow.meta.archive_file import ArchivePage
from tiflow.meta.records import JobRecord, JobRow


def record(uid, state="succeeded", project="p", code=None):
    """Return a job of 100 bytes that has ended at the time `uid`."""
    counts = {"priority": 0, "total": 1, "succeeded": 1, "failed": 0, "canceled": 0}
    times = {"submitted_at_ms": 0, "ended_at_ms": uid}
    stored = {"code": code.digest if code else "", "checksum": 1, "change": uid, "archived_bytes": 100}
    row = JobRow(uid=uid, id=f"job-{uid}", project=project, state=state, type="command", **counts, **times, **stored)
    return JobRecord(uid, row, b"body", code)


def append(archive, *records):
    after = archive.extent().position
    return archive.write(ArchivePage(after, after + len(records), tuple(enumerate(records, after + 1))))


@contextmanager
def older_release() -> Iterator[None]:
    with (
        patch.object(job_terms, "replace_jobs"),
        patch.object(job_terms, "note_progress"),
        patch.object(archive_ranks, "catch_up", return_value=False),
    ):
        yield
