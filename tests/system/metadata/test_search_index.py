"""The search index finds the same jobs as a scan and reads few others, also after an older release has written."""

from contextlib import closing
from itertools import count
from pathlib import Path
from random import Random

import pytest
from msgspec import msgpack

from tests.support.mysql import Server
from tests.system.metadata.archives import append, older_release
from tests.system.metadata.conftest import CLUSTER, create_database, listed
from tiflow.meta import job_terms
from tiflow.meta.archive_file import ArchiveFile
from tiflow.meta.connection import reader_of
from tiflow.meta.queries import MirrorReader, newest_first
from tiflow.meta.records import ChangeBatch, JobRecord, JobRow
from tiflow.meta.tables import open_engine
from tiflow.meta.writer import MirrorWriter
from tiflow.spec.model import DAY_MS
from tiflow.views.job_filter import JobFilter

#: Only the jobs with `is_rare` match these filters.
RARE = (
    {"function": "refund"},
    {"function": "shop/refund", "project": ("default", "books"), "state": ("failed", "succeeded")},
    {"project": ("books",)},
    {"type": ("workflow", "command")},
    {"label": ("env=prod", "customer=7")},
    {"schedule": "nightly"},
    {"function": "refund", "arguments": "region=\u00e4sia"},
    {"ended_after_ms": 9 * DAY_MS},
    {"submitted_after_ms": 9 * DAY_MS, "ended_before_ms": 11 * DAY_MS},
)


def record(uid: int, state: str = "succeeded", *, is_rare: bool = False) -> JobRecord:
    id, project, type, at_ms = f"job-{uid}", "default", "python", DAY_MS
    info = {"function": "shop/pay", "labels": {"env": "prod"}}
    if is_rare:
        id, project, type, at_ms = f"nightly-20260101T000000Z_{uid}", "books", "workflow", 10 * DAY_MS
        info = {
            "function": "shop/refund",
            "labels": {"env": "prod", "customer": "7"},
            "arguments": "region='\u00e4sia'",
        }
    counts = {"priority": 0, "total": 1, "succeeded": 1, "failed": 0, "canceled": 0}
    rest = {"submitted_at_ms": at_ms, "ended_at_ms": at_ms, "checksum": 1, "info": msgpack.encode(info)}
    return JobRecord(uid, JobRow(uid=uid, id=id, project=project, state=state, type=type, **counts, **rest))


class Archived:
    def __init__(self, directory: Path) -> None:
        self.file = ArchiveFile(directory)
        self.close = self.file.close

    def write(self, *records: JobRecord) -> None:
        append(self.file, *records)

    def reader(self) -> MirrorReader:
        """Begin as a master does after a restart, and index one slice."""
        self.file.index_old_jobs()
        return self.file.history


class Mirrored:
    def __init__(self, url: str) -> None:
        self.engine = open_engine(url)
        self.close = self.engine.dispose
        self._writer = MirrorWriter(self.engine, CLUSTER, 1)
        self._position = self._writer.claim()

    def write(self, *records: JobRecord) -> None:
        self._position = self._writer.write(self._position, ChangeBatch(1, 0, records))

    def reader(self) -> MirrorReader:
        self.write()
        return reader_of(self.engine, CLUSTER, is_indexed=self._writer.is_indexed)


def check_random_changes(place: Archived | Mirrored) -> None:
    random, rare, indexed = Random(1), set(), 0
    for number in range(24):
        records = []
        for uid in random.sample(range(1, 40), 5):
            state, is_rare = random.choice(("failed", "succeeded", "")), random.random() < 0.3
            records.append(record(uid, state, is_rare=is_rare) if state else JobRecord(uid))
            rare.discard(uid)
            if state and is_rare:
                rare.add(uid)
        if number in (0, 1, 2, 12):
            with older_release():
                place.write(*records)
        else:
            place.write(*records)

        history = place.reader()
        indexed += history.is_indexed
        like = JobFilter(**RARE[number % len(RARE)])
        for uids in newest_first(), range(1, 99):
            found, rest = [], uids
            while rest:
                rows, rest, _ = history.search(like, rest, 2, searched_max=7)
                found += [row.uid for row in rows]
            assert found == sorted(rare, key=uids.index)
    assert 12 < indexed < 24


def test_a_search_of_the_archive_equals_a_scan(tmp_path: Path, monkeypatch):
    monkeypatch.setattr(job_terms, "INDEXED_AT_ONCE", 5)
    with closing(Archived(tmp_path)) as place:
        check_random_changes(place)


def test_a_search_of_the_mirror_equals_a_scan(url: str, monkeypatch):
    monkeypatch.setattr(job_terms, "INDEXED_AT_ONCE", 5)
    with closing(Mirrored(url)) as place:
        check_random_changes(place)


def test_a_search_reads_few_other_jobs_and_removed_jobs_leave_the_index(tmp_path: Path):
    uids = range(1, 3_001)
    with closing(ArchiveFile(tmp_path)) as archive:
        append(archive, *(record(uid, is_rare=uid in (5, 1_500)) for uid in uids))
        (connection,) = archive._idle
        for like in RARE:
            instructions = count()
            connection.set_progress_handler(lambda: next(instructions) < 0, 1)  # noqa: B023
            assert [row.uid for row in listed(archive.history, 10, **like)] == [1_500, 5]
            assert next(instructions) < len(uids), like

        connection.set_progress_handler(None, 1)
        append(archive, *map(JobRecord, uids))
        assert connection.execute("SELECT count(*) FROM job_terms").fetchone() == (0,)


def test_a_job_is_found_once_although_an_older_release_has_changed_its_state(tmp_path: Path):
    with closing(Archived(tmp_path)) as place:
        place.write(record(1, "failed", is_rare=True), *map(record, range(2, 30)))
        with older_release():
            place.write(record(1, "succeeded", is_rare=True))

        assert [row.state for row in listed(place.reader(), 9, function="refund")] == ["succeeded"]


@pytest.mark.mysql
def test_mysql_reads_few_rows_for_a_page_in_the_middle(mysql: Server):
    with closing(Mirrored(create_database(mysql))) as place:
        place.write(*(record(uid, is_rare=uid == 5) for uid in range(1, 5_001)))
        history = place.reader()

        def rows_read() -> int:
            with place.engine.connect() as connection:  # the pool has a single connection
                return sum(int(value) for _, value in connection.exec_driver_sql("SHOW STATUS LIKE 'Handler_read%%'"))

        for like in ({}, {"function": "pay"}, *RARE):
            before = rows_read()
            assert listed(history, 10, before_uid=4_000, **like)
            assert 0 < rows_read() - before < 300, like
