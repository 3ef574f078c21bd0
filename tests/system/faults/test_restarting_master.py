"""With default settings, the restart of a single master only delays the starts of a web server."""

import asyncio
import signal
import threading
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from celery import Celery

import tiflow
from tests.support.apps import write_app
from tests.support.cluster import eventually
from tiflow.celery.broker import broker_for
from tiflow.rpc.leader_search import LeaderSearch

CODE = """
import celery
app = celery.Celery()

@app.task(name="mail")
def mail(): ...

@tiflow.task
def ship(data=b""): ...
"""
FAILURES = 10  #: so many attempts take at least one and a half seconds


@pytest.mark.tier(2)
def test_each_start_during_a_restart_creates_one_job(new_cluster: Any, tmp_path: Path, monkeypatch: Any):
    cluster = new_cluster(masters=1, executors=1)
    admin = cluster.client()
    admin.apps.deploy(write_app(tmp_path, CODE, settings='celery = "tasks:app"'))
    monkeypatch.setenv("TIFLOW_APP", "shop")
    url = f"tiflow://shop?masters={cluster.master_addrs}"
    ship = cluster.client().function("shop/ship").options(delay="1h")
    celery = Celery(broker=url, set_as_current=False, fixups=[])
    steady = [ship.start, lambda: asyncio.run(ship.astart())]
    first = [  # these requests are the first of their clients
        lambda: cluster.client().function("shop/ship").options(delay="1h").start(bytes(1 << 20)),
        partial(celery.send_task, "mail", countdown=3_600),
    ]

    started: list[object] = []
    failures: Counter[LeaderSearch] = Counter()
    is_over, failed = threading.Event(), LeaderSearch.failed

    def count_failure(search: LeaderSearch, *args: Any, **kwargs: Any) -> float:
        failures[search] += 1
        return failed(search, *args, **kwargs)

    def keep_starting(start: Callable[[], tiflow.Job[Any]]) -> None:
        while not is_over.is_set():
            started.append(start())

    monkeypatch.setattr(LeaderSearch, "failed", count_failure)
    with ThreadPoolExecutor(4) as threads:
        try:
            senders = [threads.submit(keep_starting, start) for start in steady]
            eventually(lambda: len(started) > 10)
            cluster.kill("m1", signal.SIGTERM)
            senders += map(threads.submit, first)
            eventually(lambda: sum(count >= FAILURES for count in failures.copy().values()) >= len(senders))
        finally:
            is_over.set()
            cluster.restart("m1")
    for sender in senders:
        sender.result()
    celery.close()
    broker_for(url).client.close()
    broker_for.cache_clear()

    assert len(admin.jobs(state="waiting", limit=1_000)) == len(started) + len(first)
