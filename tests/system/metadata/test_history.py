"""Jobs can be read back from the database."""

from pathlib import Path

import pytest

from tests.system.metadata.conftest import State, history_of
from tests.system.metadata.test_projector import store_of
from tiflow.errors import Unavailable
from tiflow.meta.records import ChangeBatch, JobRecord, ReceiptRow


def write(url: str, state: State) -> None:
    store = store_of(url, state.cluster_id)
    assert store.write(store.claim(), state.everything())


def test_jobs_are_read_back_unchanged(url: str) -> None:
    state = State("mine")
    for number, job_status in enumerate(["succeeded", "running", "succeeded", "failed"]):
        state.put(f"job-{number % 3}", state=job_status, ended_at_ms=number)
    write(url, state)
    rows = state.jobs
    with history_of(url, "mine") as history:
        assert history.list_jobs() == [rows[uid] for uid in (4, 3, 1)]
        assert history.list_jobs(limit=2) == [rows[4], rows[3]]
        assert history.list_jobs(limit=2, before_uid=3) == [rows[1]]
        assert history.list_jobs(limit=1, state="succeeded") == [rows[3]]
        assert history.list_jobs(after_uid=1, before_uid=4) == [rows[3]]
        assert history.changes([1, 2, 4, 9]) == {1: 0, 4: 0}
        assert history.unfinished() == [2]
        assert history.records([3, 9]) == [JobRecord(3, rows[3], state.bodies[3]), JobRecord(9)]
    with history_of(url, "yours") as history, pytest.raises(Unavailable, match="belongs to mine"):
        history.list_jobs()


def test_a_missing_database_is_unavailable(tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path}/no/such/directory/m.db"
    with history_of(url, "mine") as history, pytest.raises(Unavailable, match="unable to open database file"):
        history.list_jobs()


def test_each_client_has_one_receipt_until_the_masters_have_dropped_it(url: str) -> None:
    store = store_of(url)
    receipts = tuple(ReceiptRow(client, at_ms, client.encode()) for at_ms, client in enumerate("abc"))
    position = store.write(store.claim(), ChangeBatch(1, 0, receipts=receipts))
    assert store.write(position, ChangeBatch(2, 0, receipts=(ReceiptRow("b", 9, b"new"),), receipts_from_ms=1))

    with history_of(url) as history:
        assert history.receipts(9) == [b"new", b"c"]
