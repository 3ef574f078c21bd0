"""The outbox for SQLAlchemy, without a cluster."""

import pickle
import threading
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import date
from types import SimpleNamespace

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session, scoped_session, sessionmaker

import tiflow
from tiflow.errors import FailedPrecondition, InvalidArgument
from tiflow.outbox.relay import Relay
from tiflow.outbox.sweeper import OutboxError
from tiflow.python import running
from tiflow.spec.model import DATA_OUTBOXES, Python, TaskSpec
from tiflow.sqlalchemy import Outbox
from tiflow.testing import eager

started = []


@tiflow.task
def note(value):
    started.append(value)
    return dict(tiflow.current().headers)


@tiflow.workflow
def note_twice(value):
    note(value)
    note(value)


@pytest.fixture
def client():
    started.clear()
    with eager() as client:
        yield client


@pytest.fixture
def engine(tmp_path):
    engine = sa.create_engine(f"sqlite:///{tmp_path}/shop.db")
    sa.event.listen(engine, "connect", lambda connection, _: connection.execute("PRAGMA synchronous = OFF"))
    yield engine
    engine.dispose()


@pytest.fixture
def outbox(engine):
    outbox = Outbox(engine, sa.MetaData(), key="first")
    outbox.table.metadata.create_all(engine)
    return outbox


def leave(outbox, task, *args):
    """Commit a row as a process does that then crashes."""
    with Session(outbox._engine) as session, session.begin():
        job_id = outbox.start(session, task, *args)
        session.info.clear()
    return job_id


def rows(outbox):
    with outbox._engine.connect() as connection:
        return connection.execute(outbox.table.select()).all()


def execute(outbox, statement):
    with outbox._engine.begin() as connection:
        connection.execute(statement)


@dataclass
class Order:
    day: date


@tiflow.task
def note_order(order: Order):
    started.append(order)


def test_an_outbox_writes_and_loads_no_pickle_unless_it_is_told_to(client, engine, outbox):
    strict, order = outbox, Order(date(2030, 1, 2))
    for value, error in [((1, 2), "the type tuple"), (order, "only if a type hint names it")]:
        with pytest.raises(InvalidArgument, match=f"{error}.*data_only=False"):
            leave(strict, note, value)
    leave(strict, note_order, order)
    leave(Outbox(engine, sa.MetaData(), key="first", data_only=False), note, "pickled")

    for deliver in (strict._sweep, strict._retry):
        with pytest.raises(OutboxError, match=r"refused rows: 1 .*allow_pickles=true: the row has a pickle"):
            deliver()
    assert started == [order]
    assert strict._retry(allow_pickles=True) == 1
    assert started == [order, "pickled"]


def test_the_outbox_of_a_stored_version_still_holds_pickles(client, outbox, monkeypatch):
    monkeypatch.setattr(running, "task_spec", TaskSpec(Python("shop:place_order", rules=DATA_OUTBOXES - 1)))

    leave(outbox, note, (1, 2))

    assert (outbox._sweep(), started) == (1, [(1, 2)])


def test_only_committed_calls_start(client, engine, outbox):
    session = scoped_session(sessionmaker(engine))
    outbox.start(session, note, "rolled back")
    session.rollback()
    cart = ["book"]
    job_id = outbox.start(session, note, cart)
    cart.clear()
    with session.begin_nested():
        outbox.start(session, note_twice, "released")
    with session.begin_nested() as savepoint:
        outbox.start(session, note, "undone")
        savepoint.rollback()
    assert started == []

    session.commit()

    assert started == [["book"], "released", "released"]
    assert client.job(job_id).info().state == "succeeded"
    assert rows(outbox) == []


async def test_an_async_session_on_the_database_of_a_test(client, outbox):
    @tiflow.task
    async def double(value):
        return 2 * value

    engine = create_async_engine("sqlite+aiosqlite://")
    async with engine.begin() as connection:
        await connection.run_sync(outbox.table.create)
        async with AsyncSession(connection, join_transaction_mode="create_savepoint") as session, session.begin():
            job_id = await outbox.astart(session, double, 4)
            with pytest.raises(TypeError, match="astart"):
                outbox.start(session, double, 4)
    await engine.dispose()

    assert await client.job(job_id) == 8


@pytest.mark.parametrize(
    ("task", "args", "message"),
    [
        (note.options(unique="key"), [1], "unique = "),
        (note.options(keep="23h"), [1], "keep = 82800s"),
        (note.options(retries=1), [1], "retries: a call in the outbox has only id, "),
        (note.options(id="no spaces"), [1], "id = "),
        (note.options(labels={"no spaces": ""}), [1], "labels"),
        (tiflow.command(["true"]), [], "is a command"),
        (note, [], "value"),
        (note, [lambda: 0], "function cannot be sent as data"),
        (note, [bytes(1 << 20)], "at most 1 MiB"),
    ],
)
def test_a_mistake_is_raised_inside_the_transaction(client, outbox, task, args, message):
    with pytest.raises(InvalidArgument, match=message):
        leave(outbox, task, *args)


@pytest.mark.parametrize("keys", [{"key": ""}, {"key": None}, {"key": "a", "old_keys": "bc"}])
def test_keys_that_anybody_could_guess_are_refused(engine, keys):
    with pytest.raises(InvalidArgument, match="old_keys"):
        Outbox(engine, sa.MetaData(), **keys)


def test_writing_needs_an_app_and_the_right_database_but_no_client(engine, outbox, monkeypatch):
    monkeypatch.setattr(tiflow.Client, "__init__", None)
    with pytest.raises(FailedPrecondition, match="TIFLOW_APP"):
        leave(outbox, note, 1)
    monkeypatch.setenv("TIFLOW_APP", "shop")
    for other in (sa.create_engine("sqlite://"), engine.execution_options(schema_translate_map={None: "tenant"})):
        with Session(other) as session, pytest.raises(InvalidArgument, match="but the outbox reads"):
            outbox.start(session, note, 1)
        other.dispose()

    job_id = leave(outbox, note, bytes(500_000))

    assert [(row.id, row.task) for row in rows(outbox)] == [(job_id, "shop/note")]


@pytest.mark.parametrize("column", ["id", "job_id", "task", "written_at_ms", "payload", "signature"])
def test_a_changed_row_is_reported_and_never_loaded(client, outbox, monkeypatch, column):
    leave(outbox, note, "changed")
    execute(outbox, sa.text(f"UPDATE tiflow_outbox SET {column} = {column} || 'é'"))
    monkeypatch.setattr(pickle, "loads", lambda data: pytest.fail("the row was loaded"))

    with pytest.raises(OutboxError, match="signature matches no key"):
        outbox._sweep()

    assert "signature" in rows(outbox)[0].error


def test_refused_rows_block_no_others_and_are_reported_each_hour(client, engine, outbox):
    rotated = Outbox(engine, sa.MetaData(), key="second")
    leave(outbox, note, "old key")
    forged = [rows(outbox)[0]._asdict() | {"id": f"-{number}"} for number in range(150)]
    execute(outbox, outbox.table.insert().values(forged))
    leave(rotated, note, "new key")

    with pytest.raises(OutboxError, match=r"refused rows: 151"):
        rotated._sweep()
    assert (rotated._sweep(), started) == (0, ["new key"])
    client.skip_time("1h")
    with pytest.raises(OutboxError, match=r"refused rows: 150"):
        Outbox(engine, sa.MetaData(), key="second", old_keys=["first"])._sweep()
    assert started == ["new key", "old key"]


def test_a_replayed_row_does_not_run_again(client, outbox):
    leave(outbox, note, "once")
    replay = outbox.table.insert().values(rows(outbox)[0]._asdict())
    for pause in ("0s", "1h", "7d"):
        client.skip_time(pause)
        assert outbox._sweep() == 1
        execute(outbox, replay)

    with eager() as forgetful:
        forgetful.skip_time("8d")
        with pytest.raises(OutboxError, match="may have run already"):
            outbox._retry()
        assert started == ["once"]
        assert outbox._retry(allow_old=True) == 1


def test_a_repeated_id_starts_one_job_and_another_call_with_it_is_kept(client, outbox):
    for _ in range(2):
        assert leave(outbox, note.options(id="receipt-7"), 1) == "receipt-7"
    assert outbox._sweep() == 2
    leave(outbox, note.options(id="receipt-7"), 2)

    for _ in range(2):  # the second time, the row is older than its `keep`
        with pytest.raises(OutboxError, match="job receipt-7 already exists"):
            outbox._retry()
        assert started == [1]
        assert len(rows(outbox)) == 1
        client.skip_time("8d")


def test_a_delay_counts_from_the_writing(client, outbox):
    leave(outbox, note.options(delay="10m", expires="1m"), "late")
    client.skip_time("9m")
    outbox._sweep()
    assert started == []
    client.skip_time("61s")
    assert started == ["late"]


def test_middleware_sees_a_call_once_when_it_is_written(client, outbox, request):
    seen = []

    class Count(tiflow.Middleware):
        def before_call(self, call):
            seen.append((call.name, call.id))
            call.headers["count"] = str(len(seen))

    request.addfinalizer(tiflow.use(Count()))
    job_id = leave(outbox, note.options(headers={"own": "yes"}), 1)
    assert seen == [("note", job_id)]

    outbox._sweep()

    assert client.job(job_id).result() == {"own": "yes", "count": "1"}


def test_the_relay_neither_delays_nor_fails_a_request(caplog):
    may_fail, read = threading.Event(), []

    @contextmanager
    def open_table():
        if not read:
            read.append("failure")
            assert may_fail.wait(60)
            raise OSError("the database is down")
        yield SimpleNamespace(read=read.extend)

    relay = Relay("orders", open_table, list)
    for id in ("first", "second"):
        relay.add([id])
        may_fail.set()
        relay.finish(60)

    assert read == ["failure", "second"]
    assert "the database is down" in caplog.text
