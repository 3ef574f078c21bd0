"""What the relay and the sweeper do with the answers of a real cluster."""

import os
import sqlite3
import subprocess
import sys
import textwrap
from contextlib import closing

import pytest

import tiflow
from tests.support.apps import write_app
from tests.support.cluster import Cluster, eventually

DATABASE = """
import sqlalchemy as sa, tiflow
engine = sa.create_engine("sqlite:///{path}", connect_args={{"timeout": 60}})
outbox = tiflow.sqlalchemy.Outbox(engine, sa.MetaData(), key="secret", data_only={data_only})
"""
TASKS = """
import database, tiflow.outbox.relay
from sqlalchemy.orm import Session
tiflow.outbox.relay.EXIT_S = 60  # the machine may be busy

def commit(task, *args, crash=False, count=1):
    with Session(database.engine) as session, session.begin():
        ids = [database.outbox.start(session, task, *args) for _ in range(count)]
        if crash:
            session.info.clear()
    return ids[0]

@tiflow.task
def measure(value):
    return len(value)

@tiflow.workflow
def flow(value):
    return measure(value)

@tiflow.task
def write_in_task():
    return commit(measure, "abc")

@tiflow.task(calls_per_worker=10)
def write_in_thread():
    return commit(measure, "abc")

@tiflow.task(calls_per_worker=10)
async def write_in_loop():
    return commit(measure, "abc")
"""
#: runs in each writing process
PREAMBLE = """
from tasks import *
database.outbox.table.create(database.engine, checkfirst=True)
"""


class App:
    def __init__(self, cluster, directory, data_only):
        self.client, self.path = cluster.client(), directory / "shop.db"
        self.root = write_app(directory / "app", TASKS)
        self._env = os.environ | cluster.client_environment() | {"TIFLOW_APP": "team:shop"}
        (self.root / "database.py").write_text(DATABASE.format(path=self.path, data_only=data_only))
        self.write("")
        cluster.let_tasks_change(self.path)
        self.client.projects.set("team")
        self.client.apps.deploy(self.root, project="team")
        self.client.schedules.pause("team:shop.tiflow_outbox_sweep")

    def write(self, code):
        command = [sys.executable, "-c", PREAMBLE + textwrap.dedent(code)]
        done = subprocess.run(command, cwd=self.root, env=self._env, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stderr
        return done.stderr

    def sql(self, statement):
        with closing(sqlite3.connect(self.path, timeout=60)) as connection, connection:
            return connection.execute(statement).fetchall()

    def job(self, id):
        return self.client.job(f"team:{id}")

    def run(self, function):
        return self.client.function(f"team:shop/{function}").start().result()


@pytest.fixture(scope="module")
def app(tmp_path_factory):
    with Cluster(masters=1, executors=1, tls=True) as cluster:
        yield App(cluster, tmp_path_factory.mktemp("outbox"), data_only=True)


@pytest.fixture(scope="module")
def app_with_pickles(tmp_path_factory):
    with Cluster(masters=1, executors=1, tls=True) as cluster:
        yield App(cluster, tmp_path_factory.mktemp("outbox"), data_only=False)


def test_a_script_and_its_forked_child_deliver_before_they_exit(app):
    errors = app.write("""
        import os, time
        commit(measure.options(id="before"), bytes(900_000))
        with database.engine.connect() as connection:
            while connection.execute(database.outbox.table.select()).all():
                time.sleep(0.01)
        database.engine.dispose()
        if os.fork():
            os.wait()
            commit(measure.options(id="parent"), "a")
        else:
            commit(flow.options(id="child"), "ab")
    """)

    assert app.sql("SELECT id FROM tiflow_outbox") == [], errors
    assert [app.job(id).result() for id in ("before", "parent", "child")] == [900_000, 1, 2]


def test_the_sweeper_starts_keeps_or_reports_each_row(app_with_pickles):
    app = app_with_pickles
    app.write("""
        import time
        from unittest import mock
        commit(measure.options(id="low", priority=3, labels={"a": "b"}, expires="1h"), "a", crash=True)
        with mock.patch("tiflow.outbox.writing.now_ms", return_value=int(time.time() - 7_200) * 1_000):
            commit(measure.options(id="expired", expires="1h"), "a", crash=True)
            commit(flow.options(id="expired-flow", expires="1h"), "a", crash=True)
            commit(measure.options(id="delayed", delay="90m", expires="1h"), "a", crash=True)
        commit(measure.options(id="twice"), "a", crash=True)
        commit(measure.options(id="twice"), "a", crash=True)
        commit(measure, bytes(60_000), crash=True, count=30)
        commit(tiflow.task("tasks:unknown").options(id="unknown"), crash=True)
        commit(tiflow.task("tasks:measure").options(id="wrong"), 1, 2, crash=True)
        commit(tiflow.task("tasks:measure").options(id="wide"), *[0] * 300_000, crash=True)
    """)

    app.client.schedules.trigger("team:shop.tiflow_outbox_sweep")

    (report,) = eventually(lambda: app.client.jobs(function="tiflow_outbox_report", state="failed"), 60)
    assert "refused rows: 2" in report.error
    assert report.error.count("OutboxError") == 1
    left = app.sql("SELECT job_id, substr(error, 1, 8), retry_at_ms > 0 FROM tiflow_outbox ORDER BY job_id")
    app.sql("DELETE FROM tiflow_outbox")
    assert left == [("unknown", "NotFound", False), ("wide", "InvalidA", True), ("wrong", "InvalidA", True)]
    low = app.job("low")
    assert (low.result(), low.info(spec=True).spec.priority, low.info().labels) == (1, 3, {"a": "b"})
    for id in ("expired", "expired-flow"):
        with pytest.raises(tiflow.TaskFailed, match="expires"):
            app.job(id).result()
    app.job("expired").retry()
    assert [app.job(id).result() for id in ("expired", "delayed")] == [1, 1]


def test_a_row_whose_id_belongs_to_another_call_is_kept_until_the_id_is_free(app_with_pickles):
    app = app_with_pickles
    app.write('commit(measure.options(id="refund"), {"a"})')
    assert app.job("refund").result() == 1

    errors = app.write("""
        commit(measure.options(id="refund"), {"a"}, crash=True)
        commit(measure.options(id="refund"), {"a", "b"})
    """)

    assert "different arguments" in errors
    with pytest.raises(Exception, match=r"refused rows: 1.*different arguments"):
        app.run("tiflow_outbox_retry")
    assert app.sql("SELECT job_id, retry_at_ms > 0 FROM tiflow_outbox") == [("refund", True)]
    app.job("refund").delete()
    assert app.run("tiflow_outbox_retry") == 1
    assert app.job("refund").result() == 2


def test_a_row_that_outlives_its_job_does_not_start_again(app):
    app.write('commit(measure.options(id="deleted"), "a", crash=True)')
    app.sql("CREATE TRIGGER stuck BEFORE DELETE ON tiflow_outbox BEGIN SELECT RAISE(ABORT, 'is down'); END")
    with pytest.raises(Exception, match="is down"):
        app.run("tiflow_outbox_retry")
    app.sql("DROP TRIGGER stuck")
    assert app.job("deleted").result() == 1
    app.job("deleted").delete()

    assert app.run("tiflow_outbox_retry") == 1

    assert app.sql("SELECT id FROM tiflow_outbox") == []
    with pytest.raises(tiflow.errors.NotFound):
        app.job("deleted").info()


def test_a_deploy_refuses_a_short_default_keep(app, tmp_path):
    root = write_app(tmp_path, DATABASE.format(path=app.path, data_only=True), settings='defaults = { keep = "1h" }')

    with pytest.raises(tiflow.errors.InvalidArgument, match=r"defaults\.keep = 3600s"):
        app.client.apps.deploy(root, dry_run=True)


@pytest.mark.tier(3)
def test_an_empty_sweep_leaves_no_job(app):
    sweep = app.client.schedules.trigger("team:shop.tiflow_outbox_sweep")

    eventually(lambda: sweep.id not in [job.id for job in app.client.jobs()], 120)


@pytest.mark.parametrize("function", ["write_in_task", "write_in_thread", "write_in_loop"])
def test_a_task_delivers_its_own_rows(app, function):
    ids = [app.run(function) for _ in range(3)]

    assert [app.job(id).result() for id in ids] == [3, 3, 3]


def test_a_writer_reports_that_the_app_has_no_sweeper(app):
    errors = app.write("""
        database.outbox = tiflow.sqlalchemy.Outbox(database.engine, database.sa.MetaData(), key="a", name="other")
        database.outbox.table.create(database.engine)
        commit(measure, "a")
    """)

    assert "has no task other_sweep" in errors


def test_a_backlog_waits_for_room_in_the_project(app):
    count = int(os.environ.get("TIFLOW_OUTBOX_ROWS", "10000"))
    app.write(f'commit(measure.options(delay="1h"), "a", crash=True, count={count})')
    app.client.projects.set("team", jobs=50)

    delivered = app.run("tiflow_outbox_retry")

    assert 0 < delivered < count
    assert app.sql("SELECT count(*), max(retry_at_ms) FROM tiflow_outbox") == [(count - delivered, 0)]
    app.client.projects.set("team", jobs=0, tasks=0)
    assert app.run("tiflow_outbox_retry") == count - delivered
