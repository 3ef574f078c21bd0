"""The feed with which the leader follows the blobs of its archive."""

import random
import sqlite3
from collections import Counter
from contextlib import closing
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from tests.system.metadata.archives import append, record
from tiflow.meta.archive_blobs import BlobFeed
from tiflow.meta.archive_file import ArchiveFile
from tiflow.meta.records import JobRecord, SharedCode
from tiflow.spec.data.blobs import Use
from tiflow.spec.model import Blob

BLOBS = [Blob(digit * 64, 1) for digit in "123456"]
CODES = [None, *(SharedCode(f"code-{number}", "p", b"code", tuple(BLOBS[:number])) for number in range(4))]


def random_record(draw):
    uid = draw.randrange(1, 8)
    if draw.random() < 0.3:
        return JobRecord(uid)
    blobs = tuple((blob, draw.choice([Use.SPARE, Use.RESULT])) for blob in draw.sample(BLOBS, draw.randrange(4)))
    one = record(uid, draw.choice(["succeeded", "failed"]), code=draw.choice(CODES))
    return replace(one, job=replace(one.job, kept_until_ms=draw.choice([0, 1 << 40])), blobs=blobs)


def references(archive, feed):
    while not feed.is_complete:
        archive.read_blobs(feed)
    counts = Counter()
    for key, use, _, sign in feed.changes:
        counts[key, use] += sign
        assert counts[key, use] >= 0
    return +counts


@pytest.mark.parametrize("seed", range(5))
def test_pages_and_writes_in_any_order_add_up_to_the_blobs_of_the_archive(tmp_path, monkeypatch, seed):
    monkeypatch.setattr("tiflow.meta.archive_blobs.PAGE_ROWS", 2)
    draw, feeds = random.Random(seed), []
    with closing(ArchiveFile(tmp_path)) as archive:
        for _ in range(20):
            append(archive, *(random_record(draw) for _ in range(3)))
            feeds.append(BlobFeed())
            for feed in feeds:
                archive.read_blobs(feed)

        expected = references(archive, BlobFeed())
        assert expected
        assert all(references(archive, feed) == expected for feed in feeds)


def test_a_new_job_costs_the_same_however_many_jobs_share_its_blob(tmp_path):
    def steps_after(old_jobs, archive):
        jobs = [replace(record(uid), blobs=((BLOBS[0], Use.RESULT),)) for uid in range(1, old_jobs + 2)]
        feed, steps = BlobFeed(), []
        append(archive, *jobs[:-1])
        references(archive, feed)
        feed.changes.clear()
        (connection,) = archive._idle
        connection.set_progress_handler(lambda: steps.append(None), 1)
        append(archive, jobs[-1])
        archive.read_blobs(feed)
        assert len(feed.changes) == 1
        return len(steps)

    (tmp_path / "old").mkdir()
    with closing(ArchiveFile(tmp_path)) as new, closing(ArchiveFile(tmp_path / "old")) as old:
        assert steps_after(2_000, old) < 1.1 * steps_after(2, new)


@pytest.mark.parametrize("trouble", ["failed write", "damaged file"])
def test_a_feed_is_closed_when_it_may_have_missed_changes(tmp_path, monkeypatch, trouble):
    with closing(ArchiveFile(tmp_path)) as archive:
        append(archive, record(1))
        archive.read_blobs(feed := BlobFeed())
        if trouble == "damaged file":
            archive.set_aside()
        else:
            monkeypatch.setattr("tiflow.meta.archive_file._add_to_projects", Mock(side_effect=sqlite3.Error))
            with pytest.raises(sqlite3.Error):
                append(archive, record(2))

        assert feed.is_closed
