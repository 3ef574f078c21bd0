"""The interface between the measurements and the systems.

An adapter implements only the methods that its measurements in the catalog need.
"""

import os
import socket
import subprocess
import tempfile
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from bench import processes
from bench.peers.task import Item
from tests.support.ports import free_port

HOST = "127.0.0.1"
WORKERS = 2
START_S_MAX = 60

Starter = Callable[[str], object]  #: starts the task `tally(path)`, and does not wait for its result


class Gate:
    """An item whose tasks keep running until the gate is opened."""

    def __init__(self) -> None:
        self.item = tempfile.mkdtemp(dir=os.getcwd())

    def pids(self) -> list[int]:
        """Return the processes in which a task has started."""
        return [int(path.stem) for path in Path(self.item).glob("*.pid")]

    def open(self) -> None:
        Path(self.item, "go").touch()


class Client:
    """A client, used by one thread."""

    def submit(self, items: Sequence[Item]) -> Any:
        """Submit the task `work(item)` for each item in a loop. Return a handle for `fetch`."""
        raise NotImplementedError

    def map(self, items: Sequence[Item]) -> Any:
        """Submit the same tasks as `submit`, but all at once."""
        raise NotImplementedError

    def fetch(self, handle: Any) -> list[Item]:
        """Wait for the results and return them in order."""
        raise NotImplementedError

    def run_workflow(self, steps: int) -> int:
        """Run a workflow that counts its recorded steps, and return its result."""
        raise NotImplementedError

    def run_commands(self, argv: list[str], count: int) -> None:
        """Run a command `count` times as one job. Raise an error if a command fails."""
        raise NotImplementedError


class System:
    """A running scheduler with its workers, and its files in the current directory. The caller kills them all."""

    version = ""
    address: str  #: the argument of `starter`

    def connect(self) -> Client:
        raise NotImplementedError

    def wait_for_workers(self, client: Client) -> None:
        """Submit blocking tasks until each worker runs one. A worker that starts early may prefetch several."""
        gate = Gate()
        handles = []

        def occupy_worker() -> bool:
            handles.append(client.submit([gate.item]))
            return wait_until(lambda: len(gate.pids()) >= WORKERS, 0.1)

        wait_for_start("the workers", occupy_worker)
        gate.open()
        for handle in handles:
            client.fetch(handle)

    def deploy(self) -> None:  # most workers import their tasks when they start
        """Make the task of `starter` available."""

    @staticmethod
    def starter(address: str) -> Starter:
        """Connect to the system from another process."""
        raise NotImplementedError

    def leader_pids(self) -> list[int]:
        """Return the processes of the leader, if its CPU time is reported separately."""
        return []

    def kill_node(self, task_pid: int) -> None:
        """Kill all processes of the worker node that runs a task in this process."""
        raise NotImplementedError

    def replace_workers(self) -> None:
        """Start the workers that have ended again."""
        raise NotImplementedError

    def kill_scheduler(self) -> None:
        """Kill the scheduler. If the system recovers only by a restart, restart it at once."""
        raise NotImplementedError


class WorkerProcesses(System, ABC):
    """A system in which one command runs a worker node."""

    nodes = WORKERS

    def __init__(self) -> None:
        self.workers: list[subprocess.Popen[bytes]] = []
        self.replace_workers()

    @abstractmethod
    def worker_command(self) -> list[str]: ...

    def kill_node(self, task_pid: int) -> None:
        (worker,) = (one for one in self.workers if task_pid in processes.tree(one.pid))
        processes.kill(processes.tree(worker.pid))
        worker.wait()

    def replace_workers(self) -> None:
        self.workers = [one for one in self.workers if one.poll() is None]
        while len(self.workers) < self.nodes:
            self.workers.append(subprocess.Popen(self.worker_command()))


class SingleServer(WorkerProcesses):
    """A system of one server process and of workers that connect to it."""

    def __init__(self, port: int | None = None) -> None:
        self.port = port or free_port()
        self.address = f"{HOST}:{self.port}"
        self._start_server()
        super().__init__()

    @abstractmethod
    def server_command(self) -> list[str]: ...

    def kill_scheduler(self) -> None:
        self._server.kill()
        self._server.wait()
        self._start_server()

    def _start_server(self) -> None:
        self._server = subprocess.Popen(self.server_command())
        wait_for_start("the server", self.server_is_ready)

    def server_is_ready(self) -> bool:
        if self._server.poll() is not None:
            raise RuntimeError(f"the server exited with code {self._server.returncode}")
        with socket.socket() as probe:
            return probe.connect_ex((HOST, self.port)) == 0


def wait_for_start(what: str, condition: Callable[[], object]) -> None:
    if not wait_until(condition, START_S_MAX):
        raise TimeoutError(f"{what} did not start within {START_S_MAX} s")


def wait_until(condition: Callable[[], object], within_s: float, every_s: float = 0.002) -> bool:
    """Return whether the condition became true in time."""
    deadline = time.monotonic() + within_s
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(every_s)
    return True
