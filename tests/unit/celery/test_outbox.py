"""Celery tasks in the outboxes of SQLAlchemy and Django, without a cluster."""

import subprocess
import sys
from unittest.mock import Mock

import pytest
import sqlalchemy as sa
from celery import Celery
from sqlalchemy.orm import Session

from tiflow.errors import InvalidArgument
from tiflow.sqlalchemy import Outbox

DJANGO = """
from unittest.mock import patch
import celery, django, pytest
from django.conf import settings
from django.core import checks
from django.db import connection, transaction
from tiflow.errors import InvalidArgument

database = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
settings.configure(SECRET_KEY="key", INSTALLED_APPS=["tiflow.django.outbox"], DATABASES={"default": database})
django.setup()
assert [one.id for one in checks.run_checks()] == ["tiflow_outbox.W001"]
connection.settings_dict["OPTIONS"]["transaction_mode"] = "immediate"
assert not checks.run_checks()

app = celery.Celery(task_cls="celery.contrib.django.task:DjangoTask")

@app.task(name="send")
def task(text): ...

for broker, is_eager in [("redis://", False), ("tiflow://shop", True)]:  # no table exists
    app.conf.update(broker_url=broker, task_always_eager=is_eager)
    with patch.object(task, "delay") as delay:
        with transaction.atomic():
            task.delay_on_commit("a")
            delay.assert_not_called()
        delay.assert_called_once_with("a")

app.conf.update(broker_url="tiflow://shop?masters=127.0.0.1:1", task_always_eager=False)
with transaction.atomic():
    with pytest.raises(InvalidArgument, match="at most 1 MiB"):
        task.delay_on_commit("a" * (1 << 20))
    settings.TIFLOW_OUTBOX_DATABASES = ["orders"]
    with pytest.raises(InvalidArgument, match="add it to TIFLOW_OUTBOX_DATABASES"):
        task.delay_on_commit("a")
    assert not connection.run_on_commit
"""


@pytest.fixture
def outbox():
    engine = sa.create_engine("sqlite://")
    outbox = Outbox(engine, sa.MetaData(), key="key")
    outbox.table.create(engine)
    outbox._relay = Mock()
    yield outbox
    engine.dispose()


def new_task(broker, **conf):
    app = Celery(broker=broker, set_as_current=False, fixups=[], **conf)
    app.ran = []

    @app.task(name="note", shared=False)
    def note(value):
        app.ran.append(value)

    return note


def test_tasks_and_signatures_become_rows_without_a_cluster(outbox):
    task = new_task("tiflow://shop?masters=127.0.0.1:1&project=web")
    with Session(outbox._engine) as session, session.begin():
        celery_id = outbox.start(session, task, 1)
        outbox.start(session, task.s(2) | task.s())
        outbox.start(session, task.chunks([(3,), (4,)], 1).group())
        rows = session.execute(outbox.table.select()).all()
        outbox._relay.add.assert_not_called()

    assert [row.task for row in rows] == ["web:shop/note"] * 2 + ["web:shop/celery.starmap"] * 2
    assert rows[0].job_id.startswith(celery_id)
    assert outbox._relay.add.call_count == 4


def test_an_eager_task_runs_after_its_commit_and_other_brokers_are_refused(outbox):
    task = new_task("memory://", task_always_eager=True)
    with Session(outbox._engine) as session:
        outbox.start(session, task, "rolled back")
        session.rollback()
        outbox.start(session, task.s("committed"))
        assert task.app.ran == []
        session.commit()
        assert task.app.ran == ["committed"]

        with pytest.raises(InvalidArgument, match="broker_url"):
            outbox.start(session, new_task("memory://"), 1)


def test_django_warns_of_sqlite_and_refuses_what_the_outbox_cannot_hold():
    done = subprocess.run([sys.executable, "-c", DJANGO], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
