"""A fake master and a fake executor in this process, which behave like real ones toward clients."""

import hashlib
import queue
import threading
import time
from collections.abc import Callable, Iterator
from concurrent import futures
from contextlib import contextmanager
from typing import Any

import grpc
import pytest
from msgspec.structs import replace

from tests.support.masters import Methods
from tiflow.client.client import Client
from tiflow.errors import NotFound, TiflowError, Unavailable
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.rpc import tiflow_pb2_grpc as rpc
from tiflow.rpc.api.attempts import ListItems, ListTasks
from tiflow.rpc.api.blobs import KeepBlobs, ReadResult, RenewPins
from tiflow.rpc.api.cluster import RaftStatus
from tiflow.rpc.api.executors import ListExecutors
from tiflow.rpc.api.jobs import (
    CancelJob,
    DeleteJob,
    GetJob,
    GetResults,
    ListJobs,
    PauseJob,
    RerunLost,
    ResumeJob,
    WaitJobs,
    WatchJob,
)
from tiflow.rpc.api.read_relay import ReadExecutor, ReadKeptLog
from tiflow.rpc.api.request import Request
from tiflow.rpc.api.starts import SubmitJob
from tiflow.rpc.status import trailing_metadata
from tiflow.spec.data.blobs import BlobPinStatus
from tiflow.spec.model import JobSpec
from tiflow.views.records import (
    EndedTasks,
    ExecutorInfo,
    JobInfo,
    JobPage,
    JobUpdate,
    MasterInfo,
    PeerInfo,
    TaskCounts,
    TaskInfo,
)


def fail(context: Any, error: TiflowError) -> None:
    context.set_trailing_metadata(trailing_metadata(error))
    context.abort(grpc.StatusCode[error.code], str(error))


class FakeExecutor(rpc.ExecutorServicer):  # type: ignore[misc]
    """Serves results and the output of tasks."""

    def __init__(self) -> None:
        self.address = ""
        self.kept: dict[tuple[int, int], bytes] = {}  #: (index, attempt) → result
        self.written: dict[int, list[pb.LogChunk]] = {}  #: index → output
        self.fetched = 0  #: number of requests for results
        self.damaged = 0  #: number of further replies that are damaged

    def keep(self, index: int, data: bytes, *, attempt: int = 1) -> list[Any]:
        self.kept[index, attempt] = data
        return [len(data), hashlib.sha256(data).hexdigest()]

    def Identify(self, request: pb.IdentifyRequest, context: Any) -> pb.IdentifyReply:
        return pb.IdentifyReply(uid="u")

    def FetchResult(self, request: pb.FetchRequest, context: Any) -> Iterator[pb.Chunk]:
        self.fetched += 1
        data = self.kept.get((request.index, request.attempt))
        if data is None:
            fail(context, NotFound("no such result"))
        assert data is not None
        if self.damaged:
            self.damaged -= 1
            data = data[:-1] + b"?"
        for start in range(0, len(data), 1_000):
            yield pb.Chunk(data=data[start : start + 1_000])

    def Logs(self, request: pb.LogsRequest, context: Any) -> Iterator[pb.LogChunk]:
        chunks = self.written.get(request.index)
        if chunks is None:
            fail(context, NotFound("never ran here"))
        yield from (chunk for chunk in chunks or () if request.stream in ("", chunk.stream))


class FakeMaster:
    """Serves jobs, whose rows and ends the test adds."""

    def __init__(self) -> None:
        self.address = ""
        self.jobs: dict[str, JobInfo] = {}
        self.specs: dict[str, JobSpec] = {}
        self.tokens: dict[str, str] = {}
        self.rows: dict[str, list[EndedTasks]] = {}
        self.tasks: dict[str, list[TaskInfo]] = {}
        self.executors: list[ExecutorInfo] = []
        self.errors: list[Any] = []  #: errors of the next calls; a callable gets the context
        self.copies: list[bytes] = []  #: of the large results in the only row, by task
        self.calls: list[str] = []
        self.on_rerun: Callable[[RerunLost], None] | None = None
        self.break_stream_after = 0  #: number of rows after which the stream breaks once; 0: never
        self._changed = threading.Condition()

    def enter(self, request: Request[Any], context: Any) -> None:
        self.calls.append(type(request).__name__)
        if self.errors:
            error = self.errors.pop(0)
            if callable(error):
                error(context)
            else:
                fail(context, error)

    def add_job(self, id: str, total: int) -> None:
        self.jobs[id] = JobInfo(id, 7, "running", "python", tasks=TaskCounts(total))
        self.rows[id] = []

    def change(self, id: str, **fields: Any) -> JobInfo:
        with self._changed:
            self.jobs[id] = replace(self.jobs[id], **fields)
            self._changed.notify_all()
            return self.jobs[id]

    def add_row(self, id: str, start: int, stop: int, results: bytes = b"", **fields: Any) -> None:
        with self._changed:
            rows = self.rows[id]
            usual = {"row": len(rows), "attempt": 1, "outcome": "succeeded"}
            rows.append(EndedTasks(**{**usual, "start": start, "stop": stop, "results": results, **fields}))
            self._changed.notify_all()

    def end(self, id: str, state: str = "succeeded", **counts: int) -> None:
        self.change(id, state=state, tasks=replace(self.jobs[id].tasks, **counts))

    def submit_job(self, request: SubmitJob, context: Any) -> JobInfo:
        id = request.spec.id
        if id not in self.jobs:
            self.specs[id], self.tokens[id] = request.spec, request.token
            tasks = TaskCounts(request.spec.task.count)
            self.jobs[id] = JobInfo(id, len(self.jobs) + 1, "waiting", tasks=tasks)
        self.enter(request, context)
        assert self.tokens[id] == request.token, "a retry is the same submission"
        return self.jobs[id]

    def _job(self, id: str, context: Any) -> JobInfo:
        if id not in self.jobs:
            fail(context, NotFound(f"there is no job {id}"))
        return self.jobs[id]

    def get_job(self, request: GetJob, context: Any) -> JobInfo:
        self.enter(request, context)
        return self._job(request.id, context)

    def wait_jobs(self, request: WaitJobs, context: Any) -> list[JobInfo]:
        self.enter(request, context)
        return [job for job in self.jobs.values() if job.uid in request.uids and job.ended]

    def get_results(self, request: GetResults, context: Any) -> dict[int, bytes]:
        return {}

    def list_jobs(self, request: ListJobs, context: Any) -> JobPage:
        self.enter(request, context)
        jobs = [job for job in self.jobs.values() if not request.filter.state or job.state in request.filter.state]
        return JobPage(tuple(jobs[: request.limit]))

    def cancel_job(self, request: CancelJob, context: Any) -> JobInfo:
        self.enter(request, context)
        self._job(request.id, context)
        self.end(request.id, "canceled")
        return self.jobs[request.id]

    def pause_job(self, request: PauseJob, context: Any) -> JobInfo:
        self.enter(request, context)
        self._job(request.id, context)
        return self.change(request.id, state="paused")

    def resume_job(self, request: ResumeJob, context: Any) -> JobInfo:
        self.enter(request, context)
        self._job(request.id, context)
        return self.change(request.id, state="running")

    def delete_job(self, request: DeleteJob, context: Any) -> None:
        self._job(request.id, context)
        del self.jobs[request.id]
        self.enter(request, context)

    def watch_job(self, request: WatchJob, context: Any) -> Iterator[JobUpdate]:
        self.enter(request, context)
        row = request.from_row
        yield JobUpdate(self._job(request.id, context))
        while True:
            with self._changed:
                job = self._job(request.id, context)
                rows = self.rows.get(request.id, [])[row:]
                if not rows and not job.ended:
                    self._changed.wait(0.1)
                    if not context.is_active():
                        return
                    continue
            for added in rows:
                yield JobUpdate(job, (added,))
                row += 1
                if self.break_stream_after == row:
                    self.break_stream_after = 0
                    context.abort(grpc.StatusCode.UNAVAILABLE, "Socket closed")
            if not rows:
                yield JobUpdate(job)
                return

    def list_tasks(self, request: ListTasks, context: Any) -> list[TaskInfo]:
        tasks = self.tasks.get(request.id, [])
        return [task for task in tasks if task.index >= request.start][: request.limit]

    def list_items(self, request: ListItems, context: Any) -> dict[int, str]:
        self.enter(request, context)
        return {index: f"item {index}" for index in request.indexes[:600]}

    def read_result(self, request: ReadResult, context: Any) -> bytes:
        assert request.index is not None
        return b"".join(self.copies[request.index :])[request.offset :][:100_000]

    def rerun_lost(self, request: RerunLost, context: Any) -> bool:
        self.enter(request, context)
        if self.on_rerun is not None:
            self.on_rerun(request)
        return self.on_rerun is not None

    def list_executors(self, request: ListExecutors, context: Any) -> list[ExecutorInfo]:
        return self.executors

    def keep_blobs(self, request: KeepBlobs, context: Any) -> BlobPinStatus:
        return BlobPinStatus(request.project, ttl_ms=60_000, is_safe=True)

    def renew_pins(self, request: RenewPins, context: Any) -> tuple[str, ...]:
        return ()

    def read_kept_log(self, request: ReadKeptLog, context: Any) -> Iterator[bytes]:
        yield from ()

    def read_executor(self, request: ReadExecutor, context: Any) -> None:
        fail(context, Unavailable("the executor does not answer"))

    def raft_status(self, request: RaftStatus, context: Any) -> list[MasterInfo]:
        self.enter(request, context)
        follower = PeerInfo("m1", match_index=5, lag=1, connected=True, last_contact_ms=20)
        return [
            MasterInfo("m0", self.address, role="leader", term=3, leader=self.address, peers=(follower,)),
            MasterInfo("m1", "ip1:1", role="follower", term=3, leader=self.address, snapshot_age_s=90),
            MasterInfo("m2", "ip2:1", role="unreachable", error="no answer"),
        ]


@contextmanager
def served(servicer: Any) -> Iterator[None]:
    server = grpc.server(futures.ThreadPoolExecutor(16))
    if isinstance(servicer, FakeMaster):
        server.add_generic_rpc_handlers((Methods(servicer),))
    else:
        rpc.add_ExecutorServicer_to_server(servicer, server)
    port = server.add_insecure_port("127.0.0.1:0")
    servicer.address = f"127.0.0.1:{port}"
    server.start()
    try:
        yield
    finally:
        server.stop(0).wait()


@pytest.fixture
def master() -> Iterator[FakeMaster]:
    servicer = FakeMaster()
    with served(servicer):
        yield servicer


@pytest.fixture
def other_master() -> Iterator[FakeMaster]:
    servicer = FakeMaster()
    with served(servicer):
        yield servicer


@pytest.fixture
def executor(master: FakeMaster) -> Iterator[FakeExecutor]:
    servicer = FakeExecutor()
    with served(servicer):
        master.executors = [ExecutorInfo(uid="u", name="e1", address=servicer.address, state="alive")]
        yield servicer


@pytest.fixture
def client(master: FakeMaster) -> Iterator[Client]:
    with Client(master.address, timeout=30.0) as client:
        yield client


@pytest.fixture
def after() -> Iterator[Callable[[float, Callable[[], object]], None]]:
    """A function that calls others after a delay, one after another, in the order in which they were passed."""
    waiting: queue.Queue[tuple[float, Callable[[], object]] | None] = queue.Queue()

    def work() -> None:
        while (entry := waiting.get()) is not None:
            at_s, act = entry
            time.sleep(max(0.0, at_s - time.monotonic()))
            act()

    def start(delay_s: float, act: Callable[[], object]) -> None:
        waiting.put((time.monotonic() + delay_s, act))

    thread = threading.Thread(target=work)
    thread.start()
    yield start
    waiting.put(None)
    thread.join()
