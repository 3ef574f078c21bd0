"""All calls to the cluster. They run in threads, so that keys work while masters hang."""

import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from queue import SimpleQueue
from typing import TYPE_CHECKING, Any

from tiflow.cli.top.state import (
    LOG_BYTES_MAX,
    Order,
    Page,
    Snapshot,
    State,
    with_message,
    with_output,
    with_page,
    with_snapshot,
)
from tiflow.errors import InvalidArgument, NotFound, Throttled, TiflowError, Unavailable
from tiflow.views.health import diagnose
from tiflow.views.records import JobInfo

if TYPE_CHECKING:
    from tiflow.client.client import Client

Change = Callable[[State], State]
PAUSE_S_MIN, PAUSE_S_MAX = 1.0, 4.0
PAUSE_FACTOR = 20  #: a pause is this much longer than the requests before it, so that a busy master gets fewer
FEW_EXECUTORS = 50
#: how many of the newest jobs are read, by state; "": any state
LIMITS = {"": 50, "failed": 20, "paused": 50, "waiting": 100, "pausing": 20, "canceling": 20, "running": 200}


def snapshot(client: "Client", *, executors: bool = True, job_id: str = "") -> Snapshot:
    """Read the cluster. Without `executors`, they are only read if they are few. Raises Unavailable if no master
    answers."""
    overview = client.overview()
    if overview.stale:
        return Snapshot(overview, error=diagnose(overview.masters) or "the leader does not answer")
    try:
        executors = executors or sum(overview.executors.values()) <= FEW_EXECUTORS
        return Snapshot(overview, _jobs(client, overview.jobs, job_id), client.executors() if executors else None)
    except (Unavailable, Throttled) as error:
        return Snapshot(overview, error=str(error))


def _jobs(client: "Client", counts: dict[str, int], job_id: str) -> tuple[JobInfo, ...]:
    jobs: dict[int, JobInfo] = {}
    for state, limit in LIMITS.items():
        if not state or counts.get(state, 0) > sum(job.state == state for job in jobs.values()):
            jobs |= {job.uid: job for job in client.list(limit=limit, state=state)}
    if job_id and all(job.id != job_id for job in jobs.values()):
        with suppress(NotFound, InvalidArgument):
            named = client.get(job_id)
            jobs[named.uid] = named
    return tuple(jobs[uid] for uid in sorted(jobs, reverse=True))


class Fetcher:
    """Keeps reading what the state shows. Its results are `changes`, and it calls `wake` after each.

    `logs` is a second client, because only closing it ends a log that is silent."""

    def __init__(self, client: "Client", logs: "Client", wake: Callable[[], None]) -> None:
        self.changes: SimpleQueue[Change] = SimpleQueue()
        self._client, self._logs, self._wake = client, logs, wake
        self._wanted: dict[str, Any] = {"executors": False, "job_id": ""}  #: arguments of `snapshot`
        self._again = threading.Event()
        self._subject: object = None  #: of the page that is being read
        self._left = threading.Event()  #: set when that page is left
        self._closed = False
        self._start(self._poll)

    def follow(self, state: State) -> None:
        """Read what this state shows, and nothing else."""
        page, word = state.page, state.listing.filter.strip() if state.view == "jobs" and not state.filtering else ""
        executors = state.view == "executors" or any(one.kind == "executor" for one in state.pages)
        wanted = {"executors": executors, "job_id": word}
        if wanted != self._wanted:
            self._wanted = wanted
            self._again.set()
        if (subject := _subject(state)) != self._subject:
            self._left.set()
            self._logs.close()
            self._subject, self._left = subject, threading.Event()
            if page and page.kind in ("job", "log"):
                post = partial(self._post_to_page, subject)
                read = self._read_job if page.kind == "job" else self._read_log
                self._start(partial(_repeat, partial(read, page, post, self._left), post, self._left))

    def carry_out(self, order: Order) -> None:
        self._start(partial(self._order, order))

    def close(self) -> None:
        self._closed = True
        self._again.set()
        self._left.set()

    def _start(self, run: Callable[[], None]) -> None:
        def guarded() -> None:
            try:
                run()
            except Exception as error:  # noqa: BLE001  raised by the main thread, which restores the terminal
                self._post(partial(_raise, error))

        threading.Thread(target=guarded, daemon=True).start()

    def _post(self, change: Change) -> None:
        if not self._closed:
            self.changes.put(change)
            self._wake()

    def _post_to_page(self, subject: object, change: Callable[..., State], **values: object) -> None:
        self._post(lambda state: change(state, **values) if _subject(state) == subject else state)

    def _poll(self) -> None:
        while not self._closed:
            self._again.clear()
            began_s = time.monotonic()
            try:
                found = snapshot(self._client, **self._wanted)
            except (Unavailable, Throttled) as error:
                found = Snapshot(error=str(error))
            self._post(partial(with_snapshot, new=found))
            self._again.wait(PAUSE_S_MIN if found.error else _pause_s(began_s))

    def _order(self, order: Order) -> None:
        try:
            if order.uid and self._client.get(order.name).uid != order.uid:
                raise NotFound("it was deleted, and another job has its id")
            after = getattr(self._client, order.verb)(order.name)
            message, failed = f"{'job' if order.uid else 'executor'} {order.name} is {after.state}", False
        except TiflowError as error:
            message, failed = f"{order.verb} {order.name}: {error}", True
        self._post(partial(with_message, message=message, failed=failed))
        self._again.set()

    def _read_job(self, page: Page, post: Callable[..., None], left: threading.Event) -> bool:
        job = self._client.get(page.name)
        post(with_page, job=job, status="")
        post(with_page, errors=self._client.errors(job.id) if job.failed else None)
        return False

    def _read_log(self, page: Page, post: Callable[..., None], left: threading.Event) -> bool:
        job = self._client.get(page.name)
        if page.task is None:
            post(with_page, job=job, task=_interesting_task(self._client, job))
            return True  # the page has a new subject now
        group, index = page.task
        for task in self._client.tasks(job.id, group=group, start=index, limit=1):
            if task.state in ("waiting", "skipped") and task.attempt <= 1:  # all executors would be searched
                raise NotFound("it has not started")
        post(with_page, log=b"", status="following")
        try:
            for chunk in self._logs.logs(job.id, index, group=group, follow=True, tail_bytes=LOG_BYTES_MAX):
                if left.is_set():
                    break
                post(with_output, data=chunk.data)
        except NotFound as error:
            post(with_page, status=str(error))
        except ValueError:  # gRPC's error for a closed channel
            if not left.is_set():
                raise
        else:
            post(with_page, status="the attempt has ended")
        return True


def _repeat(read: Callable[[], bool], post: Callable[..., None], left: threading.Event) -> None:
    """Call `read` until it says that it is done, or its page is left."""
    while not left.is_set():
        began_s = time.monotonic()
        try:
            if read():
                return
        except TiflowError as error:
            post(with_page, status=str(error))
        left.wait(_pause_s(began_s))


def _subject(state: State) -> object:
    return state.page and (state.page.kind, state.page.name, state.page.task)


def _pause_s(began_s: float) -> float:
    return max(PAUSE_S_MIN, min(PAUSE_S_MAX, PAUSE_FACTOR * (time.monotonic() - began_s)))


def _interesting_task(client: "Client", job: JobInfo) -> tuple[str, int]:
    """Return a task with the most frequent error, else one that runs, else the first."""
    if job.failed:
        for error in client.errors(job.id).errors:
            return error.group, error.index
    for task in client.tasks(job.id, limit=1):
        return task.group, task.index
    raise NotFound("the job has no tasks")


def _raise(error: Exception, state: State) -> State:
    raise error
