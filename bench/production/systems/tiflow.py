"""tiflow with three masters. PYTHONPATH selects the release, together with its own test harness."""

import importlib
import os
import sys
from collections.abc import Mapping
from pathlib import Path

import tiflow
from bench import trials
from bench.production.system import NODES, SLOTS, WAIT_S_MAX, on_node
from bench.production.work import Order
from tests.support.cluster import Cluster

CHECKOUT = Path(__file__).resolve().parents[3]
TASK_USER = "nobody"
#: Runs its arguments with the four capabilities of our systemd unit and containers. The helper comes from the
#: checkout even for the previous release, because it then lets TASK_USER reach the whole checkout.
WITH_FOUR_CAPABILITIES = f"""
import os, sys
sys.path.insert(0, {str(CHECKOUT)!r})
from tests.system.security import machine
machine.enter("container")
os.execvp(sys.argv[1], sys.argv[1:])
"""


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
    has_production_settings = os.geteuid() == 0  #: Only root can run tasks as another user.

    def __init__(self) -> None:
        executor_config = {}
        if self.has_production_settings:
            executor_config["sandbox"] = {"user": TASK_USER}
            Path.cwd().chmod(0o711)  # Tasks pass through this directory.
            # The executors cannot see root's home directory, which would otherwise hold the key of the cluster.
            os.environ["XDG_CONFIG_HOME"] = str(Path.cwd() / "config")
        self.cluster = Cluster(
            masters=3,
            executors=NODES,
            slots=self.slots // NODES,
            data_dir=Path.cwd(),
            env={"PYTHONPATH": os.environ["PYTHONPATH"]},
            executor_config=executor_config,
            before=self._before,
        )
        self.cluster.start()
        self.address = self.cluster.master_addrs
        with tiflow.Client(self.address) as client:
            client.apps.deploy(self.caller.app)
            trials.record({"executors": self._describe(client.admin.executors()[0].labels)})

    def node_pids(self) -> list[int]:
        return [self.cluster.pid(name) for name in self.cluster.executors]

    def _before(self, name: str) -> list[str]:
        words = on_node(name)
        if self.has_production_settings and name.startswith("e"):
            # The trial's TMPDIR contains the data directory, which Landlock alone cannot hide there.
            words += ["TMPDIR=/tmp", sys.executable, "-c", WITH_FOUR_CAPABILITIES]
        return words

    def _describe(self, labels: Mapping[str, str]) -> str:
        settings = "production" if self.has_production_settings else "default"
        return f"{settings} settings, `sandbox={labels['sandbox']}`, `sandbox.kernel={labels['sandbox.kernel']}`"
