"""The agent's end of one worker process. `tiflow.exec.worker` is the code at the other end."""

import asyncio
import contextlib
import os
import re
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor

from msgspec import msgpack
from msgspec.structs import replace

from tiflow.daemon.tasks import Scope
from tiflow.errors import FailedPrecondition
from tiflow.exec.agent.actions import Assignment, Perform, Run, Stage
from tiflow.exec.agent.gpu_choice import Share
from tiflow.exec.agent.output_masking import Mask
from tiflow.exec.context import ExecutorContext
from tiflow.exec.data import layout, logs, persist
from tiflow.exec.data.results import NO_ROOM_PAUSE_S, is_out_of_room
from tiflow.exec.data.task_logs import AttemptOutput
from tiflow.exec.ends import End
from tiflow.exec.linux import procs
from tiflow.exec.reports import salvage
from tiflow.exec.run.driver import identity_variables
from tiflow.exec.run.pipes import OutputPipes
from tiflow.exec.run.start_ups import StartUps
from tiflow.exec.run.step_calls import StepCalls
from tiflow.exec.sandboxes.pool import Sandbox
from tiflow.exec.worker.protocol.memory import DamagedMemory, SharedMemory, TaskPosition, create_file
from tiflow.exec.worker.protocol.messages import ASK, LENGTH, SHARE, STACK_SIGNAL, START_UP, BatchTasks, Template
from tiflow.exec.worker.protocol.settings import EXIT_S_MAX
from tiflow.exec.worker.surroundings import streams
from tiflow.spec.failures import cut
from tiflow.spec.model import KeptResult, Python
from tiflow.spec.steps import EXIT, REQUEST_BYTES_MAX, StepRequest
from tiflow.views.attempts import STACK_S_MAX

RECEIVE_BYTES = 1 << 16
STACK_BYTES_MAX = 256 << 10
STACK_QUIET_S = 0.2  #: `faulthandler` does not mark the end of its output, so a pause of this length does
_STACK_TITLE = b" (most recent call first):\n"
_STACK_LINE = re.compile(rb'^(?:Thread 0x|Current thread 0x|  File "|  \.\.\.).*\n', re.MULTILINE)

PERSIST_THREADS = ThreadPoolExecutor(8, thread_name_prefix="tiflow-persist")
_encode = msgpack.Encoder().encode
_decode_request = msgpack.Decoder(StepRequest).decode


def template_of(assignment: Assignment, variables: dict[str, str]) -> Template:
    files = assignment.packs, assignment.blob_dir, assignment.reserve_bytes
    return assignment.spec, assignment.project, variables | assignment.secrets, *files


def tasks_of(run: Run, variables: dict[str, str], token: str = "") -> BatchTasks:
    assignment = run.assignment
    return BatchTasks(
        run.number,
        assignment.fence,
        assignment.job_uid,
        assignment.job_key,
        run.start,
        run.stop,
        assignment.attempt,
        assignment.failures,
        run.items,
        variables,
        token,
    )


class WorkerProcess:
    """The socket, the shared memory, and the pipes of the tasks' output. `on_ends` is called when there may be new
    Ends to read."""

    def __init__(
        self,
        context: ExecutorContext,
        token: str,
        on_ends: Callable[["WorkerProcess"], None],
        step_calls: StepCalls,
        start_ups: StartUps,
        perform: Perform,
        sandbox: Sandbox,
    ) -> None:
        self._step_calls = step_calls
        self._start_ups = start_ups
        self._perform = perform
        self._held_reply = b""  #: for a workflow that has yielded, until it has a slot again
        self._received = bytearray()  #: the beginning of a request of a workflow
        self._call_id = 0  #: id of the workflow's last request
        self._context = context
        self.sandbox = sandbox
        self.server = ""  #: the token of its fork server, if it has one
        self._batch_fd = -1  #: see `salvage.record`
        self._persisting: deque[Future[list[End]]] = deque()  #: Ends whose output files are being moved
        self._next_try: asyncio.TimerHandle | None = None  #: set while an End waits for room for its result
        self._masks: dict[str, Mask] = {}  #: by stream; only for a job with secrets
        self.token = token
        self.key: object = None  #: identifies the tasks that it serves; None: it is clean
        self.program_id = ""  #: equal keys have equal programs
        self.assignment: Assignment | None = None  #: the assignment of its first batch
        self.gpus = Share((), 0)  #: the devices of its first batch, which it has until it exits
        self.template: Assignment | None = None  #: the assignment whose template was sent last, without its items
        #: The current batch; None: idle or clean. The process may have reached a prefetched call; see `move_on`.
        self.run: Run | None = None
        self._prefetched: list[Run] = []  #: the batches after `run` that the process may still reach
        self._is_durable = False  #: `has_durable_result` of `template`
        #: Whether the process was sent a signal, or is exiting. It then gets no further batch, even if its task has
        #: ended in time: the signal may still be on its way, and would hit a task that nobody has stopped.
        self.stopping = False
        self.bound_job = 0  #: uid of the only job that it may serve; 0: all jobs of its program
        self.may_park = False  #: whether the workflow of its next batch may be parked
        self.parked_job = 0  #: uid of the workflow whose stack it has kept after its last batch, or 0
        self.has_job_ended = False  #: whether the job of its current batch has ended
        self.ends_job = False  #: whether that job ends with the batch
        self.is_retired = False  #: whether it gets no further batch, for example after a change of its secrets
        self.is_superseded = False  #: whether its app has another version now
        self.idle_until_s = 0.0  #: when it exits if it is still idle
        self.job_uid = 0  #: the job of its last batch
        self.job_id = ""
        self.grace_s = 0.0  #: time that it has to exit
        self._keep_warm_s = 0.0  #: `keep_warm` of its last batch
        self._is_shared = False  #: see `share`, which also sets `_on_output`
        self._on_output: Callable[[str, bytes], bool] | None = None
        self._on_ends = on_ends
        self._unreported: list[End] = []  #: those of them that `ends` has not returned yet
        self._ends = 0  #: number of the Ends of `run` that it has returned
        self.is_damaged = False  #: whether a task has overwritten the shared memory
        self._logs: dict[tuple[int, int], AttemptOutput] = {}  #: by batch and task
        self._logged: tuple[Run, int] | None = None  #: the task whose logs are open
        self._stack_readers: dict[object, bytearray] = {}  #: stderr since each call of `dump_stack` began
        self._sending = Scope("worker process")  #: sends the messages that did not fit into the socket
        self.sock, process_end = procs.socket_to_task()
        self.sock.setblocking(False)
        memory_fd = create_file()
        self.memory = SharedMemory(memory_fd)
        self.memory.allow_size(context.memory_bytes)
        self._pipes = OutputPipes(self._copy)
        self.child_fds = [process_end.detach(), memory_fd, *self._pipes.write_ends]  #: for the supervisor
        asyncio.get_running_loop().add_reader(self.sock, self._on_notification)

    def start(self, run: Run, variables: dict[str, str] | None) -> None:
        """Send a batch and its prefetched calls. `variables` is None if the process has their template already."""
        self.run, self._prefetched = run, list(run.prefetched)
        self._ends = 0
        self._unreported = []
        assignment = run.assignment
        template = None
        if variables is not None:
            template = template_of(assignment, variables | self.sandbox.variables)
            self.template, self._is_durable = replace(assignment, items=()), assignment.spec.has_durable_result
        self.note_job(assignment)
        self.sandbox.write_token(run)
        self.memory.assign(run.number, assignment.fence, run.start, may_park=self.may_park)
        if self.server or assignment.container is not None:
            # The interpreter is code from the image, so its startup is part of the first task. The startup uses that
            # task's time limit and log, and the task fails if the interpreter exits. The wait for a fork server
            # counts as loading.
            self.memory.charge_startup_to(run.number, run.start, Stage.LOADING if self.server else Stage.STARTING)
        try:
            if self._batch_fd < 0:
                self._batch_fd = os.open(layout.batch_path(self.sandbox.path), os.O_WRONLY | os.O_CREAT, 0o600)
            os.pwrite(self._batch_fd, salvage.record(run), 0)
        except OSError:  # a full disk
            pass
        parts = [tasks_of(run, identity_variables(run))]
        if run.prefetched:
            parts += [tasks_of(one, identity_variables(one), self.sandbox.token_of(one)) for one in run.prefetched]
        self._send(_encode((template, parts)))

    def withdraw(self) -> bool:
        """Give up the batch, unless the process has loaded its first task. Return whether the batch was given up.

        The process goes on loading, and then finishes its message."""
        if self.stopping or not self.memory.withdraw_first_task():
            return False
        self._pipes.drain()
        self._close_logs()
        self._logs.clear()
        self.run, self._prefetched = None, []
        return True

    def move_on(self) -> bool:
        """Make the next prefetched call the current batch, if the process has ended this batch and moved on."""
        assert self.run is not None
        if not (self._prefetched and self._ends and self.memory.has_passed(self.run.number)):
            return False
        self.run, self._ends = self._prefetched.pop(0), 0
        self.note_job(self.run.assignment)
        return True

    def hold_prefetched(self) -> int:
        """Keep further prefetched calls from beginning. Return the number of the last batch that may begin."""
        assert self.run is not None
        position = self.memory.take_back(self.run.number)
        last = self._batch_at(position) or self.run
        del self._prefetched[last.number - self.run.number :]
        return last.number

    def note_job(self, assignment: Assignment) -> None:
        """Record the job of a new batch."""
        self.job_id, self.job_uid = assignment.job_id, assignment.job_uid
        self.has_job_ended, self.ends_job = False, assignment.is_whole_job
        self._keep_warm_s = assignment.spec.keep_warm_ms / 1_000
        self.grace_s = min(max(self.grace_s, assignment.spec.grace_ms / 1_000), EXIT_S_MAX)
        if assignment.secrets and not self._masks:
            self._masks = {stream: assignment.mask() for stream in streams.NAMES}

    def share(self, on_output: Callable[[str, bytes], bool] | None) -> None:
        """Run calls concurrently from now on. The caller takes over the socket.

        `on_output` receives the data written to descriptors 1 and 2, and returns whether it has logged the data."""
        self._on_output = on_output
        if not self._is_shared:
            self._is_shared = True
            self._send(SHARE)

    def drain_output(self) -> None:
        self._pipes.drain()

    def _send(self, body: bytes) -> None:
        data = LENGTH.pack(len(body)) + body
        try:
            sent = self.sock.send(data)
        except BlockingIOError:
            sent = 0
        except ConnectionError:
            return  # the process has exited; the supervisor reports that
        if sent < len(data):
            self._sending.spawn(self._send_rest(data[sent:]))

    async def _send_rest(self, data: bytes) -> None:
        with contextlib.suppress(OSError):  # as above
            await asyncio.get_running_loop().sock_sendall(self.sock, data)

    async def dump_stack(self) -> str:
        """Make the process write its stacks to stderr, and return a copy of them. Raises FailedPrecondition."""
        key, stack = object(), b""
        output = self._stack_readers[key] = bytearray()
        self._context.supervisor.signal(self.token, STACK_SIGNAL)
        try:
            for _ in range(round(STACK_S_MAX / STACK_QUIET_S)):
                await asyncio.sleep(STACK_QUIET_S)
                before, stack = stack, b"".join(_STACK_LINE.findall(output))
                if _STACK_TITLE in stack and stack == before:
                    break
        finally:
            del self._stack_readers[key]
        if _STACK_TITLE not in stack:
            raise FailedPrecondition(
                f"its process did not answer within {STACK_S_MAX:g} s; it may be starting or stopped, or the task "
                "may have redirected stderr or replaced the handler of SIGURG"
            )
        return stack.decode(errors="replace")

    def note_exit(self) -> None:
        """Record that the process and its descendants are gone, so that `ends` returns a last End."""
        if self.memory.note_exit():
            self.stopping = True

    @property
    def done(self) -> bool:
        """Whether the process has ended the batch and all prefetched calls that it will run."""
        return self.run is not None and self.memory.is_done and not self.is_damaged

    def ends_written(self, number: int) -> int:
        """Return how many tasks of a batch have Ends in the shared memory, whether or not they were read."""
        if self.run is None or not 0 <= number - self.run.number <= len(self._prefetched):
            return 0
        return self.memory.count_ended(number)

    @property
    def holds_back_ends(self) -> bool:
        """Whether `ends` holds back tasks whose files are not durable yet, or whose result lacks room."""
        return bool(self._persisting) or self._next_try is not None

    @property
    def lacks_room(self) -> bool:
        """Whether the task has returned, and its durable result has had to wait for room."""
        if self._next_try is not None:
            return True
        return self.run is not None and self.memory.has_waited_for_room(self.run.number)

    @property
    def must_recycle(self) -> bool:
        """Whether the process must be replaced after its batch."""
        return self.is_retired or self.stopping or self.memory.must_recycle

    @property
    def has_failed_to_fork(self) -> bool:
        """For an exited process: whether it ended by itself on the way from its fork server. No task is to blame."""
        return bool(self.server) and not (self.memory.has_started or self.stopping)

    def position(self) -> tuple[Run, int, float] | None:
        """Return the batch that the process has reached, its current or last task, and the start time of that task
        (s, CLOCK_BOOTTIME); None: no task has started. If a task has overwritten the memory, the index may be outside
        of the batch, and the time may be wrong, but not in the future."""
        position = self.memory.position()
        run = self._batch_at(position)
        if run is None:
            return None
        return run, position.task_index, position.since_ns / 1e9

    def _batch_at(self, position: TaskPosition) -> Run | None:
        if self.run is None or self.is_damaged:
            return None
        for run in (self.run, *self._prefetched):
            if run.number == position.batch_number:
                return run
        return None

    @property
    def next_index(self) -> int:
        """The first task of the batch whose End was not read."""
        assert self.run is not None
        return self.run.start + self._ends

    @property
    def is_persisting(self) -> bool:
        """Whether `ends` holds back tasks whose output files are not durable yet."""
        return bool(self._persisting)

    async def wait_until_persisted(self) -> None:
        await asyncio.wait([asyncio.wrap_future(one) for one in self._persisting])

    def read(self, *, is_final: bool) -> None:
        """Fetch the new Ends for `ends`. Raises DamagedMemory once, if the shared memory is invalid.

        The last End waits for the final read, when the process is done or gone. Otherwise its retry, or the next call
        of its client, could arrive before this process is idle, and would have to start in a new process."""
        assert self.run is not None
        if self.is_damaged:
            return
        count = self.memory.look_for_ends()
        self.pass_on_told()  # only now, so that a step is never sent later than the end of its task
        self._pipes.drain()  # the logs must be complete before the end of a task is reported
        most = self.run.stop - self.run.start + len(self._prefetched) - self._ends - len(self._unreported)
        if not is_final and count == most:
            return
        try:
            self._unreported += self.memory.take_ends(most, is_durable=self._is_durable)
        except DamagedMemory:
            self.is_damaged = True
            raise

    def ends(self, *, blocks: bool = False) -> list[End]:
        """Return the next Ends of the current batch whose results and files have been moved out of the sandbox.

        With `blocks`, wait for these moves."""
        run = self.run
        assert run is not None
        first = run.start + self._ends
        ends = self._unreported[: run.stop - first]
        if (
            ends
            and self._is_durable
            and type(ends[0].result) is KeptResult
            and self._must_wait_for_room(run, ends[0])
        ):
            return []
        del self._unreported[: len(ends)]
        self._ends += len(ends)
        if ends and self._masks and self._logged and self._logged[0] is run and self._logged[1] < first + len(ends):
            self._flush_masks()
        has_stored = False
        for at, end in enumerate(ends):
            has_stored |= type(end.result or end.exception) is KeptResult
            if end.trace:  # not through the pipe, whose data a client prints even if it handles the exception
                output = self._output_of(run, first + at)
                output.write("stderr", end.trace.encode(), is_traceback=True)
                output.close()
            if end.error:
                ends[at] = replace(end, error=cut(self.sandbox.explain(end.error)))
        if run.assignment.spec.outputs:
            return self._persist(run, first, ends, blocks=blocks)
        if has_stored:
            return self._store(run, first, ends, has_outputs=False)
        return ends

    def _store(self, run: Run, first: int, ends: list[End], *, has_outputs: bool) -> list[End]:
        task, tally = persist.task_of(run, first), self._context.index.tally(run.assignment)
        return persist.store_ends(self.sandbox.path, task, ends, tally, has_outputs=has_outputs)

    def _persist(self, run: Run, first: int, ends: list[End], *, blocks: bool) -> list[End]:
        """Store the output files of tasks in a thread. Return the Ends of the tasks for which that is complete."""
        if ends:
            self._persisting.append(PERSIST_THREADS.submit(self._store, run, first, ends, has_outputs=True))
            asyncio.wrap_future(self._persisting[-1]).add_done_callback(lambda _: self._on_ends(self))
        kept: list[End] = []
        while self._persisting and (blocks or self._persisting[0].done()):
            kept += self._persisting.popleft().result()
        return kept

    def pass_on_told(self) -> None:
        """Queue the request that a workflow has left in the shared memory; see `running.WorkflowHost.tell`."""
        request, run = self.memory.take_request(), self.run
        if request and run is not None and run.assignment.spec.is_workflow_or_step:
            self._step_calls.tell(run.assignment.fence, run.start, request, self._log_steps(run, request))

    def announce_step(self) -> None:
        """Tell the leader about a step that has been running in this process for a while."""
        step, run = self.memory.take_lasting_step(), self.run
        if step is not None and run is not None and run.assignment.spec.is_workflow:
            request = _encode(StepRequest(is_told=True, running=step))
            self._step_calls.tell(run.assignment.fence, run.start, request)

    def _must_wait_for_room(self, run: Run, end: End) -> bool:
        """Try to move a durable result out of the sandbox. If the disk is full, call `on_ends` again later."""
        has_waited = self._next_try is not None
        self._cancel_next_try()
        task, tally = persist.task_of(run, run.start), self._context.index.tally(run.assignment)
        try:
            persist.store_result(self.sandbox.path, task, end.result, tally)
        except OSError as error:  # `ends` will hit any other error again, and fail the task
            if is_out_of_room(error):
                self._next_try = asyncio.get_running_loop().call_later(NO_ROOM_PAUSE_S, self._on_ends, self)
                if not has_waited:
                    self.note(f"tiflow: waiting for room: {error}")
        return self._next_try is not None

    def _cancel_next_try(self) -> None:
        if self._next_try is not None:
            self._next_try.cancel()
            self._next_try = None

    def _copy(self, number: int) -> int:
        """Copy available output to the log of the running task. Return the number of bytes."""
        self.memory.begin_copying()
        data = self._pipes.read(number)
        if data:
            if self._stack_readers and streams.NAMES[number] == "stderr":
                for output in self._stack_readers.values():
                    output.extend(data[: STACK_BYTES_MAX - len(output)])
            self.write(streams.NAMES[number], data)
        self.memory.end_copying(number, len(data))
        return len(data)

    def write(self, stream: str, data: bytes) -> None:
        """Add output to the log of the current task."""
        if self._on_output is not None and self._on_output(stream, data):
            return
        position = self.position()
        if position is None or not position[0].start <= position[1] < position[0].stop:
            if self._masks:
                data = self._masks[stream].feed(data, is_last=True)
            logs.write_worker_log(self._context.data_dir, data, self._context.settings.log_bytes_max)
            return
        run, index, _ = position
        if not self._is_logged(run, index):
            self._close_logs()
            self._logged = run, index
        if self._masks:
            data = self._masks[stream].feed(data)
        self._log(stream, data)

    def _flush_masks(self) -> None:
        for stream, mask in self._masks.items():
            self._log(stream, mask.flush())

    def _is_logged(self, run: Run | None, index: int | None) -> bool:
        return self._logged is not None and self._logged[0] is run and self._logged[1] == index

    def _log(self, stream: str, data: bytes) -> None:
        if self._logged is not None:
            self._output_of(*self._logged).write(stream, data)

    def _output_of(self, run: Run, index: int) -> AttemptOutput:
        key = run.number, index
        if key not in self._logs:
            self._logs[key] = self._context.task_logs.output_of(run.assignment, index)
        return self._logs[key]

    def _log_steps(self, run: Run, request: bytes) -> bytes:
        """Complete the output of the steps in a request, and return `StepCall.log_ends`.

        A step that fails in the process of its workflow has written to the workflow's log, and the workflow's attempt
        may end without a report of a failure."""
        self._pipes.drain()
        if self._context.task_logs.feed is not None:
            self._context.task_logs.feed.steps_ended(run.assignment, request)
        if self._logged is None:
            return b""
        with contextlib.suppress(ValueError, RecursionError):  # the leader rejects an invalid request
            steps = _decode_request(request)
            if any(one.run_us and one.outcome.error for one in steps.finished) or any(
                one.failure for one in steps.calls
            ):
                return _encode(self._context.task_logs.end_of(run.assignment, run.start))
        return b""

    def last_line(self, index: int | None) -> str:
        """Return the last line of stderr of the current task."""
        self._flush_masks()
        if self._logged is None or not self._is_logged(self.run, index):
            return ""
        return self._output_of(*self._logged).last_line()

    def _close_logs(self) -> None:
        if self._logged is None:  # no task has written anything
            return
        self._flush_masks()
        self._output_of(*self._logged).close()
        self._logged = None

    def end_batch(self) -> None:
        assert self.assignment is not None
        spec = self.assignment.spec
        assert isinstance(spec.work, Python)
        if self.memory.is_bound_to_job or not spec.work.program.id:
            self.bound_job = self.job_uid
        self.parked_job = self.job_uid if self.may_park and self.memory.is_parked else 0
        self.idle_until_s = procs.now() + self._keep_warm_s
        if self._logged is not None:
            self._close_logs()
        self._logs.clear()
        self.memory.withdraw_request()
        if self._call_id:
            self._step_calls.forget(self._call_id)
        self._received.clear()
        self.run, self._prefetched = None, []

    def note(self, text: str) -> None:
        """Add a line to the stderr log of the current task."""
        self.write("stderr", f"{text}\n".encode(errors="backslashreplace"))

    def close(self, *, may_run: bool = False) -> None:
        self._pipes.close()
        self._close_logs()
        self._step_calls.forget(self._call_id)
        asyncio.get_running_loop().remove_reader(self.sock)
        self._start_ups.leave(self._send)
        self._sending.cancel()
        self._cancel_next_try()
        self.sock.close()
        if self._batch_fd >= 0:
            os.close(self._batch_fd)
        self._context.sandboxes.release(self.sandbox, may_run=may_run)
        self.memory.close()

    def _on_notification(self) -> None:
        try:
            data = self.sock.recv(RECEIVE_BYTES)
        except BlockingIOError:
            return
        except ConnectionError:
            data = b""
        if not data:  # the supervisor reports the reason
            asyncio.get_running_loop().remove_reader(self.sock)
        elif not (self._received or ASK in data):
            if data[-1:] == START_UP and self.run is not None:
                self._start_ups.ask(self._send, self.run.assignment)
            self._on_ends(self)
        elif self._take_request(data):
            self._on_ends(self)

    def _take_request(self, data: bytes) -> bool:
        """Pass on a request if it is complete. Return whether there was a notification before it."""
        is_notified = not self._received and data[:1] != ASK
        if is_notified:
            data = data[data.index(ASK) :]
        self._received += data
        start = len(ASK) + LENGTH.size
        if len(self._received) < start:
            return is_notified
        (size,) = LENGTH.unpack_from(self._received, len(ASK))
        run, position = self.run, self.position()
        if run and position and size <= REQUEST_BYTES_MAX and run.assignment.spec.is_workflow_or_step:
            if len(self._received) < start + size:
                return is_notified
            request, index = bytes(self._received[start : start + size]), position[1]
            if run.start <= index < run.stop:  # a task may have overwritten it
                self._ask(run, index, request)
        has_more = bool(len(self._received) != start + size)
        self._received.clear()
        return is_notified or has_more

    def _ask(self, run: Run, index: int, request: bytes) -> None:
        fence, may_yield = run.assignment.fence, self.memory.may_yield
        if not may_yield:  # the request may suspend the workflow, whose last report is shown while it waits
            self._context.progress.read(self.sandbox, {fence: run.assignment})
        log_ends = self._log_steps(run, request)
        self._call_id = self._step_calls.ask(fence, index, request, self._on_reply, self._call_id, log_ends)
        if may_yield and (actions := self._context.agent.yield_slot(run.slot, run.number, procs.now())):
            self._perform(actions)

    def _on_reply(self, reply: bytes) -> None:
        if self.run is None or self._context.agent.answered(self.run.slot, procs.now()):
            self._send(reply)
        else:
            self._held_reply = reply
            self._perform(())  # the wait has a time limit

    def resume(self, *, must_exit: bool) -> None:
        """See `Resume`."""
        reply, self._held_reply = self._held_reply, b""
        self._send(_encode(EXIT) if must_exit else reply)
