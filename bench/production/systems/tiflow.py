"""tiflow with three masters. PYTHONPATH selects the release, together with its own test harness."""

import importlib
import os
import sys
from pathlib import Path

import tiflow
from bench.production.system import NODES, SLOTS, WAIT_S_MAX, on_node
from bench.production.work import Order
from tests.support.cluster import Cluster


class TiflowCaller:
    app = Path(__file__).parents[1] / "app"
    name, module = "production", "orders"

    def __init__(self, address: str) -> None:
        os.environ.update(TIFLOW_APP=self.name, TIFLOW_MASTER_ADDRS=address)
        sys.path.insert(0, str(self.app))
        self._app = importlib.import_module(self.module)

    def start(self, function: str, order: Order, id: str | None) -> None:
        task = getattr(self._app, function)
        if id:
            task = task.options(id=id)
        task.start(order)

    def call(self, function: str, order: Order) -> object:
        return getattr(self._app, function).start(order).result(timeout=WAIT_S_MAX)

    def start_many(self, function: str, orders: list[Order]) -> None:
        getattr(self._app, function).start_many(orders)


class Tiflow:
    version = tiflow.__version__
    caller = TiflowCaller
    prefetch = 1
    slots = SLOTS

    def __init__(self) -> None:
        self.cluster = Cluster(
            masters=3,
            executors=NODES,
            slots=self.slots // NODES,
            data_dir=Path.cwd(),
            env={"PYTHONPATH": os.environ["PYTHONPATH"]},
            before=on_node,
        )
        self.cluster.start()
        self.address = self.cluster.master_addrs
        with tiflow.Client(self.address) as client:
            client.apps.deploy(self.caller.app)

    def node_pids(self) -> list[int]:
        return [self.cluster.pid(name) for name in self.cluster.executors]
