"""The interface between the measurements and the systems."""

import socket
import subprocess
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from typing import Any

from bench import processes
from bench.peers.task import Item
from tests.support.ports import free_port

HOST = "127.0.0.1"
WORKERS = 2
START_S_MAX = 30


class Client(ABC):
    """A client, used by one thread."""

    @abstractmethod
    def submit(self, items: Sequence[Item]) -> Any:
        """Submit one task `work(item)` per item. Return a handle for `fetch`."""

    @abstractmethod
    def fetch(self, handle: Any) -> list[Item]:
        """Wait for the results and return them in order."""


class System(ABC):
    """A running scheduler with its workers, and its files in the current directory. The caller kills them all."""

    version: str

    @abstractmethod
    def connect(self) -> Client: ...

    @abstractmethod
    def kill_worker(self, task_pid: int) -> None:
        """Kill all processes of the worker that runs a task in this process."""

    @abstractmethod
    def replace_workers(self) -> None:
        """Start the workers that have ended again."""

    @abstractmethod
    def kill_scheduler(self) -> None:
        """Kill the scheduler. If the system recovers only by a restart, restart it at once."""


class SingleServer(System):
    """A system of one server process and of workers that connect to it."""

    def __init__(self, port: int | None = None) -> None:
        self.port = port or free_port()
        self.workers: list[subprocess.Popen[bytes]] = []
        self._start_server()
        self.replace_workers()

    @abstractmethod
    def server_command(self) -> list[str]: ...

    @abstractmethod
    def worker_command(self) -> list[str]: ...

    def kill_worker(self, task_pid: int) -> None:
        (worker,) = (one for one in self.workers if task_pid in processes.tree(one.pid))
        processes.kill(processes.tree(worker.pid))
        worker.wait()

    def replace_workers(self) -> None:
        self.workers = [one for one in self.workers if one.poll() is None]
        while len(self.workers) < WORKERS:
            self.workers.append(subprocess.Popen(self.worker_command()))

    def kill_scheduler(self) -> None:
        self._server.kill()
        self._server.wait()
        self._start_server()

    def _start_server(self) -> None:
        self._server = subprocess.Popen(self.server_command())
        if not wait_until(self.server_is_ready, START_S_MAX):
            raise TimeoutError(f"the server did not start within {START_S_MAX} s")

    def server_is_ready(self) -> bool:
        if self._server.poll() is not None:
            raise RuntimeError(f"the server exited with code {self._server.returncode}")
        with socket.socket() as probe:
            return probe.connect_ex((HOST, self.port)) == 0


def wait_until(condition: Callable[[], object], within_s: float) -> bool:
    """Return whether the condition became true in time."""
    deadline = time.monotonic() + within_s
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(0.002)
    return True
