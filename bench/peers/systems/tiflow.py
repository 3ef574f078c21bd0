"""tiflow with three masters, through jobs and through a pool."""

from collections.abc import Sequence
from concurrent.futures import Executor, Future
from pathlib import Path

import tiflow
from bench import processes
from bench.peers.system import WORKERS, Client, System
from bench.peers.task import Item, work
from tests.support.calls import start_map
from tests.support.cluster import Cluster


class JobClient(Client):
    def __init__(self, client: tiflow.Client) -> None:
        self._client = client

    def submit(self, items: Sequence[Item]) -> tiflow.Job[list[Item]]:
        return start_map(self._client, work, items)

    def fetch(self, handle: tiflow.Job[list[Item]]) -> list[Item]:
        return list(handle.results())


class PoolClient(Client):
    def __init__(self, pool: Executor) -> None:
        self._pool = pool

    def submit(self, items: Sequence[Item]) -> list[Future[Item]]:
        return [self._pool.submit(work, item) for item in items]

    def fetch(self, handle: list[Future[Item]]) -> list[Item]:
        return [future.result() for future in handle]


class Jobs(System):
    version = tiflow.__version__

    def __init__(self) -> None:
        # without `env` the harness forks the masters from one process, and they would share memory
        self._cluster = Cluster(masters=3, executors=WORKERS, data_dir=Path.cwd(), env={"PYTHONUNBUFFERED": "1"})
        self._cluster.start()

    def connect(self) -> Client:
        return JobClient(self._cluster.client())

    def kill_worker(self, task_pid: int) -> None:
        for name in self._cluster.executors:
            if task_pid in (pids := processes.tree(self._cluster.pid(name))):
                processes.kill(pids)
                self._cluster.wait(name)

    def replace_workers(self) -> None:
        for name in self._cluster.executors:
            if not self._cluster.running(name):
                self._cluster.restart(name)
        self._cluster.wait_executors(WORKERS)

    def kill_scheduler(self) -> None:
        self._cluster.kill(self._cluster.wait_leader())


class Pool(Jobs):
    def __init__(self) -> None:
        super().__init__()
        self._pool = self._cluster.client().executor()

    def connect(self) -> Client:
        return PoolClient(self._pool)
