"""The workloads for the outbox and for Celery.

They have their own app, so that the frequent deploys of the other app need not import these libraries. Their
jobs stay until the app is deleted, because an id prevents a duplicate only while its job is kept.
"""

import os
import random
import subprocess
import sys
from collections.abc import Sequence
from contextlib import suppress

from celery import Celery
from kombu.exceptions import OperationalError

import tiflow
from tests.support.cluster import Cluster, eventually
from tests.system.chaos import record
from tests.system.chaos.deployed_app import SHOP, DeployedApp
from tests.system.chaos.patience import PATIENCE_S, patiently
from tests.system.chaos.record import Attempt
from tests.system.chaos.workloads import Workload, expect


class OutboxOrders(Workload):
    """Orders are placed during all faults. Each committed order must have one job, and the others must have none."""

    name = "outbox"

    def __init__(self, client: tiflow.Client, app: DeployedApp, cluster: Cluster) -> None:
        super().__init__(client, app)
        self._environment = os.environ | cluster.client_environment()
        self._environment |= {"TIFLOW_APP": SHOP, "SOAK_RECORD": str(cluster.directory / record.FILE)}
        database = cluster.directory / f"{record.FILE}.sqlite3"
        database.touch()  # SQLite would create a file that the sweeper's user cannot change
        self._committed: set[int] = set()
        self._unread: dict[str, int] = {}  #: the number of each order by the id of its job

    def prepare(self) -> None:
        self._web = subprocess.Popen(
            [sys.executable, "-B", "-c", "import shop_orders; shop_orders.serve()"],
            cwd=self.app.shop_root,
            env=self._environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        expect(self._answer(), "ready")

    def run(self, id: str, rng: random.Random) -> None:
        number = self.number_in(id)
        ending = rng.choice(("commit", "commit", "rollback"))
        print(number, ending, file=self._web.stdin, flush=True)
        job_id = self._answer()
        if ending == "commit":
            self._committed.add(number)
            self._unread[job_id] = number

    def finish(self) -> None:
        self._web.communicate()
        while self._unread:
            id, number = self._unread.popitem()
            # The job may not exist until the next sweep.
            job = patiently(lambda id=id: self.client.job(id), tiflow.errors.NotFound)
            expect(self.value(self.result(job)), number)

    def check_runs(self, every: Sequence[Attempt]) -> list[str]:
        receipts = record.of_kind(every, "receipt")
        problems = [f"{one} belongs to no committed order" for one in receipts if one.detail not in self._committed]
        return problems + record.double_runs(receipts)

    def _answer(self) -> str:
        assert self._web.stdout is not None
        line = self._web.stdout.readline()
        assert line, "the web server has failed"
        return line.strip()


class CeleryTasks(Workload):
    """A chain with `acks_late` must reach its end. A plain task must end or call its errback, and never run twice."""

    name = "celery"

    def __init__(self, client: tiflow.Client, app: DeployedApp, cluster: Cluster) -> None:
        super().__init__(client, app)
        self._celery = Celery(broker=f"tiflow://{SHOP}?masters={cluster.master_addrs}", set_as_current=False)
        self._ends = cluster.directory / "celery"
        self._ends.mkdir()
        cluster.let_tasks_change(self._ends)

    def run(self, id: str, rng: random.Random) -> None:
        number, signature = self.number_in(id), self._celery.signature
        shipped, charged = self._ends / f"{id}-shipped", self._ends / f"{id}-charged"
        chain = signature("shop_celery.pack", [number]) | signature("shop_celery.ship", [str(shipped)])
        charge = signature("shop_celery.charge", [number, str(charged)])
        charge.link_error(signature("shop_celery.charge_failed"))

        expected = []
        for message, file in ((chain, shipped), (charge, charged)):
            with suppress(OperationalError):  # the message may or may not have a job
                message.delay()
                expected.append(file)
        for file in expected:
            eventually(file.exists, PATIENCE_S, every_s=0.2)

    def check_runs(self, every: Sequence[Attempt]) -> list[str]:
        problems = record.second_attempts(record.of_kind(every, "charge"))
        for kind in ("pack", "ship", "charge"):
            attempts = record.of_kind(every, kind)
            problems += record.double_runs(attempts)
            if not attempts:
                problems.append(f"the Celery task {kind} never ran")
        return problems
