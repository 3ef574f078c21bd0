"""Jobs can be read back from the database."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from tests.system.metadata.conftest import State, history_of
from tests.system.metadata.test_projector import store_of
from tiflow.errors import Unavailable


def write(url: str, state: State) -> None:
    store = store_of(url, state.cluster_id)
    assert store.write(store.claim(), state.changes())


def test_jobs_are_read_back_unchanged(url: str) -> None:
    state = State("mine")
    for number, job_status in enumerate(["succeeded", "running", "succeeded", "failed"]):
        state.put(f"job-{number % 3}", state=job_status, ended_at_ms=number)
    write(url, state)
    bare = {uid: replace(row, spec=b"") for uid, row in state.jobs.items()}
    with history_of(url, "mine") as history:
        assert history.list_jobs() == [bare[uid] for uid in (4, 3, 1)]
        assert history.list_jobs(limit=2) == [bare[4], bare[3]]
        assert history.list_jobs(limit=2, before_uid=3) == [bare[1]]
        assert history.list_jobs(limit=1, state="succeeded") == [bare[3]]
        assert history.list_jobs(after_uid=1, before_uid=4) == [bare[3]]
        assert history.ended_revisions([1, 2, 4, 9]) == {uid: state.jobs[uid].mod_revision for uid in (1, 4)}
        assert [row.uid for row in history.unfinished()] == [2]
        assert history.events(3) == [State.event(state.jobs[3])]
    with history_of(url, "yours") as history, pytest.raises(Unavailable, match="belongs to mine"):
        history.list_jobs()


def test_a_missing_database_is_unavailable(tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path}/no/such/directory/m.db"
    with history_of(url, "mine") as history, pytest.raises(Unavailable, match="unable to open database file"):
        history.list_jobs()


def test_a_busy_client_does_not_hide_the_submissions_of_others(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tiflow.meta.queries.SUBMISSIONS_PER_PAGE", 2)
    state, busy = State(), "a" * 32
    tokens = ["too-old", "key", *(f"{busy}#{number}" for number in range(5)), "7/1", ""]
    for number, token in enumerate(tokens):
        state.put(f"job{number}", state="succeeded", token=token)
    store = store_of(url)
    assert store.write(store.claim(), state.changes())

    with history_of(url) as history:
        assert history.submissions(2) == [("key", "job1", 2), (f"{busy}#4", "job6", 7)]
