"""DBOS with PostgreSQL."""

import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Sequence
from functools import partial
from importlib.metadata import version
from pathlib import Path

from dbos import DBOS, DBOSClient, WorkflowHandle

from bench.peers import task
from bench.peers.system import HOST, WORKERS, Client, Starter, System, wait_for_start
from bench.peers.task import Item
from tests.support.ports import free_port

QUEUE = "tasks"
FAST_POLLING_S = 0.01


@DBOS.workflow()
def work(item: Item) -> Item:
    return task.work(item)


@DBOS.workflow()
def tally(path: str) -> None:
    task.tally(path)


@DBOS.step()
def step(item: Item) -> Item:
    return task.work(item)


@DBOS.workflow()
def count_to(steps: int) -> int:
    total = 0
    for _ in range(steps):
        total = step(total + 1)
    return total


def launch(url: str, queues: list[str]) -> None:
    DBOS(
        config={
            "name": "peers",
            "system_database_url": url,
            "application_version": "1",
            "executor_id": str(os.getpid()),
        }
    )
    DBOS.listen_queues(queues)
    DBOS.launch()


def start_postgres() -> str:
    """Start a server, and return its URL."""
    port = free_port()
    directory = Path("postgres")
    directory.mkdir()
    user = None
    if os.getuid() == 0:  # PostgreSQL refuses to run as root
        user = "nobody"
        shutil.chown(directory, user)
        Path.cwd().chmod(0o711)
    subprocess.run(
        ["initdb", "--no-sync", "--auth=trust", "-U", "peers", "-E", "UTF8", directory], user=user, check=True
    )
    subprocess.Popen(["postgres", "-D", directory, "-h", HOST, "-p", str(port), "-k", ""], user=user)
    status = directory / "postmaster.pid"
    wait_for_start("PostgreSQL", lambda: status.exists() and "ready" in status.read_text().split())
    return f"postgresql://peers:peers@{HOST}:{port}/postgres"


class DbosClient(Client):
    def submit(self, items: Sequence[Item]) -> list[WorkflowHandle[Item]]:
        return [DBOS.enqueue_workflow(QUEUE, work, item) for item in items]

    def fetch(self, handle: list[WorkflowHandle[Item]]) -> list[Item]:
        return [one.get_result(polling_interval_sec=FAST_POLLING_S) for one in handle]

    def run_workflow(self, steps: int) -> int:
        return count_to(steps)


class Dbos(System):
    polling_s = 1.0

    def __init__(self) -> None:
        banner = subprocess.check_output(["postgres", "--version"], text=True)
        self.version = f"{version('dbos')}, PostgreSQL {banner.split()[2]}"
        self.address = start_postgres()
        launch(self.address, queues=[])
        DBOS.register_queue(QUEUE, polling_interval_sec=self.polling_s)
        for _ in range(WORKERS):
            subprocess.Popen([sys.executable, "-m", __name__, self.address])

    def connect(self) -> Client:
        return DbosClient()

    def wait_for_workers(self, client: Client) -> None:
        wait_for_start("the workers", lambda: len(list(Path.cwd().glob("*.ready"))) == WORKERS)
        client.fetch(client.submit([0]))

    @staticmethod
    def starter(address: str) -> Starter:
        client = DBOSClient(system_database_url=address)
        return partial(client.enqueue, {"queue_name": QUEUE, "workflow_name": "tally"})


class FastPolling(Dbos):
    polling_s = FAST_POLLING_S


if __name__ == "__main__":
    launch(sys.argv[1], queues=[QUEUE])
    Path(f"{os.getpid()}.ready").touch()
    signal.pause()
