"""Record the requests of concurrent clients and the answers, and check whether they are linearizable.

The requests are about a few jobs that wait forever, because no executor matches: so only the clients change them. All
requests can be retried: a job is submitted, paused and canceled, and never returns to an earlier state.
"""

import random
import threading
import time
from collections.abc import Callable, Hashable, Sequence
from contextlib import suppress
from typing import Any

import tiflow
from tests.support.cluster import Cluster
from tests.support.linearizability import Operation, Step, find_anomaly, picture
from tests.system.chaos.patience import KEEP_S, cancel_and_delete
from tiflow.errors import AlreadyExists, NotFound, TiflowError
from tiflow.spec.model import Command, JobSpec, Selector, TaskSpec

CLIENTS = 3
KEY_S = 2.5  #: all clients use one job for this time, then the next, so that a key has less than 100 operations
NOWHERE = (Selector("chaos", "eq", ("no executor has this",)),)
MISSING = "missing"
PREFIX = "history-"
REMOVE_EVERY_S = 10.0


class Histories:
    """Runs clients in threads until `stop` is called, and records their operations."""

    def __init__(self, cluster: Cluster, seed: int) -> None:
        self._began = time.monotonic()
        self._stopping = threading.Event()
        self.operations: list[Operation] = []
        self._client = cluster.client(timeout=20.0)
        #: the number of the job that each client is using; no client returns to an earlier job
        self._positions = {f"c{number}": 0 for number in range(CLIENTS)}
        self._threads = [
            threading.Thread(
                target=self._run, args=(f"c{number}", cluster.client(timeout=20.0), random.Random(seed + number))
            )
            for number in range(CLIENTS)
        ]
        self._threads.append(threading.Thread(target=self._remove_old_jobs))
        for thread in self._threads:
            thread.start()

    def stop(self) -> None:
        self._stopping.set()
        for thread in self._threads:
            thread.join()

    @property
    def unknown(self) -> int:
        return sum(operation.returned == Operation(0, 0, 0).returned for operation in self.operations)

    def anomaly(self) -> str:
        """Return a description of the answers about a job that are not linearizable; "": there are none."""
        found = find_anomaly(self.operations, a_job)
        return "" if found is None else f"answers about job {found[0].key} are not linearizable:\n{picture(found)}"

    def remove_jobs(self) -> None:
        """Remove all jobs, which would otherwise wait forever. A late request may have created an old job again."""
        for number in range(max(self._positions.values()) + 1):
            cancel_and_delete(self._client, f"{PREFIX}{number}")

    def _remove_old_jobs(self) -> None:
        """This does not search for the jobs, because a search would read the rows of all busy calls each time."""
        number = 0
        while not self._stopping.wait(REMOVE_EVERY_S):
            with suppress(TiflowError):  # the next round tries again
                while number < min(self._positions.values()) and not self._stopping.is_set():
                    cancel_and_delete(self._client, f"{PREFIX}{number}")
                    number += 1

    def _run(self, name: str, client: tiflow.Client, rng: random.Random) -> None:
        submitted = ""
        while not self._stopping.wait(rng.uniform(0.02, 0.15)):
            self._positions[name] = int((time.monotonic() - self._began) / KEY_S)
            key = f"{PREFIX}{self._positions[name]}"
            if key != submitted and rng.random() < 0.3:
                submitted = key
                self._do(key, ("submit", name), lambda key=key: _submit(client, key, name))  # type: ignore[misc]
            elif rng.random() < 0.15:
                self._do(key, ("pause",), lambda key=key: _change(client, "pause", key))  # type: ignore[misc]
            elif rng.random() < 0.05:
                self._do(key, ("cancel",), lambda key=key: _change(client, "cancel", key))  # type: ignore[misc]
            else:
                self._do(key, ("read",), lambda key=key: _read(client, key))  # type: ignore[misc]

    def _do(self, key: str, request: tuple[str, ...], send: Callable[[], Any]) -> None:
        operation = Operation(key, time.monotonic(), request)
        self.operations.append(operation)
        try:
            operation.output = send()
        except TiflowError:
            return  # the request may have been executed or not
        operation.returned = time.monotonic()


def a_job(_: Sequence[Operation]) -> tuple[Hashable, Step]:
    """The model of a job for `linearizability.py`: its first state, and the function that checks an answer.

    Requests and answers: ("submit", client) → "done" or "exists"; ("pause",) or ("cancel",) → "done" or MISSING;
    ("read",) → (client that submitted the job, state of the job) or MISSING."""

    def step(state: Any, request: Any, answer: Any) -> Hashable | None:
        exists = state != MISSING
        if request[0] == "read":
            return state if answer == state else None
        if request[0] == "submit":
            expected, after = ("exists", state) if exists else ("done", (request[1], "waiting"))
        elif not exists:
            expected, after = MISSING, state
        else:
            canceled = state[1] == "canceled" or request[0] == "cancel"
            expected, after = "done", (state[0], "canceled" if canceled else "paused")
        return after if answer in (None, expected) else None

    return MISSING, step


def _submit(client: tiflow.Client, key: str, name: str) -> str:
    task = TaskSpec(Command(("true",)), selectors=NOWHERE)
    try:
        client.start(JobSpec(id=key, task=task, labels={"by": name}, keep_ms=KEEP_S * 1_000))
    except AlreadyExists:
        return "exists"
    return "done"


def _change(client: tiflow.Client, method: str, key: str) -> str:
    try:
        getattr(client.job(key), method)()
    except NotFound:
        return MISSING
    return "done"


def _read(client: tiflow.Client, key: str) -> Any:
    try:
        job = client.job(key).info()
    except NotFound:
        return MISSING
    return job.labels["by"], job.state
