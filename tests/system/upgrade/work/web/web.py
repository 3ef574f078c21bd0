"""An app with Celery and both outboxes, which uses only the API of 0.2.0."""

import os

import sqlalchemy
from celery import Celery

import tiflow.sqlalchemy

BOOK = os.environ["BOOK"]

celery = Celery("web", broker="tiflow://web")
other_system = Celery("other", broker="memory://other", set_as_current=False)
engine = sqlalchemy.create_engine(f"sqlite:///{BOOK}-sqlalchemy.sqlite3", connect_args={"timeout": 60})
metadata = sqlalchemy.MetaData()
outbox = tiflow.sqlalchemy.Outbox(engine, metadata, key="the key of the test", name="orders_outbox")


@celery.task(acks_late=True, shared=False)  # a restore fails the waiting tasks that lack `acks_late`
def notify(line: str) -> None:
    with open(BOOK, "a") as file:
        print(line, file=file)


@tiflow.task
def forward(line: str, records: list) -> list:
    """A native task needs the Celery application to send its tasks."""
    notify.delay(line)
    return [type(record).__name__ for record in records]


@tiflow.task
def brokers() -> list:
    return [os.environ.get("CELERY_BROKER_URL"), other_system.conf.broker_url]
