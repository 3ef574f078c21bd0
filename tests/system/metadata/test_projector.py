"""The projector against real databases: after any fault, the database finally has the state of the masters."""

import asyncio
import random
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from typing import Any

import pytest
import sqlalchemy as sa
from msgspec.structs import replace
from structlog.testing import capture_logs

from tests.support.mysql import PASSWORD, Server
from tests.system.metadata.conftest import CLUSTER, State, create_database, history_of
from tiflow.errors import InvalidArgument
from tiflow.meta.projector import Projector, Source
from tiflow.meta.records import Batch, JobRow
from tiflow.meta.tables import JOB_CHECKPOINTS, JOBS, PROJECTION, open_engine
from tiflow.meta.writer import ForeignCluster, Position, Store

WITHIN_S = 30.0


def projector_of(url: str, source: Source, cluster_id: str = CLUSTER, *, check_interval_s: float = 0.3) -> Projector:
    """Return a projector with shorter intervals than in production."""
    return Projector(url, cluster_id, source, pause_s=0.005, backoff_s_max=0.1, check_interval_s=check_interval_s)


@asynccontextmanager
async def running(*projectors: Projector) -> AsyncIterator[None]:
    tasks = [asyncio.create_task(projector.run()) for projector in projectors]
    try:
        yield
    finally:
        for task in tasks:
            task.cancel()
            with suppress(asyncio.CancelledError):
                await task
        for projector in projectors:
            projector.close()


async def until(condition: Callable[[], bool]) -> None:
    async with asyncio.timeout(WITHIN_S):
        while not condition():  # noqa: ASYNC110  noqa: ASYNC110  the projector has no event for this
            await asyncio.sleep(0.005)


def in_database(url: str) -> dict[int, JobRow]:
    engine = open_engine(url)
    try:
        with engine.connect() as connection:
            rows = connection.execute(sa.select(*(JOBS.c[name] for name in JobRow.__struct_fields__))).mappings()
            return {row["uid"]: JobRow(**row) for row in rows}
    finally:
        engine.dispose()


async def test_the_database_follows_the_state(url: str) -> None:
    state = State()
    first = state.put("first")
    projector = projector_of(url, state)
    async with running(projector):
        await until(lambda: projector.revision == 1)
        state.put("first", first, state="Running", started_at_ms=1_700_000_000_500)
        state.put("second", spec=bytes(range(256)) * 16_384)  # 4 MiB, the maximum size of a spec
        state.tick()
        projector.wake(state.revision)
        assert projector.lag == 3
        await until(lambda: projector.revision == 4)
    assert in_database(url) == state.jobs
    assert projector.lag == 0
    assert projector.available
    assert projector.last_error is None


async def test_deleted_jobs_are_removed_and_their_ids_can_be_reused(url: str) -> None:
    state = State()
    old, kept = state.put("a"), state.put("b")
    projector = projector_of(url, state)
    async with running(projector):
        await until(lambda: projector.revision == 2)
        engine = open_engine(url)
        with engine.begin() as connection:
            checkpoints = [
                {"uid": uid, "key": "k", "value": b"v", "attempt": 1, "updated_at_ms": 1} for uid in (old, kept)
            ]
            connection.execute(JOB_CHECKPOINTS.insert(), checkpoints)
        state.delete(old)
        new = state.put("a")
        projector.wake(state.revision)
        await until(lambda: projector.revision == state.revision)
        with engine.connect() as connection:
            assert connection.scalars(sa.select(JOB_CHECKPOINTS.c.uid)).all() == [kept]
        engine.dispose()
    assert in_database(url) == state.jobs
    assert set(state.jobs) == {kept, new}


async def test_ids_differ_by_case(url: str) -> None:
    state = State()
    state.put("Job")
    state.put("job")
    projector = projector_of(url, state)
    async with running(projector):
        await until(lambda: projector.revision == 2)
    with history_of(url) as history:
        assert [history.get_job(id) for id in ("Job", "job", "JOB")] == [state.jobs[1], state.jobs[2], None]


async def test_catching_up_takes_a_hundred_rows_at_a_time(url: str) -> None:
    state = State()
    for number in range(250):
        state.put(f"job-{number}")
    projector = projector_of(url, state)
    async with running(projector):
        await until(lambda: projector.revision == 250)
    assert state.asked[:3] == [(0, 100), (100, 100), (200, 100)]


async def test_changes_share_a_transaction(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The pause after a transaction lasts until the test ends it."""
    pause_s = 600.0
    has_paused = asyncio.Event()
    may_continue = asyncio.Event()
    real_sleep = asyncio.sleep

    async def sleep(seconds: float) -> None:
        if seconds == pause_s:
            has_paused.set()
            await may_continue.wait()
        else:
            await real_sleep(seconds)

    monkeypatch.setattr(asyncio, "sleep", sleep)
    state = State()
    state.put("job")
    projector = Projector(url, CLUSTER, state, pause_s=pause_s)
    async with running(projector):
        await until(has_paused.is_set)
        for _ in range(99):
            state.put("job")
            projector.wake(state.revision)
            await asyncio.sleep(0.002)
        assert projector.revision == 1

        may_continue.set()
        await until(lambda: projector.revision == 100)
    assert len(state.asked) < 5


async def test_a_new_leader_continues_at_the_revision_of_the_database(url: str) -> None:
    state = State()
    state.put("first")
    async with running(before := projector_of(url, state)):
        await until(lambda: before.revision == 1)
    state.put("second")
    state.asked.clear()
    async with running(after := projector_of(url, state)):
        await until(lambda: after.revision == 2)
    assert state.asked[0][0] == 1
    assert in_database(url) == state.jobs


async def test_a_projector_can_run_again(url: str) -> None:
    state = State()
    projector = projector_of(url, state)
    for number in range(3):
        state.put(f"job-{number}")
        async with running(projector):
            await until(lambda: projector.revision == state.revision)
    assert in_database(url) == state.jobs


def test_only_one_of_two_writers_updates_the_database(url: str) -> None:
    state = State()
    state.put("job", state="Running")
    old_batch = state.batch(0, 10)
    state.put("job", 1, state="Finished")
    new_batch = state.batch(0, 10)
    leader, deposed = Store(open_engine(url), CLUSTER), Store(open_engine(url), CLUSTER)
    assert leader.position() == deposed.position() == Position(0, 0)
    assert leader.advance(0, new_batch) == []
    assert deposed.advance(0, replace(old_batch, deleted=(1,))) is None
    assert deposed.position() == Position(2, 0)
    leader.close()
    deposed.close()
    assert in_database(url) == state.jobs


async def test_two_concurrent_projectors_lose_nothing(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    moves: list[tuple[int, int]] = []
    misses = 0
    advance = Store.advance

    def counted(self: Store, read: int, batch: Batch, **options: Any) -> Any:
        nonlocal misses
        refused = advance(self, read, batch, **options)
        if refused is not None:
            moves.append((read, batch.to))
        else:
            misses += 1
        return refused

    monkeypatch.setattr(Store, "advance", counted)
    rng = random.Random(7)
    state = State()
    projectors = [projector_of(url, state) for _ in range(2)]
    async with running(*projectors):
        for number in range(150):
            uids = list(state.jobs)
            if uids and rng.random() < 0.2:
                state.delete(rng.choice(uids))
            elif uids and rng.random() < 0.5:
                uid = rng.choice(uids)
                state.put(state.jobs[uid].id, uid, succeeded=number)
            else:
                state.put(f"job-{number}")
            for projector in projectors:
                projector.wake(state.revision)
            await asyncio.sleep(rng.random() * 0.01)
        await until(lambda: all(projector.revision == state.revision for projector in projectors))
    assert in_database(url) == state.jobs
    moves.sort()
    assert [read for read, _ in moves] == [0, *(to for _, to in moves[:-1])], "each revision is moved from once"
    assert misses, "there was no conflict"


async def test_the_database_of_another_cluster_is_not_changed(url: str) -> None:
    other_state = State()
    other_state.put("theirs")
    async with running(other := projector_of(url, other_state)):
        await until(lambda: other.revision == 1)
    own_state = State("decade")
    for _ in range(5):
        own_state.put("ours")
    projector = projector_of(url, own_state, "decade")
    with capture_logs() as logs:
        async with running(projector):
            await until(lambda: not projector.available)
            await asyncio.sleep(0.3)  # wait for some more attempts
    assert projector.last_error is not None
    assert "belongs to cluster c0ffee, but this is decade" in projector.last_error
    assert [entry["event"] for entry in logs] == ["metadata_refused"]
    assert in_database(url) == other_state.jobs
    with pytest.raises(ForeignCluster):
        Store(open_engine(url), "decade").position()


async def test_a_projector_stops_writing_if_the_cluster_id_changes(url: str) -> None:
    state = State()
    state.put("job")
    projector = projector_of(url, state)
    async with running(projector):
        await until(lambda: projector.revision == 1)
        engine = open_engine(url)
        with engine.begin() as connection:
            connection.execute(PROJECTION.update().values(cluster_id="restored"))
        engine.dispose()
        state.put("late")
        projector.wake(state.revision)
        await until(lambda: not projector.available)
    assert list(in_database(url)) == [1]


async def test_a_database_that_is_ahead_of_the_masters_is_not_changed(url: str) -> None:
    state = State()
    for _ in range(5):
        state.put("job")
    async with running(before := projector_of(url, state)):
        await until(lambda: before.revision == 5)
    kept = dict(state.jobs)
    lost = State()
    lost.put("other")
    projector = projector_of(url, lost)
    async with running(projector):
        await until(lambda: not projector.available)
        assert "the database is at revision 5, which the masters (now at 1) had not reached" in str(
            projector.last_error
        )
        for _ in range(9):
            lost.put("other")
        projector.wake(lost.revision)
        await until(lambda: "the masters (now at 10) had not reached" in str(projector.last_error))
    assert in_database(url) == kept, "the database has another history, even if the masters pass its revision"


@pytest.mark.mysql
async def test_a_server_is_brought_up_to_date_after_each_crash(server: Server) -> None:
    url = create_database(server)
    state = State()
    rng = random.Random(11)
    projector = projector_of(url, state)

    async def work(steps: int) -> None:
        for _ in range(steps):
            state.put(f"job-{rng.randrange(50)}", rng.randrange(1, 50), succeeded=state.revision)
            projector.wake(state.revision)
            await asyncio.sleep(0.002)

    with capture_logs() as logs:
        async with running(projector):
            await work(50)
            await until(lambda: projector.revision > 0)
            for _ in range(2):
                server.kill()
                await work(100)
                await until(lambda: not projector.available)
                assert projector.lag > 0
                await asyncio.to_thread(server.start)
                await work(50)
                await until(lambda: projector.revision == state.revision)
    assert in_database(url) == state.jobs
    assert [entry["event"] for entry in logs] == ["metadata_unavailable", "metadata_available"] * 2
    unavailable = logs[0]
    assert unavailable["log_level"] == "warning"
    assert PASSWORD not in str(logs)
    assert ":***@127.0.0.1" in unavailable["url"]
    assert "MySQL" in unavailable["reason"]


async def test_the_projector_continues_after_an_error_of_its_source(url: str) -> None:
    state = State()
    state.put("job")
    broken = True

    class Broken(State):
        def batch(self, after: int, limit: int) -> Batch:
            if broken:
                raise ZeroDivisionError("a bug")
            return state.batch(after, limit)

    projector = projector_of(url, Broken())
    with capture_logs() as logs:
        async with running(projector):
            await until(lambda: projector.last_error == "a bug")
            broken = False
            await until(lambda: projector.revision == 1)
    assert [entry["event"] for entry in logs] == ["metadata_failed", "metadata_available"]


@pytest.mark.parametrize(
    ("url", "error"),
    [
        ("", "not a SQLAlchemy URL"),
        ("what is this", "not a SQLAlchemy URL"),
        ("mysql+pymysql://u:secret@host:port/db", "in a password as %XX"),
        ("mysql://u:secret@host/db", "not installed"),
        ("mysql+nosuch://u:secret@host/db", "mysql.nosuch"),
        ("mysql+pymysql://u:secret@host", "does not name a database"),
        ("postgresql://u:secret@host/db", "postgresql is not supported"),
        ("sqlite://", "does not name a file"),
        ("sqlite:///:memory:", "does not name a file"),
    ],
)
def test_an_invalid_url_is_refused(url: str, error: str) -> None:
    with pytest.raises(InvalidArgument) as refused:
        Projector(url, CLUSTER, State())
    assert str(refused.value).startswith("[metadata] url: ")
    assert error in str(refused.value)
    assert "secret" not in str(refused.value)


async def test_a_reverted_database_is_brought_up_to_date(url: str) -> None:
    """Here the backup contains one job, and another one that was deleted later."""
    state = State()
    kept, gone = state.put("kept"), state.put("gone", state="Running")
    state.put("unknown", state="Running")
    projector = projector_of(url, state)
    async with running(projector):
        await until(lambda: projector.revision == 3)
    for number in range(5):
        state.put(f"later-{number}")
    state.put("kept", kept, state="Finished")
    # the masters have seen the database at their revision, and have pruned jobs that it had
    del state.jobs[gone], state.jobs[3]
    state.revision += 1
    state.persisted, state.pruned = state.revision, 2
    with capture_logs() as logs:
        async with running(projector):
            await until(lambda: projector.revision == state.revision)
            await until(lambda: len(logs) == 2)
    assert in_database(url) == state.jobs
    assert "up to 2 jobs were pruned" in projector.revert_note
    assert [entry["event"] for entry in logs] == ["metadata_reverted", "metadata_unknown_jobs_deleted"]
    assert logs[1]["ids"] == ["gone", "unknown"]
