"""Counts the Python function calls that one operation costs in each process of a cluster.

Unlike a time, this count hardly depends on the load of the machine. It leaves out Raft, whose cost follows from the
number of log entries, and the followers, which repeat a part of the leader's work. Each operation is repeated, and
the third cheapest repetition counts, so that no heartbeat or other periodic work is included.
"""

import mmap
import os
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path

import click
from rich.console import Console
from rich.table import Table

import tiflow
from bench.processes import tree
from tests.support.cluster import Cluster

BUDGETS = {"submit": 600, "start": 600, "workflow": 1_200}
ROLES = ("client", "leader", "agents", "guardians", "workers")
REPETITIONS = 25
SETTLE_S = 0.02  #: time for the acknowledgements that follow an operation

#: Runs in every process. While the switch is on, it appends the name of each called function to a file of the
#: process. The files are mapped into memory, because a worker cannot keep a descriptor or open a file after it has
#: started.
RECORDER = """
import mmap, os, sys, threading

def _map(name):
    with open(os.path.join(os.path.dirname(__file__), name), "a+b") as file:
        file.truncate(256 << 20)
        return mmap.mmap(file.fileno(), 0)

def _begin():
    global _names
    _names = _map(f"{os.getpid()}.calls")

def _record(frame, event, argument):
    if event == "call" and _switch[0]:
        code = frame.f_code
        if "/raft/" not in code.co_filename and "pysyncobj" not in code.co_filename:
            _names.write(f"{frame.f_globals.get('__name__')}:{code.co_qualname}\\n".encode())

_switch = _map("switch")
_begin()
os.register_at_fork(after_in_child=_begin)
threading.setprofile(_record)
sys.setprofile(_record)
"""
APP = "import tiflow\n\n@tiflow.task\ndef same(value):\n    return value\n"


@tiflow.task(retries=3, backoff=0)
def same(value: int) -> int:
    return value


@tiflow.workflow
def three_steps(value: int) -> int:
    return same(same(same(value)))


class Recordings:
    """Reads what the processes have recorded."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._offsets = Counter[int]()

    def record(self, operation: Callable[[], object]) -> None:
        with (self._directory / "switch").open("r+b") as file, mmap.mmap(file.fileno(), 1) as switch:
            switch[0] = 1
            operation()
            time.sleep(SETTLE_S)
            switch[0] = 0

    def take(self, pid: int) -> list[str]:
        """Return the names that a process has recorded since the last call."""
        path = self._directory / f"{pid}.calls"
        if not path.exists():
            return []
        with path.open("r+b") as file, mmap.mmap(file.fileno(), 0) as names:
            start = self._offsets[pid]
            self._offsets[pid] = names.find(b"\0", start)
            return names[start : self._offsets[pid]].decode().split()


def roles_of(cluster: Cluster) -> dict[int, str]:
    roles = {os.getpid(): "client", cluster.pid(cluster.wait_leader()): "leader"}
    for name in cluster.executors:
        agent, reaper, guardian, *workers = tree(cluster.pid(name))
        roles |= {agent: "agents", reaper: "guardians", guardian: "guardians"} | dict.fromkeys(workers, "workers")
    return roles


def measure(cluster: Cluster, recordings: Recordings, operation: Callable[[], object]) -> dict[str, list[str]]:
    """Return the functions that each role calls for one operation."""
    for _ in range(20):
        operation()
    roles = roles_of(cluster)
    repetitions: dict[str, list[list[str]]] = {role: [] for role in ROLES}
    for _ in range(REPETITIONS):
        recordings.record(operation)
        for role in ROLES:
            pids = [pid for pid in roles if roles[pid] == role]
            repetitions[role].append([name for pid in pids for name in recordings.take(pid)])
    return {role: sorted(repetitions[role], key=len)[2] for role in ROLES}


def show_functions(console: Console, operation: str, calls: dict[str, list[str]], most: int) -> None:
    for role, names in calls.items():
        table = Table("calls", "function", title=f"{operation}: {role}", title_justify="left", box=None)
        for name, count in Counter(names).most_common(most):
            table.add_row(str(count), name)
        if names:
            console.print(table)


@click.command(help=__doc__)
@click.argument("operations", nargs=-1, type=click.Choice(list(BUDGETS)))
@click.option("--functions", default=0, metavar="N", help="Also list the N most frequent functions of each role.")
def main(operations: tuple[str, ...], functions: int) -> None:
    console = Console(width=118, highlight=False)
    table = Table("", *ROLES, "total", "budget", title="Python function calls for one operation")
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        (directory / "sitecustomize.py").write_text(RECORDER)
        app = directory / "app"
        app.mkdir()
        (app / "jobs.py").write_text(APP)
        (app / "pyproject.toml").write_text('[tool.tiflow]\napp = "shop"\nmodules = ["jobs"]\n')

        with Cluster(env={"PYTHONPATH": name}) as cluster:
            exec(RECORDER, {"__file__": str(directory / "sitecustomize.py")})  # before the client starts its threads
            with cluster.client() as client:
                client.apps.deploy(app)
                deployed = client.function("shop/same")
                known = {
                    "submit": lambda: same.submit(3).result(),
                    "start": lambda: deployed.start(3).result(),
                    "workflow": lambda: three_steps.start(3).result(),
                }
                recordings = Recordings(directory)
                for operation in operations or BUDGETS:
                    calls = measure(cluster, recordings, known[operation])
                    counts = [len(calls[role]) for role in ROLES]
                    table.add_row(operation, *(f"{count:,}" for count in (*counts, sum(counts), BUDGETS[operation])))
                    if functions:
                        show_functions(console, operation, calls, functions)
        sys.setprofile(None)
    console.print(table)


if __name__ == "__main__":
    main()
