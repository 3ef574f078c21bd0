"""Counts the Python function calls that one operation costs in each process of a cluster.

Unlike a time, this count hardly depends on the load of the machine. It covers all threads of the client, the leader,
and the executor's processes. Each resumption of a coroutine or generator counts as a call. It leaves out:

- Functions that are not written in Python, such as those of msgspec, uvloop and the core of gRPC.
- Functions in tiflow/raft and pysyncobj, whose cost follows from the number of log entries. The functions that they
  call elsewhere do count.
- The followers, which repeat a part of the leader's work. The cluster has only one master.
- Work that only the first calls cause, such as sending a template or starting a worker.
- Periodic work, such as heartbeats, writing audit records and releasing the results of submitted calls. Each
  operation is repeated, and the third cheapest repetition of each role counts.

tests/system/clients/test_python_call_budgets.py holds each operation to its budget, and `make bench NAME=calls`
shows the counts.
"""

import mmap
import os
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from types import FrameType
from typing import Any
from unittest.mock import patch

from tests.support.cluster import REPOSITORY, Cluster, descendants
from tiflow.client.futures import conversation

#: The budgets are fixed ceilings that do not follow the measured counts, so the remaining margin can be small.
#: "limit" is a `start` of a task that also has a limit.
BUDGETS = {"submit": 1_125, "start": 910, "limit": 1_000, "workflow": 5_310}
ROLES = ("client", "leader", "agents", "supervisors", "workers")
WARM_UPS = 20
SETTLE_S = 0.02  #: time for the acknowledgements that follow an operation
#: The result of `submit` arrives before its second log entry, so a repetition lasts until the leader has applied two.
ENTRIES, APPLY, ENTRIES_WAIT_S = 2, "tiflow.sched.machine:Machine.apply", 1.0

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
threading.setprofile(_record)
sys.setprofile(_record)
"""
IN_CHILDREN = "os.register_at_fork(after_in_child=_begin)"
#: Audit records are written, and the results of submitted calls are released, in periodic batches. On a busy machine,
#: every repetition would last long enough to include a batch.
BATCH_PERIOD_S = 2.0
RARE_AUDIT_BATCHES = f"from tiflow.master.auth import audit; audit.GATHER_S = {BATCH_PERIOD_S}"
#: Tasks as applications write them, with a timeout, retries and a log line. They run as an app and as a script.
APP = """
import logging
import tiflow

@tiflow.task(retries=3, timeout="1m")
def handle(order):
    logging.getLogger("shop").warning("handling order %s", order["id"])
    return order["id"]

@tiflow.task(retries=3, timeout="1m", limit=tiflow.Limit("api", concurrency=10, rate="1000/s"))
def limited(order):
    logging.getLogger("shop").warning("handling order %s", order["id"])
    return order["id"]

@tiflow.workflow
def three_steps(order):
    return [handle(order), handle(order), handle(order)]
"""
#: A forked worker gets its final pid only after the handlers that were registered before its fork server's.
IN_FORKS = """
import os, sitecustomize
BORN = os.getpid()
os.register_at_fork(after_in_child=sitecustomize._begin)

@tiflow.task
def is_forked():
    return os.getpid() != BORN
"""
#: The argument of every call, which has 2 KB as JSON.
ORDER = {"id": 7, "lines": [{"sku": f"sku-{n:04}", "count": n, "note": "x" * 56} for n in range(20)]}

Calls = dict[str, Counter[str]]  #: by role, how often each function is called


@contextmanager
def counted_calls(*, with_lines: bool = False) -> Iterator[Counter[str]]:
    """Count the calls of tiflow's functions in this thread, by name.

    With `with_lines`, each executed line counts too, which reveals a loop that calls nothing."""
    calls, package = Counter[str](), str(REPOSITORY / "tiflow")

    def count(frame: FrameType, event: str, _: object) -> Any:
        if not frame.f_code.co_filename.startswith(package):
            return None
        calls[frame.f_code.co_qualname] += 1
        return count if with_lines else None

    former = sys.gettrace()
    sys.settrace(count)
    try:
        yield calls
    finally:
        sys.settrace(former)


class Recordings:
    """Reads what the processes have recorded."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._offsets = Counter[int]()

    def record(self, operation: Callable[[], object], leader_pid: int) -> None:
        """Between the two writes to the switch, this method calls no Python function but the operation."""
        with (
            (self._directory / "switch").open("r+b") as switch_file,
            mmap.mmap(switch_file.fileno(), 1) as switch,
            (self._directory / f"{leader_pid}.calls").open("r+b") as leader_file,
            mmap.mmap(leader_file.fileno(), 0) as of_leader,
        ):
            start = self._offsets[leader_pid]
            switch[0] = 1
            operation()
            until_s = time.monotonic() + ENTRIES_WAIT_S
            while time.monotonic() < until_s:
                if of_leader[start : of_leader.find(b"\0", start)].count(APPLY.encode()) >= ENTRIES:
                    break
                time.sleep(0.001)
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
        agent = cluster.pid(name)
        reaper, supervisor, *workers = descendants(agent)
        roles |= {agent: "agents", reaper: "supervisors", supervisor: "supervisors"} | dict.fromkeys(
            workers, "workers"
        )
    return roles


class CountedCluster:
    """A cluster in which all processes record their calls. Create it with `counted_cluster`."""

    def __init__(self, cluster: Cluster, directory: Path, operations: dict[str, Callable[[], object]]) -> None:
        self._cluster = cluster
        self._recordings = Recordings(directory)
        self._operations = operations

    def measure(self, name: str) -> Iterator[Calls]:
        """Repeat an operation, and yield its calls after each repetition but the first two. The counts only fall."""
        operation = self._operations[name]
        for _ in range(WARM_UPS):
            operation()
        roles = roles_of(self._cluster)
        leader_pid = self._cluster.pid("m1")
        repetitions: dict[str, list[Counter[str]]] = {role: [] for role in ROLES}
        while True:
            self._recordings.record(operation, leader_pid)
            for role in ROLES:
                repetitions[role].append(Counter())
            for pid, role in roles.items():
                repetitions[role][-1].update(self._recordings.take(pid))
            if len(repetitions["client"]) >= 3:
                yield {role: sorted(repetitions[role], key=Counter.total)[2] for role in ROLES}


@contextmanager
def counted_cluster() -> Iterator[CountedCluster]:
    """Start one master and one executor. This defines the functions of APP in the module `__main__`."""
    script = sys.modules["__main__"]
    exec(APP, vars(script))
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        (directory / "sitecustomize.py").write_text(RECORDER + IN_CHILDREN)
        app = directory / "app"
        app.mkdir()
        (app / "jobs.py").write_text(APP + IN_FORKS)
        (app / "pyproject.toml").write_text('[tool.tiflow]\napp = "shop"\nmodules = ["jobs"]\n')

        env = {"PYTHONPATH": f"{directory}{os.pathsep}{REPOSITORY}"}
        with Cluster(1, 1, env=env, patches={"m1": RARE_AUDIT_BATCHES}) as cluster:
            exec(RECORDER, {"__file__": str(directory / "sitecustomize.py")})  # before the client starts its threads
            try:
                with patch.object(conversation, "LATER_S", BATCH_PERIOD_S), cluster.client() as client:
                    client.apps.deploy(app)
                    assert client.function("shop/is_forked").start().result()
                    deployed, limited = client.function("shop/handle"), client.function("shop/limited")
                    operations: dict[str, Callable[[], object]] = {
                        "submit": lambda: script.handle.submit(ORDER).result(),
                        "start": lambda: deployed.start(ORDER).result(),
                        "limit": lambda: limited.start(ORDER).result(),
                        "workflow": lambda: script.three_steps.start(ORDER).result(),
                    }
                    yield CountedCluster(cluster, directory, operations)
            finally:
                sys.setprofile(None)
                threading.setprofile(None)
