"""The outbox, with SQLAlchemy and SQLite."""

import os
from unittest.mock import patch

from bench.breadth.rows.celery import running
from bench.breadth.trial import Trial, row


def commit(trial: Trial, function: str, transactions: list[list[str]]) -> None:
    from sqlalchemy.orm import Session  # the other rows must not pay for its memory

    with patch.dict(os.environ, TIFLOW_APP="shop"), running(trial, function, trial.size) as shop:
        for words in transactions:
            with Session(shop.engine) as session, session.begin():
                for word in words:
                    shop.outbox.start(session, getattr(shop, function), word)


@row(30, "calls")
def many_transactions(trial: Trial) -> None:
    commit(trial, "echo", [[word] for word in trial.words])


@row(100, "calls")
def one_transaction(trial: Trial) -> None:
    commit(trial, "echo", [trial.words])


@row(50, "calls")
def celery_tasks(trial: Trial) -> None:
    commit(trial, "celery_echo", [trial.words])
