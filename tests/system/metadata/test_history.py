"""Jobs can be read back from the database."""

from pathlib import Path

import pytest
from msgspec import msgpack

from tests.system.metadata.conftest import State, history_of, listed
from tests.system.metadata.projectors import store_of
from tiflow.errors import Unavailable
from tiflow.meta.records import ChangeBatch, JobRecord, ReceiptRow
from tiflow.views.job_filter import STATES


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
        assert listed(history) == [rows[uid] for uid in (4, 3, 1)]
        assert listed(history, limit=2) == [rows[4], rows[3]]
        assert listed(history, limit=2, before_uid=3) == [rows[1]]
        assert listed(history, limit=1, state=("succeeded",)) == [rows[3]]
        assert listed(history, after_uid=1, before_uid=4) == [rows[3]]
        assert history.changes([1, 2, 4, 9]) == {1: 0, 4: 0}
        assert history.unfinished() == [2]
        assert history.records([3, 9]) == [JobRecord(3, rows[3], state.bodies[3]), JobRecord(9)]
    with history_of(url, "yours") as history, pytest.raises(Unavailable, match="belongs to mine"):
        listed(history)


def test_every_search_works_in_each_kind_of_database(url: str) -> None:
    state = State("mine")
    info = msgpack.encode(
        {"function": "shop/pay", "labels": {"team": "50%? \u00fc"}, "n": 0, "error": "\u00c4 KeyError", "revision": 1}
    )
    state.put("nightly-20260101T000000Z", state="succeeded", project="default", info=b"", submitted_at_ms=10)
    state.put("nightly-2-20260101T000000Z", state="failed", project="default", info=b"", submitted_at_ms=20)
    state.put("p:a", state="succeeded", project="p", type="python", info=info, submitted_at_ms=30)
    state.put("p:b", state="running", project="p")
    write(url, state)
    with history_of(url, "mine") as history:

        def uids(**wanted: object) -> list[int]:
            return [row.uid for row in listed(history, **wanted)]

        assert uids() == uids(state=tuple(STATES)) == [3, 2, 1]
        assert uids(state=("failed",)) == uids(q="-2-") == uids(submitted_after_ms=10, submitted_before_ms=30) == [2]
        assert uids(type=("python",)) == uids(project=("p", "\u00fc")) == uids(function="shop/pay") == [3]
        assert uids(label=("team=50%? \u00fc",)) == [3]
        assert (uids(error="\u00e4 KEYerror"), uids(error="shop")) == ([3], [])
        assert uids(schedule="nightly") == [2, 1]
        assert history.runs("nightly", "nightly-3") == [("nightly-20260101T000000Z", 1, 0)]
        first, second = history.of_project("p", None, 9)
        assert history.of_project("p", first, 9) == [second]
        assert [history.find("p:a"), history.find("", 3), history.find("p:b")] == [first, first, None]
        assert history.records([]) == []


def test_a_missing_database_is_unavailable(tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path}/no/such/directory/m.db"
    with history_of(url, "mine") as history, pytest.raises(Unavailable, match="unable to open database file"):
        listed(history)


def test_each_client_has_one_receipt_until_the_masters_have_dropped_it(url: str) -> None:
    store = store_of(url)
    receipts = tuple(ReceiptRow(client, at_ms, client.encode()) for at_ms, client in enumerate("abc"))
    position = store.write(store.claim(), ChangeBatch(1, 0, receipts=receipts))
    assert store.write(position, ChangeBatch(2, 0, receipts=(ReceiptRow("b", 9, b"new"),), receipts_from_ms=1))

    with history_of(url) as history:
        assert history.receipts(9) == [b"new", b"c"]
