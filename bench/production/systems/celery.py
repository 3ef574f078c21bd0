"""Celery's prefork pool with Redis."""

import os
import sys

import celery

from bench.peers.system import WorkerProcesses
from bench.peers.systems.redis import URL, OnRedis
from bench.production import work
from bench.production.celery_app import shop
from bench.production.system import NODES, SLOTS, on_node

BROKER = "CELERY_BROKER_URL"  #: Celery reads this variable, which workers and clients inherit.


class CeleryCaller:
    def __init__(self, address: str) -> None:
        # With one app, forked clients would share its connections.
        self._app = shop.create_app()

    def start(self, function: str, order: work.Order, id: str | None) -> None:
        self._app.tasks[function].apply_async([order], task_id=id)


class Workers(WorkerProcesses):
    """The worker nodes, which are the same for each broker."""

    library_version = celery.__version__
    caller = CeleryCaller
    prefetch = shop.app.conf.worker_prefetch_multiplier
    #: A node waits for its broker once for each task, so more nodes are faster. Fewer nodes share more memory.
    nodes = NODES if work.LARGE_APP in os.environ else 2 * NODES

    def worker_command(self) -> list[str]:
        name = f"w{len(self.workers)}"
        command = [sys.executable, "-m", "celery", f"--app={shop.__name__}:app", "worker", f"--hostname={name}"]
        options = [f"--concurrency={SLOTS // self.nodes}", "--without-gossip", "--without-mingle"]
        return [*on_node(name), *command, *options]

    def node_pids(self) -> list[int]:
        return [worker.pid for worker in self.workers]


class Celery(Workers, OnRedis):
    def __init__(self) -> None:
        os.environ[BROKER] = URL
        super().__init__()
