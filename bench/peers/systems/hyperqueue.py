"""HyperQueue. Its Python package contains the server and the workers, but not the program `hq`."""

import signal
import subprocess
import sys
from importlib.metadata import version
from pathlib import Path

import hyperqueue
from hyperqueue.cluster import LocalCluster, WorkerConfig

from bench.peers.system import WORKERS, Client, System, wait_for_start

DIRECTORY = Path("hyperqueue-server").absolute()
READY = Path("ready")


class HyperQueueClient(Client):
    def __init__(self) -> None:
        self._client = hyperqueue.Client(DIRECTORY)

    def run_commands(self, argv: list[str], count: int) -> None:
        job = hyperqueue.Job()
        for _ in range(count):
            job.program(argv, stdout=None, stderr=None)
        assert self._client.wait_for_jobs([self._client.submit(job)]), "a command failed"


class HyperQueue(System):
    version = version("hyperqueue")

    def __init__(self) -> None:
        subprocess.Popen([sys.executable, "-m", __name__])
        wait_for_start("the server", READY.exists)

    def connect(self) -> Client:
        return HyperQueueClient()

    def wait_for_workers(self, client: Client) -> None:
        client.run_commands(["true"], WORKERS)


def serve() -> None:
    DIRECTORY.mkdir()
    with LocalCluster(str(DIRECTORY)) as cluster:
        for _ in range(WORKERS):
            cluster.start_worker(WorkerConfig(cores=1))
        READY.touch()
        while True:
            signal.pause()


if __name__ == "__main__":
    serve()
