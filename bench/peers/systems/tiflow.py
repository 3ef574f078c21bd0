"""tiflow with three masters. The task and the workflow come from script/main.py."""

import importlib
import os
import sys
from collections.abc import Sequence
from pathlib import Path

import tiflow
from bench import processes
from bench.peers.system import WORKERS, Client, Starter, System
from bench.peers.task import Item
from tests.support.cluster import Cluster

APP = Path(__file__).parents[1] / "app"


class TiflowClient(Client):
    def __init__(self, client: tiflow.Client, work: tiflow.Task, count_to: tiflow.Workflow) -> None:
        self._client = client
        self._work = work
        self._count_to = count_to

    def submit(self, items: Sequence[Item]) -> list[tiflow.Future[Item]]:
        return [self._work.submit(item) for item in items]

    def map(self, items: Sequence[Item]) -> list[tiflow.Future[Item]]:
        return self._work.map(items)

    def fetch(self, handle: list[tiflow.Future[Item]]) -> list[Item]:
        return [future.result() for future in handle]

    def run_workflow(self, steps: int) -> int:
        return self._count_to.start(steps).result()

    def run_commands(self, argv: list[str], count: int) -> None:
        tiflow.command(argv).start_map(range(count)).result()


class Tiflow(System):
    version = tiflow.__version__

    def __init__(self, work: tiflow.Task, count_to: tiflow.Workflow) -> None:
        # without `env` the harness forks the masters from one process, and they would share memory
        self._cluster = Cluster(masters=3, executors=WORKERS, data_dir=Path.cwd(), env={"PYTHONUNBUFFERED": "1"})
        self._cluster.start()
        self.address = self._cluster.master_addrs
        self._connection = tiflow.connect(self.address)
        self._client = TiflowClient(self._connection, work, count_to)

    def connect(self) -> Client:
        return self._client

    def deploy(self) -> None:
        self._connection.apps.deploy(APP)

    @staticmethod
    def starter(address: str) -> Starter:
        os.environ.update(TIFLOW_APP="peers", TIFLOW_MASTER_ADDRS=address)
        sys.path.insert(0, str(APP))
        return importlib.import_module("background").tally.start

    def leader_pids(self) -> list[int]:
        return processes.tree(self._cluster.pid(self._cluster.wait_leader()))

    def kill_node(self, task_pid: int) -> None:
        for name in self._cluster.executors:
            pids = processes.tree(self._cluster.pid(name))
            if task_pid in pids:
                processes.kill(pids)
                self._cluster.wait(name)

    def replace_workers(self) -> None:
        for name in self._cluster.executors:
            if not self._cluster.running(name):
                self._cluster.restart(name)
        self._cluster.wait_executors(WORKERS)

    def kill_scheduler(self) -> None:
        self._cluster.kill(self._cluster.wait_leader())
