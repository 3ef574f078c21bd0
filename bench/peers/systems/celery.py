"""Celery with Redis."""

import sys
from collections.abc import Sequence

import celery
from celery.result import AsyncResult

from bench.peers.system import Client, Starter
from bench.peers.systems.redis import URL, OnRedis
from bench.peers.task import Item, tally, work

app = celery.Celery(broker=URL, backend=URL)
app.conf.update(
    task_acks_late=True,
    task_reject_on_worker_lost=True,
    worker_prefetch_multiplier=0,
    worker_enable_remote_control=False,
    broker_transport_options={"visibility_timeout": 5, "unacked_restore_interval": 1, "unacked_restore_throttle": 1},
)
task = app.task(work)
background_task = app.task(tally, ignore_result=True)
stored_task = app.task(tally, name="stored_tally")


class CeleryClient(Client):
    def submit(self, items: Sequence[Item]) -> list[AsyncResult]:
        return [task.delay(item) for item in items]

    def fetch(self, handle: list[AsyncResult]) -> list[Item]:
        return [result.get() for result in handle]


class Celery(OnRedis):
    library_version = celery.__version__
    pool = "solo"

    def worker_command(self) -> list[str]:
        options = ["--concurrency=1", "--without-gossip", "--without-mingle", "--without-heartbeat"]
        return [sys.executable, "-m", "celery", f"--app={__name__}:app", "worker", f"--pool={self.pool}", *options]

    def connect(self) -> Client:
        return CeleryClient()

    @staticmethod
    def starter(address: str) -> Starter:
        return background_task.delay


class Durable(Celery):
    """The closest that Celery comes to the durability of tiflow's `start`."""

    appendfsync = "always"

    @staticmethod
    def starter(address: str) -> Starter:
        return stored_task.delay


class Prefork(Celery):
    """This pool is slower, but its node survives the process of a task."""

    pool = "prefork"
