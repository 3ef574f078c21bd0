"""A Celery application with an outbox. It is a separate app, so that the other rows do not import these libraries."""

import os

import celery
from sqlalchemy import MetaData, create_engine

import tiflow.sqlalchemy

app = celery.Celery("shop", broker="tiflow://shop")
metadata = MetaData()
engine = create_engine(f"sqlite:///{os.environ['BREADTH_DATABASE']}", connect_args={"timeout": 60})
outbox = tiflow.sqlalchemy.Outbox(engine, metadata, key="this key protects only the rows of a benchmark")


@app.task(name="celery_echo")
def celery_echo(value):
    return value


@tiflow.task
def echo(value):
    return value
