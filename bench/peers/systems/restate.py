"""Restate with three nodes, and a service that uses its Python SDK."""

import asyncio
import json
import os
import statistics
import subprocess
import sys
import time
from collections.abc import Sequence
from functools import partial
from http.client import HTTPConnection
from importlib.metadata import version
from pathlib import Path
from typing import Any

import restate

from bench.peers import task
from bench.peers.system import HOST, Client, Starter, WorkerProcesses, wait_for_start
from bench.peers.task import Item
from tests.support.ports import free_port, free_ports

NODES = 3
CONFIG = """
node-name = "n{number}"
force-node-id = {number}
auto-provision = {is_first}
default-replication = 2
default-num-partitions = 1
listen-mode = "tcp"
bind-address = "{host}:{port}"
advertised-address = "http://{host}:{port}"
disable-telemetry = true
log-filter = "warn"
default-retry-policy.initial-interval = "10ms"
metadata-client.addresses = {peers}
admin.bind-address = "{admin}"
ingress.bind-address = "{ingress}"
"""

service = restate.Service("peers")


@service.handler()
async def work(context: restate.Context, item: Any) -> Any:
    if isinstance(item, str):  # only these items block
        return await asyncio.to_thread(task.work, item)
    return task.work(item)


@service.handler()
async def tally(context: restate.Context, path: str) -> None:
    task.tally(path)


async def step(item: int) -> int:
    """This is a coroutine function, because the SDK would pass a plain function to a thread."""
    return task.work(item)


@service.handler()
async def count_to(context: restate.Context, steps: int) -> int:
    total = 0
    for _ in range(steps):
        total = await context.run_typed("step", step, item=total + 1)
    return total


def create_app() -> Any:
    """Granian calls this in the child process that serves the requests."""
    Path(f"{os.getppid()}.ready").touch()
    return restate.app([service])


class RestateClient(Client):
    """One HTTP connection, which stays open and carries one request at a time."""

    def __init__(self, address: str) -> None:
        self._connection = HTTPConnection(address)

    def submit(self, items: Sequence[Item]) -> None:
        (item,) = items
        self._send("/peers/work", item)

    def fetch(self, handle: None) -> list[Item]:
        return [self._receive()]

    def run_workflow(self, steps: int) -> int:
        return self.post("/peers/count_to", steps)

    def post(self, path: str, value: object, key: str | None = None) -> Any:
        self._send(path, value, key)
        return self._receive()

    def _send(self, path: str, value: object, key: str | None = None) -> None:
        headers = {"Content-Type": "application/json", "Accept": "application/json"}
        if key:
            headers["Idempotency-Key"] = key
        self._connection.request("POST", path, json.dumps(value).encode(), headers)

    def _receive(self) -> Any:
        response = self._connection.getresponse()
        body = response.read()
        if response.status >= 300:
            raise OSError(f"HTTP status {response.status}: {body.decode()}")
        if not body:  # The handler has returned None.
            return None
        return json.loads(body)


def try_post(address: str, path: str, value: object) -> Any:
    """Return the answer, or None if the node is not ready."""
    try:
        return RestateClient(address).post(path, value)
    except OSError as error:
        print(f"{path}: {error}", file=sys.stderr)
        time.sleep(0.2)
        return None


def fastest(ingresses: list[str]) -> str:
    """Return the ingress with the lowest latency. Clients save a hop on the node that leads the partition."""
    clients = {address: RestateClient(address) for address in ingresses}
    times: dict[str, list[float]] = {address: [] for address in ingresses}
    for address in ingresses * 20:
        began_s = time.perf_counter()
        clients[address].post("/peers/work", 1)
        times[address].append(time.perf_counter() - began_s)
    return min(ingresses, key=lambda address: statistics.median(times[address]))


class Restate(WorkerProcesses):
    app_factory = f"{__name__}:create_app"

    def __init__(self) -> None:
        banner = subprocess.check_output(["restate-server", "--version"], text=True)
        self.version = f"{banner.split()[1]}, SDK {version('restate-sdk')}"
        self._service_port = free_port()
        super().__init__()
        self._admins = [f"{HOST}:{port}" for port in free_ports(NODES)]
        self._ingresses = [f"{HOST}:{port}" for port in free_ports(NODES)]
        ports = free_ports(NODES)
        for index in range(NODES):
            self._start_node(index, ports)
        deployment = {"uri": f"http://{HOST}:{self._service_port}"}
        wait_for_start("the service", partial(try_post, self._admins[0], "/deployments", deployment))
        for ingress in self._ingresses:
            wait_for_start("a node", partial(try_post, ingress, "/peers/work", 1))
        self.address = fastest(self._ingresses)

    def _start_node(self, index: int, ports: list[int]) -> None:
        config = CONFIG.format(
            number=index + 1,
            is_first=json.dumps(index == 0),
            host=HOST,
            port=ports[index],
            peers=json.dumps([f"http://{HOST}:{port}" for port in ports]),
            admin=self._admins[index],
            ingress=self._ingresses[index],
        )
        path = Path(f"node-{index}", "restate.toml")  # a node watches the directory of this file for changes
        path.parent.mkdir()
        path.write_text(config)
        subprocess.Popen(["restate-server", "--config-file", path])

    def worker_command(self) -> list[str]:
        options = ["--interface=asginl", "--http=2", "--no-ws", f"--host={HOST}", f"--port={self._service_port}"]
        return [sys.executable, "-m", "granian", *options, "--factory", self.app_factory]

    def connect(self) -> Client:
        return RestateClient(self.address)

    def wait_for_workers(self, client: Client) -> None:
        """Restate keeps its connection to one server, so tasks cannot show that the other server is ready."""
        for worker in self.workers:
            wait_for_start("a worker", Path(f"{worker.pid}.ready").exists)

    @staticmethod
    def starter(address: str) -> Starter:
        return partial(RestateClient(address).post, "/peers/tally/send")
