"""The data that `tests.support.old_cluster` generates has the form that real work leaves."""

import sqlite3
from collections.abc import Iterator
from contextlib import closing
from typing import NamedTuple

import pytest
from msgspec import msgpack

import tiflow
from tests.support.cluster import Cluster, eventually, leader_overview
from tests.support.old_cluster import generate, masters, originals
from tests.support.old_cluster.copies import Copier, Copy, Plan, version_of
from tests.support.old_cluster.generate import blob_files
from tests.support.old_cluster.originals import ENDED_KINDS, ORDER, TEXT
from tests.support.task_logs import logs_in
from tiflow.master.archive import rows
from tiflow.meta.archive_file import ArchiveFile

AMOUNTS = generate.Amounts(
    archive_bytes=200_000,
    large_results=6,
    failures=4,
    delayed_jobs=5,
    sleeping_workflows=4,
    deploys=3,
    logs=1_000,
    attempts=50,
    rare_failures=2,
)


class Old(NamedTuple):
    cluster: Cluster
    client: tiflow.Client
    plan: Plan

    def newest(self, kind: str) -> Copy:
        return max(self.plan.copies([kind]))

    def job(self, uid: int) -> tiflow.Job:
        (info,) = self.client.jobs(before_uid=uid + 1, limit=1)
        assert info.uid == uid
        return self.client.job(info.id)

    def original(self, kind: str) -> tiflow.Job:
        return self.job(self.plan.originals[kind].rows["calls"][0].uid)


@pytest.fixture(scope="module")
def old() -> Iterator[Old]:
    """The tests may run in any order. They expire only the oldest jobs, and read only the newest ones."""
    config = {**generate.master_config(AMOUNTS), "data": {"lease": "2s"}}  # a new leader deletes no blobs for so long
    with Cluster(masters=3, executors=1, master_config=config) as cluster:
        plan = generate.grow_old(cluster, AMOUNTS)
        generate.start(cluster)
        yield Old(cluster, cluster.client(), plan)


def shape(value: object, submitted_at_ms: int) -> object:
    """Return a view of a job with the lengths of its strings, and with its times relative to its submission."""
    match value:
        case dict():
            return {key: shape(item, submitted_at_ms) for key, item in value.items() if key != "revision"}
        case list():
            return [shape(item, submitted_at_ms) for item in value]
        case str():
            return len(value)
        case int() if value >= 1_000 * submitted_at_ms:
            return "a uid"
        case int() if value >= submitted_at_ms:
            return value - submitted_at_ms
    return value


def shape_of(job: tiflow.Job) -> object:
    info = job.info()
    return shape(msgpack.decode(msgpack.encode([info, job.history()])), info.submitted_at_ms)


@pytest.mark.parametrize("kind", [*ENDED_KINDS, *originals.WAITING_KINDS])
def test_a_copy_looks_like_its_original(old: Old, kind: str):
    copy = old.newest(kind)
    job = old.job(copy.uid)

    assert shape_of(job) == shape_of(old.original(kind))
    assert job.info().submitted_at_ms == copy.submitted_at_ms
    assert job.arguments()[0][0] == copy.order


@pytest.mark.parametrize("kind", ENDED_KINDS)
def test_a_master_would_archive_a_copy_in_the_same_way(old: Old, kind: str):
    for name in old.cluster.masters:
        with closing(ArchiveFile(old.cluster.data_dir(name) / "raft")) as file:
            changes = file.read(0, file.extent().position).changes
        ((number, record),) = [change for change in changes if change[1].uid == old.newest(kind).uid]

        assert record == masters.record_of(rows.unpack(record), number)


@pytest.mark.parametrize("kind", ENDED_KINDS)
def test_a_copy_has_the_log_and_the_attempt_of_its_original(old: Old, kind: str):
    copy, original = old.newest(kind), old.original(kind)
    with closing(sqlite3.connect(old.cluster.data_dir("e1") / "attempts.db")) as database:
        query = "SELECT outcome, ended_ms - ?, reason FROM attempts WHERE job = ?"
        copied = database.execute(query, [copy.submitted_at_ms, copy.uid]).fetchall()
        real = database.execute(query, [original.info().submitted_at_ms, original.info().uid]).fetchall()

    assert originals.read_logs(old.job(copy.uid)) == originals.read_logs(original) != {}
    assert copied == real != []


def test_copies_have_their_own_outcomes(old: Old):
    sent, rendered = old.newest("send"), old.newest("render")

    assert old.job(sent.uid).result() == sent.order
    assert old.job(rendered.uid).result().rstrip() == rendered.order.encode()
    with pytest.raises(ConnectionError, match="payment service"):
        old.job(old.newest("charge").uid).result()
    assert len(old.client.jobs(function="shop/refund", state="failed")) == AMOUNTS.rare_failures + 1


def test_waiting_copies_wake_up(old: Old):
    delayed, sleeping = (min(old.plan.copies([kind])) for kind in originals.WAITING_KINDS)
    old.job(delayed.uid).run_now()
    old.job(sleeping.uid).signal("reply")

    assert old.job(delayed.uid).result() == delayed.order
    assert old.job(sleeping.uid).result() == sleeping.order
    assert old.job(sleeping.uid).info().version == version_of(0)


def test_the_app_has_the_generated_deploys(old: Old):
    history = old.client.apps.get("shop").deploys

    assert len(history) == AMOUNTS.deploys + originals.REAL_DEPLOYS
    assert [one.previous for one in history[:-1]] == [one.version for one in history[1:]]


def test_the_archive_is_full_so_new_jobs_make_the_oldest_copies_expire(old: Old):
    rendered = min(old.plan.copies(["render"]))
    oldest = old.job(rendered.uid)
    digest = Copier(old.plan.originals["render"]).edits(rendered).digest
    assert len(blob_files(old.cluster, digest)) >= 2
    assert logs_in(old.cluster.data_dir("e1"), rendered.uid)

    send = old.client.function("shop/send")
    for _ in range(old.plan.counts["send"] // 4):
        send.start(ORDER, TEXT).result()

    eventually(lambda: not blob_files(old.cluster, digest))
    eventually(lambda: not logs_in(old.cluster.data_dir("e1"), rendered.uid))
    eventually(lambda: not (old.cluster.data_dir("e1") / f"results/{rendered.uid}").exists())
    with pytest.raises(tiflow.NotFound):
        oldest.info()
    eventually(lambda: sum(leader_overview(old.client).jobs.values()) == len(old.client.jobs(limit=1_000)))
