"""The load of a small site on a cluster that is being upgraded, and the checks of the guarantees.

A web server with the light client of the previous release starts about four jobs per second. It notes each request in
/marks/requests, and each task notes its execution in /marks/executions on its own machine. The id of a job is
FUNCTION-NUMBER, and the machines share one clock.
"""

import json
import time
from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

from tests.support.cluster import eventually
from tests.system.deploy.machines import WITHIN_S, Machine

TICK_S = 10
#: the steps of the workflow `order`, which waits for its signal before the last step
STEPS = ["reserve", "pack", "deliver"]
APP = f"""
import datetime, hashlib, json, time

import tiflow

ledger = tiflow.Limit("ledger", key="account", ordered=True)


def note(function, number):
    with open("/marks/executions", "a") as file:
        file.write(json.dumps([time.time(), function, number, tiflow.__version__]) + "\\n")


@tiflow.task
def ship(number):
    note("ship", number)
    return number


@tiflow.task(at_most_once=True)
def charge(number):
    note("charge", number)
    time.sleep(1)  # so that restarts meet a running call
    return number


@tiflow.task(limit=ledger, retries=3, backoff="2s")
def book(number, account):
    note("book", number)
    if number % 10 == 0 and tiflow.current().attempt == 1:
        raise ConnectionError("the later calls must wait for the retry")
    return number


@tiflow.task
def convert(number, data):
    note("convert", number)
    return data[::-1]


@tiflow.task(cron="@every {TICK_S}s", overlap="allow")
def tick(due: datetime.datetime = tiflow.SCHEDULED):
    note("tick", int(due.timestamp()))


@tiflow.task
def reserve(number):
    note("reserve", number)
    return number


@tiflow.task
def pack(number):
    note("pack", number)
    return hashlib.shake_128(b"%d" % number).digest(300_000)


@tiflow.task
def deliver(number, parcel, address):
    note("deliver", number)
    return [parcel[::-1], address]


@tiflow.workflow
def order(number):
    parcel = pack(reserve(number))
    return deliver(number, parcel, tiflow.signal("address").result())
"""
BATCHES = """

@tiflow.task(batch_size=3, batch_wait="2m")
def count_batch(items):
    return [len(items)] * len(items)
"""
START_BATCH = """
import tiflow

print(tiflow.gather(tiflow.connect().function("shop/count_batch").start_many([1, 2, 3])))
"""
#: It never repeats a request. After SIGTERM, it signals the remaining workflows, and reads all results once more.
WEB_SERVER = """
import hashlib, json, os, queue, signal, threading, time
from concurrent.futures import ThreadPoolExecutor

import tiflow

PAUSES_S = {"ship": 0.5, "book": 1, "charge": 2, "convert": 5, "order": 4}
client = tiflow.connect()
closing = threading.Event()
unread = queue.SimpleQueue()
jobs = {}
waiting = set()


def request(kind, function, number, send):
    began_s, error = time.time(), ""
    try:
        send()
    except Exception as exception:
        error = repr(exception)
    with open("/marks/requests", "a") as file:
        file.write(json.dumps([began_s, kind, function, number, time.time() - began_s, error]) + "\\n")


def large(number):
    return hashlib.shake_128(b"%d" % number).digest(300_000)


def start(function, number):
    arguments = [number]
    if function == "convert":
        arguments.append(large(number))
    if function == "book":
        arguments.append("main")
    jobs[function, number] = client.function(f"shop/{function}").options(id=f"{function}-{number}").start(*arguments)
    if function == "order":
        waiting.add(number)
    else:
        unread.put((function, number))


def send_address(number):
    waiting.remove(number)
    request("signal", "order", number, lambda: jobs["order", number].signal("address", f"street {number}"))


def read(function, number):
    def compare():
        expected = number
        if function == "convert":
            expected = large(number)[::-1]
        if function == "order":
            expected = [large(number)[::-1], f"street {number}"]
        if jobs[function, number].result(timeout=180) != expected:
            raise ValueError("the result is wrong")

    request("read", function, number, compare)


def continue_even_orders():
    for number in sorted(waiting):
        if number % 2 == 0:
            send_address(number)
            unread.put(("order", number))


def serve(function):
    number = 0
    while not closing.wait(PAUSES_S[function]):
        number += 1
        request("start", function, number, lambda: start(function, number))
        if function == "order" and os.path.exists("/marks/signal-now"):
            continue_even_orders()
            os.remove("/marks/signal-now")


def read_new_results():
    for function, number in iter(unread.get, None):
        read(function, number)


signal.signal(signal.SIGTERM, lambda *_: closing.set())
with ThreadPoolExecutor(len(PAUSES_S) + 1) as pool:
    reader = pool.submit(read_new_results)
    list(pool.map(serve, PAUSES_S))
    unread.put(None)
    reader.result()
for number in sorted(waiting):
    send_address(number)
for function, number in jobs:
    read(function, number)
"""
INSTALL_CLIENT = """
    python3 -m venv --without-pip /opt/web
    /opt/tiflow/current/bin/python -m pip --python /opt/web install --quiet /shared/previous/client/*.whl
"""


class Request(NamedTuple):
    began_s: float
    kind: str  #: start, signal or read
    function: str
    number: int
    took_s: float
    error: str


class Execution(NamedTuple):
    began_s: float
    function: str
    number: int  #: for `tick`, the time at which the run was due
    release: str


class Traffic:
    def __init__(self, web: Machine, masters: list[Machine]) -> None:
        """`web` needs an installed tiflow, only for its pip."""
        self._web, self._masters = web, masters
        addresses = ",".join(f"{one.address}:10240" for one in masters)
        self._python = f"env TIFLOW_MASTER_ADDRS={addresses} TIFLOW_TOKEN_FILE=/etc/web.token /opt/web/bin/python"
        self._phases = {0.0: "the opening"}  #: by the time at which they began

    def open(self) -> None:
        self._deploy(APP)
        token = self._masters[0].shell("tiflow token create web --role caller --project default 2>/dev/null")
        self._web.shell("install -m 600 /dev/stdin /etc/web.token", token)
        self._web.shell(INSTALL_CLIENT)
        self._web.write("/marks/web.py", WEB_SERVER)
        self._web.shell(f"systemd-run --unit=web --remain-after-exit -E HOME=/root {self._python} /marks/web.py")
        self._wait_for_more()

    @contextmanager
    def during(self, phase: str) -> Iterator[None]:
        """Name what the operator does, for the descriptions of problems. Leave when new work has run afterwards."""
        print(time.strftime("%X"), phase)
        self._phases[time.time()] = phase
        yield
        self._continue_even_orders()
        self._wait_for_more()

    def check_batches(self) -> None:
        """Deploy the app again, with a task that the previous release cannot run."""
        self._deploy(APP + BATCHES)
        assert self._web.shell(f"{self._python} -", START_BATCH) == "[3, 3, 3]\n"

    def close(self) -> None:
        """End the load, and wait until the web server has read the result of each job."""
        self._web.shell("systemctl kill web")
        state = "systemctl show --value --property=SubState web"
        eventually(lambda: self._web.shell(state) != "running\n", WITHIN_S, every_s=1)
        assert self._web.shell(state) == "exited\n", self._web.shell("journalctl -u web")

        self._masters[0].shell("tiflow schedule pause shop.tick")
        unfinished = "tiflow job list --quiet --function shop/tick --state waiting,running,retrying,paused"
        eventually(lambda: not self._masters[0].shell(unfinished), WITHIN_S, every_s=1)

    def summarize(self) -> str:
        starts, executions = self._requests("start"), self._executions()
        slowest = max(starts, key=lambda one: one.took_s)
        return (
            f"starts: {dict(Counter(one.function for one in starts))}\n"
            f"executions: {dict(Counter(one.function for one in executions))}\n"
            f"executions by release: {dict(Counter(one.release for one in executions))}\n"
            f"the slowest start: {self._describe(slowest, f'{slowest.took_s:.1f} s')}"
        )

    def find_problems(self) -> list[str]:
        requests = self._requests("start", "signal", "read")
        problems = [self._describe(one, f"a {one.kind} raised {one.error}") for one in requests if one.error]
        problems += self._masters[0].shell("tiflow job list --quiet --state failed,canceled").split()
        return problems + self._find_wrong_executions() + self._find_disorder()

    def _continue_even_orders(self) -> None:
        """Let half of the workflows from the previous phase finish in this phase. The others wait until the end."""
        trigger = self._web.marks / "signal-now"
        trigger.touch()
        eventually(lambda: not trigger.exists(), WITHIN_S)
        signaled = {one.number for one in self._requests("signal") if not one.error}
        eventually(lambda: signaled <= self._numbers_run("deliver"), WITHIN_S, every_s=1)

    def _wait_for_more(self) -> None:
        """Wait until the cluster has run new work of each kind, including an even and an odd order."""
        since_s = time.time()

        def count_new(function: str, last_task: str) -> int:
            starts = [one for one in self._requests("start") if one.function == function and one.began_s > since_s]
            return len({one.number for one in starts} & self._numbers_run(last_task))

        for function in ("ship", "charge", "book", "convert"):
            eventually(partial(count_new, function, function), WITHIN_S, every_s=1)
        eventually(lambda: count_new("order", "pack") >= 2, WITHIN_S, every_s=1)
        eventually(lambda: max(self._numbers_run("tick"), default=0) > since_s, WITHIN_S, every_s=1)

    def _numbers_run(self, function: str) -> set[int]:
        return {one.number for one in self._executions() if one.function == function}

    def _find_wrong_executions(self) -> list[str]:
        """Plain tasks may run twice. A step is so short that an executor records it before it stops."""
        executions = defaultdict(list)
        for one in self._executions():
            function = "order" if one.function in STEPS else one.function
            executions[function, one.number].append(one.function)

        problems = []
        for start in self._requests("start"):
            actual = executions[start.function, start.number]
            exactly = {"order": STEPS, "charge": ["charge"]}.get(start.function, actual)
            if not actual or actual != exactly:
                problems.append(self._describe(start, f"its executions were {actual}"))
        return problems

    def _find_disorder(self) -> list[str]:
        executions = self._executions()
        problems = []
        for earlier, later in pairwise(one for one in executions if one.function == "book"):
            if later.number < earlier.number:
                problems.append(self._describe(later, f"it ran after book-{earlier.number}"))

        ticks = sorted((one for one in executions if one.function == "tick"), key=lambda one: one.number)
        for earlier, later in pairwise(ticks):
            if later.number != earlier.number + TICK_S:
                problems.append(self._describe(later, f"the previous run was tick-{earlier.number}"))
        return problems

    def _describe(self, event: Request | Execution, text: str) -> str:
        began_s = max(at_s for at_s in self._phases if at_s < event.began_s)
        clock = time.strftime("%X", time.localtime(event.began_s))
        return f"{event.function}-{event.number} at {clock}, during {self._phases[began_s]}: {text}"

    def _deploy(self, source: str) -> None:
        desk = self._masters[0]
        desk.write("/marks/shop/shop.py", source)
        desk.write("/marks/shop/pyproject.toml", '[tool.tiflow]\napp = "shop"\nmodules = ["shop"]\n')
        desk.shell("tiflow deploy shop")

    def _requests(self, *kinds: str) -> list[Request]:
        requests = (Request(*row) for row in _read_rows(self._web.marks / "requests"))
        return [one for one in requests if one.kind in kinds]

    def _executions(self) -> list[Execution]:
        """Return the executions on all machines, oldest first."""
        return sorted(Execution(*row) for one in self._masters for row in _read_rows(one.marks / "executions"))


def _read_rows(path: Path) -> list[list[Any]]:
    if not path.exists():
        return []
    *complete, _ = path.read_text().split("\n")
    return [json.loads(line) for line in complete]
