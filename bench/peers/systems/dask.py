"""Dask's distributed scheduler."""

import os
import sys
from collections.abc import Sequence

import distributed

from bench.peers.system import HOST, Client, SingleServer, Starter
from bench.peers.task import Item, tally, work

LOCAL = [f"--host={HOST}", "--no-dashboard", f"--dashboard-address={HOST}:0"]


class DaskClient(Client):
    def __init__(self, address: str) -> None:
        self._client = distributed.Client(address, set_as_default=False)

    def submit(self, items: Sequence[Item]) -> list[distributed.Future]:
        return [self._client.submit(work, item, pure=False) for item in items]

    def map(self, items: Sequence[Item]) -> list[distributed.Future]:
        return self._client.map(work, items, pure=False)

    def fetch(self, handle: list[distributed.Future]) -> list[Item]:
        return self._client.gather(handle)


class Dask(SingleServer):
    version = distributed.__version__

    def __init__(self) -> None:
        os.environ["DASK_DISTRIBUTED__SCHEDULER__WORKER_SATURATION"] = "inf"
        os.environ["DASK_DISTRIBUTED__WORKER__PROFILE__ENABLED"] = "False"
        super().__init__()

    def server_command(self) -> list[str]:
        return [sys.executable, "-m", "dask", "scheduler", f"--port={self.port}", *LOCAL]

    def worker_command(self) -> list[str]:
        return [sys.executable, "-m", "dask", "worker", self.address, "--nthreads=1", "--no-nanny", *LOCAL]

    def connect(self) -> Client:
        return DaskClient(self.address)

    @staticmethod
    def starter(address: str) -> Starter:
        client = distributed.Client(address)
        return lambda path: distributed.fire_and_forget(client.submit(tally, path, pure=False))

    def kill_scheduler(self) -> None:
        super().kill_scheduler()
        for worker in self.workers:  # they never reconnect
            worker.kill()
            worker.wait()
        self.replace_workers()
