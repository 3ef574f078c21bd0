"""A test environment for job types. It runs a job master and its workers in one process, on a simulated clock.

For example, a test of the job type `Count`::

    def test_the_job_continues_after_its_job_master_died():
        async def scenario():
            async with testing.Job(Count, {"parts": 3}) as job:
                await job.until(lambda: job.worker("part-0").status.get("done", 0) > 3)
                job.kill()
                assert await job.result() == 30

        testing.run(scenario())

Job master and workers run with the real runtime. Masters, executors and the network are simulated, with the same
guarantees. Hours pass in milliseconds, because the clock jumps to the next timer whenever all tasks wait. Calls of
`asyncio.to_thread` take real time, but no simulated time.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from random import Random
from types import TracebackType
from typing import Any, Self, TypeVar

from msgspec import Raw, Struct, msgpack

from tiflow.base.systems import require_full_package
from tiflow.errors import FailedPrecondition, InvalidArgument, NotFound, OutcomeUnknown, Unavailable
from tiflow.framework.member import JobMaster, Member
from tiflow.framework.port import (
    CANCELED,
    CHECK_UPDATE,
    DRAINED,
    MASTER,
    MASTER_GROUP,
    PAUSED,
    RESTARTED,
    UPDATED,
    About,
    Envelope,
    Report,
    Request,
    Response,
    Sample,
    WorkerRow,
)
from tiflow.framework.runtime import Outcome, Runtime
from tiflow.framework.simulated_loop import JumpingLoop
from tiflow.framework.workers import WorkerView
from tiflow.spec.model import MEMBER_RETRY, Framework, GroupSpec
from tiflow.spec.options import JOB_TYPE, Duration, check_options, with_call_options

try:
    import structlog
except ModuleNotFoundError:
    require_full_package("tiflow.testing", "test the job type on a cluster")
    raise

START_S = 0.2  #: time between the placement of a member and the start of its attempt
WITHIN_S = 3_600.0  #: default timeout of waits, in simulated time

T = TypeVar("T")
_ENDED_STATES = ("succeeded", "failed", "canceled")


def run(scenario: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine on a simulated clock and return its result.

    Raises:
        RuntimeError: All asyncio tasks are waiting and no timer is set, so the scenario would never end.
    """
    with asyncio.Runner(loop_factory=JumpingLoop) as runner:
        return runner.run(scenario)


class Job:
    """A job on simulated executors. It starts with `async with`, and is killed at the end of the block.

    Selectors, resources and placement policies are ignored.

    Attributes:
        state: One of "running", "pausing", "paused", "canceling", "succeeded", "failed" or "canceled".
        error: Why the job failed.
        checkpoints: Saved values by key. The test may change them.
        executors: Names of the available executors. A member is placed on the one with the fewest members.
        log: The events of the job, one line each, with the simulated time.
    """

    def __init__(
        self,
        master: type[JobMaster],
        config: Mapping[str, Any] | None = None,
        *,
        executors: Sequence[str] = ("e1", "e2", "e3"),
        retries: int | None = None,
        backoff: Duration | None = None,
        backoff_max: Duration | None = None,
        latency_s: float = 0.001,
        faults: float = 0.0,
        rng: Random | None = None,
    ) -> None:
        """Create a job.

        Args:
            master: Class of the job master.
            config: Its configuration, as in [config] of a job file.
            executors: Names of the executors.
            retries: How many times a failed member is restarted. The default is unlimited. With 0, the first error
                ends the job.
            backoff: Delay before the first retry.
            backoff_max: Longest delay before a retry.
            latency_s: Duration of each call from a member to another member or to the masters.
            faults: Probability that such a call is lost, and also the probability that its response is lost. The
                runtime retries lost calls, except for `Member.request`.
            rng: Decides which calls are lost. By default, every run loses the same calls.
        """
        self.error = ""
        self.log: list[str] = []
        self.executors = list(executors)
        self._slots = 1_000
        self.checkpoints = _Checkpoints()
        self._master = master
        self._latency_s = latency_s
        self._faults = faults
        self._rng = rng or Random(0)
        self._tasks: dict[str, _Task] = {}
        self._removed_attempt = 0  #: highest attempt of a worker that was removed
        self._background: set[asyncio.Task[None]] = set()
        self._paused = self._closing = False
        self._changed = asyncio.Condition()
        self.state = "running"
        given = check_options({"retries": retries, "backoff": backoff, "backoff_max": backoff_max}, JOB_TYPE)
        spec = with_call_options(GroupSpec(MASTER_GROUP, Framework("test"), retry=MEMBER_RETRY), given, None)
        self._tasks[MASTER] = _Task(MASTER, "", spec, msgpack.encode(dict(config or {})))

    async def __aenter__(self) -> Self:
        self._place_all()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._closing = True
        for task in self._tasks.values():
            self._kill_process(task)
        for work in list(self._background):
            work.cancel()
        await asyncio.gather(*self._background, return_exceptions=True)

    # ---- state

    @property
    def slots(self) -> int:
        """Number of members that can run at the same time. The test may set it; running members are not stopped."""
        return self._slots

    @slots.setter
    def slots(self, count: int) -> None:
        self._slots = count
        self._place_all()

    def worker(self, name: str) -> WorkerView:
        """Return the current state of a worker. Raises KeyError if it does not exist."""
        row = self._row(self._tasks[name])
        return WorkerView(
            row.name,
            row.kind,
            row.state,
            row.attempt,
            row.failures,
            row.losses,
            row.executor,
            row.error,
            msgpack.decode(row.status) if row.status else {},
            msgpack.decode(row.result) if row.result else None,
        )

    @property
    def workers(self) -> dict[str, WorkerView]:
        """The current state of all workers by name."""
        return {task.name: self.worker(task.name) for task in self._tasks.values() if task.name != MASTER}

    @property
    def attempt(self) -> int:
        """Number of the current attempt of the job master."""
        return self._tasks[MASTER].attempt

    @property
    def status(self) -> dict[str, Any]:
        """The newest status that the job master reported."""
        report = self._tasks[MASTER].report
        if report is None or not report.status:
            return {}
        status: dict[str, Any] = msgpack.decode(report.status)
        return status

    def samples(self, name: str = MASTER) -> tuple[Sample, ...]:
        """Return the metrics of a member, by default the job master. The result is empty if it is not running."""
        task = self._tasks[name]
        if task.report is None or task.process is None:
            return ()
        return task.report.samples

    # ---- waiting

    async def until(self, condition: Callable[[], Any], within_s: float = WITHIN_S) -> None:
        """Wait until `condition()` is true.

        Raises:
            AssertionError: It is still false after `within_s` seconds of simulated time. The message contains the
                log.
        """
        try:
            async with asyncio.timeout(within_s), self._changed:
                await self._changed.wait_for(condition)
        except TimeoutError:
            raise AssertionError(f"condition not met within {within_s:g} s\n" + "\n".join(self.log)) from None

    async def ended(self, within_s: float = WITHIN_S) -> str:
        """Wait for the job to end, and return its state: succeeded, failed or canceled."""
        await self.until(lambda: self.state in ("succeeded", "failed", "canceled"), within_s)
        return self.state

    async def result(self, within_s: float = WITHIN_S) -> Any:
        """Wait for the job to end, and return the result of the job master.

        Raises:
            AssertionError: The job failed, was canceled or did not end in time. The message contains the log.
        """
        state = await self.ended(within_s)
        assert state == "succeeded", f"{state}: {self.error}\n" + "\n".join(self.log)
        return msgpack.decode(self._tasks[MASTER].result)

    async def request(self, method: str, path: str, to: str = MASTER, body: bytes = b"", query: str = "") -> Response:
        """Send an HTTP request to the member `to`, as a user would. By default, it goes to the job master.

        Raises:
            Unavailable: The member is not running.
            NotFound: The member has ended.
        """
        process = self._receiver(to)
        request = Request(method, path, query, {}, body)
        response: Response = await process.wait_for_reply(process.handler.on_request(request))
        return response

    # ---- faults and commands

    def kill(self, name: str = MASTER) -> None:
        """Kill the process of a member, by default the job master. The attempt counts as failed."""
        self._end(self._tasks[name], Outcome(error="killed by SIGKILL"))

    def lose(self, executor: str) -> None:
        """Remove an executor with everything that runs on it. The lost attempts do not count as failures."""
        self.executors.remove(executor)
        for task in [task for task in self._tasks.values() if task.executor == executor]:
            self._lose(task)

    def drain(self, executor: str) -> None:
        """Drain an executor: its members are stopped and continue on other executors."""
        self.executors.remove(executor)
        for task in [task for task in self._tasks.values() if task.executor == executor]:
            self._stop_task(task, DRAINED)

    def pause(self) -> None:
        """Pause the job: all members are stopped."""
        self._paused, self.state = True, "pausing"
        for task in self._tasks.values():
            self._stop_task(task, PAUSED)
        self._update_job()

    def resume(self) -> None:
        """Resume a paused job: all members start a new attempt."""
        self._paused, self.state = False, "running"
        self._place_all()

    def cancel(self) -> None:
        """Cancel the job: all members are stopped permanently."""
        self._end_job("canceled")

    async def update(self, config: Mapping[str, Any]) -> None:
        """Replace the config, like `tiflow job update`. Raises InvalidArgument if the job master refuses it."""
        master, data = self._tasks[MASTER], msgpack.encode(dict(config))
        if master.process is not None:
            answer = await master.process.handler.on_request(Request(CHECK_UPDATE, "", body=data))
            if answer.status != 200:
                raise InvalidArgument(f"config: {answer.body.decode()}")
        master.config = data
        if self.state in ("paused", "failed", "canceled"):
            for task in list(self._tasks.values()):
                if task.kind and task.state != "succeeded":
                    task.state = "canceled"
                    self._remove(task)
        self._stop_task(master, UPDATED)

    def retry(self) -> None:
        """Restart all members, like `tiflow job retry`. A job that has failed or was canceled continues."""
        if self.state not in ("failed", "canceled"):
            for task in self._tasks.values():
                self._stop_task(task, RESTARTED)
            return
        self.state, self._final_state, self.error = "running", "", ""
        for task in self._tasks.values():
            if task.state != "succeeded" and (task.digest or not task.kind):
                task.failures = 0
                self._next_attempt(task)

    # ---- life of a task

    def _place_all(self) -> None:
        for task in self._tasks.values():
            self._place(task)

    def _place(self, task: "_Task") -> None:
        if task.state != "waiting" or self._paused or self._closed or not self.executors or task.in_backoff:
            return
        load = {name: sum(other.executor == name for other in self._tasks.values()) for name in self.executors}
        if sum(load.values()) >= self._slots:
            return
        task.state, task.executor = "placed", min(self.executors, key=lambda name: (load[name], name))
        self._log_event(f"{task.shown} placed on {task.executor}, attempt {task.attempt}")
        self._start_background(self._run_attempt(task, task.attempt))
        self._notify_master(task)

    async def _run_attempt(self, task: "_Task", attempt: int) -> None:
        """Run one attempt of a member."""
        await asyncio.sleep(START_S)
        if task.attempt != attempt or task.state != "placed":
            return
        about = About("job", 1, "test", task.kind, task.name, attempt, task.config, retry=task.spec.retry)
        rows = [self._row(other) for other in self._tasks.values() if other is not task and not task.kind]
        log = structlog.get_logger().bind(job="job", task=task.shown, attempt=attempt)
        process = _Process(self, task, about, rows, log)
        task.process, task.state, task.started_s = process, "running", asyncio.get_running_loop().time()
        self._notify_master(task)
        try:
            outcome = await process.work
        except asyncio.CancelledError:
            if task.process is not process:
                return  # the process was killed; the caller of `die` handles that
            raise
        if task.process is process:
            self._end(task, outcome)

    def _class_of(self, task: "_Task") -> type[Member]:
        if not task.kind:
            return self._master
        return self._master.kinds_by_name()[task.kind]

    def _end(self, task: "_Task", outcome: Outcome) -> None:
        """Handle the end of an attempt."""
        if task.state not in ("placed", "running"):
            return
        self._kill_process(task)
        stopping, task.stopping, task.executor = task.stopping, "", ""
        retry = task.spec.retry
        if stopping and outcome.result is None:
            self._log_event(f"{task.shown} stopped: {stopping}")
            self._next_attempt(task) if stopping != CANCELED else self._end_task(task, "canceled")
        elif outcome.result is not None:
            self._log_event(f"{task.shown} succeeded")
            task.result = outcome.result
            self._end_task(task, "succeeded")
        else:
            ran_s = asyncio.get_running_loop().time() - task.started_s
            healthy = 0 < (retry.backoff_reset_s or 0) <= ran_s
            task.failures = 1 if healthy else task.failures + 1
            task.error = outcome.error
            self._log_event(f"{task.shown} failed: {outcome.error}")
            if outcome.final or not retry.allows_retry(task.failures):
                self._end_task(task, "failed")
            else:
                self._next_attempt(task, retry.backoff_after_s(task.failures))
        self._update_job()

    def _lose(self, task: "_Task") -> None:
        self._kill_process(task)
        stopping, task.stopping = task.stopping, ""
        task.losses, task.executor = task.losses + 1, ""
        self._log_event(f"{task.shown} lost with its executor")
        self._next_attempt(task) if stopping != CANCELED else self._end_task(task, "canceled")
        self._update_job()

    def _next_attempt(self, task: "_Task", after_s: float = 0) -> None:
        task.state, task.attempt, task.in_backoff = "waiting", task.attempt + 1, bool(after_s)
        if after_s:
            self._start_background(self._place_after(task, after_s))
        else:
            self._place(task)

    async def _place_after(self, task: "_Task", after_s: float) -> None:
        await asyncio.sleep(after_s)
        task.in_backoff = False
        self._place(task)

    def _end_task(self, task: "_Task", state: str) -> None:
        task.state = state
        if task.name != MASTER:
            return
        if state == "failed":
            self.error = f"its job master failed: {task.error}"
        self._end_job(state)

    @property
    def _closed(self) -> bool:
        return self._closing or self._final_state != ""

    _final_state = ""  #: state of the job after its last process has ended; "": the job continues

    def _end_job(self, state: str) -> None:
        if self._final_state:
            return
        self._final_state = state
        self.state = "canceling" if state == "canceled" else self.state
        for task in self._tasks.values():
            if task.state == "waiting":
                task.state = "canceled"
            self._stop_task(task, CANCELED)
        self._update_job()

    def _update_job(self) -> None:
        self._place_all()
        runs = any(task.state in ("placed", "running") for task in self._tasks.values())
        if self._final_state and not runs:
            self.state = self._final_state
        elif self._paused and not runs:
            self.state = "paused"
        for task in self._tasks.values():
            self._notify_master(task)

    def _stop_task(self, task: "_Task", reason: str) -> None:
        if task.state not in ("placed", "running"):
            return
        task.stopping = CANCELED if task.stopping == CANCELED else reason
        if task.process is None:
            self._end(task, Outcome(stopped=True))
            return
        task.process.handler.on_stop(reason)
        self._start_background(self._kill_after_grace(task, task.process))

    async def _kill_after_grace(self, task: "_Task", process: "_Process") -> None:
        await asyncio.sleep(task.spec.grace_ms / 1_000)
        if task.process is process:
            self._end(task, Outcome(error="killed by SIGKILL"))

    def _kill_process(self, task: "_Task") -> None:
        process, task.process = task.process, None
        if process is not None:
            process.die()

    # ---- calls of members

    async def _transmit_request(self) -> None:
        """Wait for the latency of the network. Raises Unavailable if the request is lost."""
        await asyncio.sleep(self._latency_s)
        if self._rng.random() < self._faults:
            raise Unavailable("the request was lost")

    async def _transmit_response(self) -> None:
        """Raise OutcomeUnknown if the response is lost."""
        if self._rng.random() < self._faults:
            raise OutcomeUnknown("the response was lost")

    def _check_not_replaced(self, process: "_Process") -> None:
        if process.task.process is not process:
            member = f"worker {process.task.name}" if process.task.name else "job master"
            raise FailedPrecondition(
                f"attempt {process.attempt} of the {member} has been replaced by attempt {process.task.attempt}"
            )

    def _start(self, spec: GroupSpec) -> None:
        if self._closed:
            raise FailedPrecondition("the job accepts no more workers")
        if spec.name not in self._tasks:
            assert isinstance(spec.work, Framework)
            (config,) = msgpack.decode(spec.items[0], type=list[Raw])
            self._tasks[spec.name] = _Task(
                spec.name, spec.work.kind, spec, bytes(config), spec.work.config, attempt=self._removed_attempt + 1
            )
            self._update_job()

    def _stop(self, name: str, *, remove: bool) -> None:
        task = self._tasks.get(name)
        if task is None:
            return
        if task.state not in _ENDED_STATES:
            task.digest = b""
        if task.state == "waiting":
            self._end_task(task, "canceled")
        self._stop_task(task, CANCELED)
        if remove and task.state in _ENDED_STATES:
            self._remove(task)
            self._receiver(MASTER).handler.on_rows((), (name,))
        self._update_job()

    def _remove(self, task: "_Task") -> None:
        del self._tasks[task.name]
        self._removed_attempt = max(self._removed_attempt, task.attempt)

    def _receiver(self, name: str) -> "_Process":
        task = self._tasks.get(name)
        member = f"worker {name}" if name else "the job master"
        if task is None or task.state in _ENDED_STATES:
            raise NotFound(f"{member} has ended")
        if task.process is None:
            raise Unavailable(f"{member} is not running")
        return task.process

    # ---- updates for the job master

    def _row(self, task: "_Task") -> WorkerRow:
        return WorkerRow(
            name=task.name,
            kind=task.kind,
            state=task.state,
            attempt=0 if task.state in _ENDED_STATES else task.attempt,
            failures=task.failures,
            losses=task.losses,
            executor=task.executor,
            error=task.error,
            status=task.report.status if task.report is not None else b"",
            result=task.result if task.kind else b"",
            digest=task.digest,
        )

    def _notify_master(self, task: "_Task") -> None:
        master = self._tasks[MASTER].process
        if task.kind and master is not None:
            row = self._row(task)
            if master.sent_rows.get(row.name) != row:
                master.sent_rows[row.name] = row
                master.handler.on_rows((row,), ())
        self._start_background(self._notify())

    async def _notify(self) -> None:
        async with self._changed:
            self._changed.notify_all()

    def _log_event(self, text: str) -> None:
        self.log.append(f"{asyncio.get_running_loop().time():10.3f}  {text}")

    def _start_background(self, work: Coroutine[Any, Any, None]) -> None:
        if self._closing:
            work.close()
            return
        task = asyncio.create_task(work)  # noqa: TID251  `_on_done` fails the test
        self._background.add(task)
        task.add_done_callback(self._on_done)

    def _on_done(self, task: "asyncio.Task[None]") -> None:
        self._background.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            asyncio.get_running_loop().call_exception_handler(
                {"message": "error in tiflow.testing", "exception": error}
            )


class _Task(Struct, eq=False):
    name: str
    kind: str
    spec: GroupSpec
    config: bytes
    digest: bytes = b""
    state: str = "waiting"
    attempt: int = 1
    failures: int = 0
    losses: int = 0
    executor: str = ""
    error: str = ""
    result: bytes = b""
    report: Report | None = None
    stopping: str = ""  #: reason of the requested stop; "": none
    in_backoff: bool = False  #: whether the task waits for its backoff
    started_s: float = 0.0
    process: "_Process | None" = None

    @property
    def shown(self) -> str:
        return self.name or "job master"


class _Process:
    """One attempt of a member, and its port. Once the process has died, its calls are never answered."""

    def __init__(self, job: Job, task: _Task, about: About, rows: Sequence[WorkerRow], log: Any) -> None:
        self.task = task
        self.attempt = about.attempt
        self.sent_rows = {row.name: row for row in rows}
        self._job = job
        self._dead: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.handler = Runtime(job._class_of(task), about, rows, lambda _: self, log)
        self.work = asyncio.create_task(self.handler.run_attempt())  # noqa: TID251  represents a process

    def die(self) -> None:
        if not self._dead.done():
            self._dead.set_result(None)
            self.work.cancel()

    async def start_worker(self, worker: GroupSpec, number: int) -> None:
        await self._call(lambda: self._job._start(worker))

    async def stop_worker(self, name: str, number: int, *, remove: bool) -> None:
        await self._call(lambda: self._job._stop(name, remove=remove))

    def stuck(self, reason: str) -> None:
        if not self._dead.done():
            self._job._end(self.task, Outcome(error=f"stuck: {reason}"))

    async def get(self, key: str) -> bytes | None:
        return await self._call(lambda: self._job.checkpoints.encoded(key))

    async def put(self, key: str, value: bytes | None) -> None:
        await self._call(lambda: self._job.checkpoints.put(key, value))

    async def keys(self, prefix: str) -> list[str]:
        return await self._call(lambda: sorted(key for key in self._job.checkpoints if key.startswith(prefix)))

    async def deliver(self, envelope: Envelope) -> None:
        await self._job._transmit_request()
        receiver = self._job._receiver(envelope.to)
        await receiver.wait_for_reply(receiver.handler.on_envelope(envelope))
        await self._job._transmit_response()

    async def request(self, to: str, request: Request) -> Response:
        await self._job._transmit_request()
        receiver = self._job._receiver(to)
        response: Response = await receiver.wait_for_reply(receiver.handler.on_request(request))
        return response

    def report(self, report: Report) -> None:
        if not self._dead.done():
            status = report.status or (self.task.report.status if self.task.report else b"")
            self.task.report = Report(status, report.samples)
            self._job._notify_master(self.task)

    async def wait_for_reply(self, handling: Awaitable[T]) -> T:
        """Return the result of `handling`. Raises Unavailable if the process dies first."""
        work = asyncio.ensure_future(handling)  # noqa: TID251  awaited below
        await asyncio.wait((work, self._dead), return_when=asyncio.FIRST_COMPLETED)
        if not work.done():
            work.cancel()
            raise Unavailable(f"{self.task.shown} has died")
        return work.result()

    async def _call(self, what: Callable[[], T]) -> T:
        await self._job._transmit_request()
        if self._dead.done():
            await asyncio.get_running_loop().create_future()  # until canceled
        self._job._check_not_replaced(self)
        answer = what()
        self._job._start_background(self._job._notify())
        await self._job._transmit_response()
        return answer


class _Checkpoints(dict[str, Any]):
    """Checkpoints by key, as Python values."""

    def encoded(self, key: str) -> bytes | None:
        if key not in self:
            return None
        return msgpack.encode(self[key])

    def put(self, key: str, value: bytes | None) -> None:
        if value is None:
            self.pop(key, None)
        else:
            self[key] = msgpack.decode(value)
