"""A worker process: a fork of the supervisor or of a fork server that runs batches of `python` tasks of one program.

Batches arrive over a socket, and their template only when it changes. One message may bring several batches of one
call each, for different jobs (`Run.followers`). The outcomes of tasks are written to memory that is shared with the
agent, so that none is lost when a task crashes the process. A byte on the socket notifies the agent. Workflows also
send their requests to the leader through the socket, and read the replies.
"""

import faulthandler
import logging
import mmap
import os
import select
import signal
import struct
import sys
import threading
import time
from collections.abc import Callable, Collection
from contextlib import suppress
from functools import partial
from typing import Any, Never

from msgspec import Struct, msgpack
from msgspec.structs import replace

from tiflow.base.task_variables import DEV_VENV
from tiflow.errors import TaskStopped
from tiflow.exec.agent.actions import Stage
from tiflow.exec.agent.batch_size import BATCH_S
from tiflow.exec.data import layout, outputs
from tiflow.exec.data.results import NO_ROOM_PAUSE_S, DurableEnd, End, ResultTooLarge, ResultWriter, is_out_of_room
from tiflow.exec.linux import procs
from tiflow.exec.linux.procs import boot_ns
from tiflow.exec.worker import breakpoints, env_entry
from tiflow.exec.worker.forking.safety import ForkCheck, ForkSupport
from tiflow.exec.worker.lifetime import Lifetime
from tiflow.exec.worker.loading import functions
from tiflow.exec.worker.loading.functions import Batch, BatchTasks, Functions, Template
from tiflow.exec.worker.step_clock import STEP, StepClock
from tiflow.exec.worker.surroundings import environment, integrations, task_paths, unfinished
from tiflow.exec.worker.surroundings.resources import Meter, WorkDirectory, apply_ulimits
from tiflow.exec.worker.surroundings.sent_directory import SentDirectory
from tiflow.exec.worker.surroundings.streams import Streams
from tiflow.python import loop_state, middleware, running, texts
from tiflow.python.exiting import exit_code, exit_process
from tiflow.python.raised import CallFailed, CleanupFailed, Raised, is_failed_cleanup, user_traceback
from tiflow.replay import handlers
from tiflow.spec.deployed.apps import DESCRIBE_APP
from tiflow.spec.failures import STOP_REASONS, TIMEOUT_NOTE, CannotRun, cut
from tiflow.spec.keys import item_key
from tiflow.spec.model import (
    COLLECTED_INLINE_BYTES_MAX,
    DURABLE_INLINE_BYTES_MAX,
    ERROR_CHARS_MAX,
    KEPT_TEXT_CHARS_MAX,
    RESULT_INLINE_BYTES_MAX,
    TRACEBACK_CHARS_MAX,
    KeptResult,
    Python,
    Result,
    TaskSpec,
    Ulimits,
)

EXIT_S_MAX = 60  #: upper bound of the grace period of a process that exits, because it occupies no slot
NOTIFY_NS = 5_000_000  #: minimum interval between two notifications of the agent during a batch
SHARED_BYTES = 2 << 20  #: size of the shared memory; unused pages are not allocated
#: maximum size of an encoded End
END_BYTES_MAX = 4 * (ERROR_CHARS_MAX + TRACEBACK_CHARS_MAX + KEPT_TEXT_CHARS_MAX) + DURABLE_INLINE_BYTES_MAX + 128
#: A process sends this many bytes of a job's exceptions to the cluster's log, which outlives the executor. Later
#: exceptions are stored like the results of a batch, so that a million failures do not fill the masters' memory.
LOGGED_EXCEPTIONS_BYTES = 8 << 20
UNWIND_S_MAX = 2.0  #: time for the `finally` blocks of a workflow that must wait
FOREIGN_SIGTERM_S = 1.0  #: time for the supervisor to kill this process, if it has received the same SIGTERM
LEAVES_MAX = 32  #: how often a workflow may catch `Leaving` and try another step before its process exits
#: Makes `faulthandler` write the stacks of all threads to stderr. A process without a handler ignores this signal, so
#: it cannot kill a worker that is still starting, or the programs that a task runs.
STACK_SIGNAL = signal.SIGURG

#: words at the beginning of the shared memory
POSITION = 0  #: batch number << 32 | index of the current or last task
STARTED_NS = 1  #: when that task entered its stage, CLOCK_BOOTTIME
#: The number of the Ends of a batch and its followers << 32 | their size. The worker updates it after the data, and
#: the agent resets it to 0.
FILLED = 2
DONE = 3  #: number of the last batch that has ended together with its followers
SKIP = 4  #: set by the agent: batches up to this number, and their followers, start no further tasks
#: Set by the agent before SIGTERM: 1 + the position of the reason in STOP_REASONS. This word, not the signal, tells
#: whether the task was stopped, because the task may handle the signal itself. It is never reset: the process exits.
STOP = 5
RECYCLE = 6  #: set by the worker before DONE: the process must be replaced
PLACEMENT = 7  #: placement of the batch; set by the agent after FILLED; `salvage` checks it
START = 8  #: first task of the batch; set like PLACEMENT
#: 9 to 11 are in streams.py
NO_ROOM = 12  #: number of the last batch whose durable result has had to wait for room
RESIDENT = 13  #: set by the worker before DONE: the bytes of memory that it shares with no other process
LEFTOVERS = 14  #: set like RESIDENT: whether a task has left child processes or threads running
#: 15 and 25 to 27 are in step_clock.py
THREADS = 16  #: set by the worker before each task and before DONE: whether threads of earlier tasks run
BEGUN = 17  #: set by a shared worker: number of the newest batch that it has begun
SERVING = 18  #: set by the worker before its first task: its interpreter has started
#: Set instead of FILLED by a worker that exits while the work of its last task still runs. The agent reads that End
#: only when the process and all its descendants are gone, so that the work cannot overlap with the next attempt.
FILLED_AT_EXIT = 19
TOLD = 20  #: set by the worker after the data: a serial number << 32 | the size of the request at TOLD_AT, or 0
STAGE = 21  #: set by the worker: LOADING before STARTED_NS, and RUNNING after it; see `Stage`
YIELDS = 22  #: set by the worker before each request: whether other tasks may use its slot until the reply
PARKED = 23  #: set by the agent before a batch to MAY_PARK or 0, and by the worker before DONE to IS_PARKED
MAY_PARK, IS_PARKED = 1, 2
ROOM = 24  #: set by the agent: the bytes of memory that it can spare for this process; see `lifetime`
#: 28 is in breakpoints.py
WORDS = 29
ENDS_AT = WORDS * 8
TOLD_AT = (
    SHARED_BYTES // 2
)  #: see `running.WorkflowHost.tell`; a workflow has only one End, which cannot reach this far

LENGTH = struct.Struct("<I")
SHARE = b"+"  #: sent instead of the first batch: the process runs async calls concurrently, see `shared`
ASK = b"?"  #: precedes the length of a request


class Settings(Struct, frozen=True):
    """Settings of a worker process."""

    data_dir: str
    log_bytes_max: int
    result_bytes_max: int
    env: dict[str, str] = {}
    results_url: str = ""  #: URL of the shared store for large results; "": they are stored below data_dir
    forks: ForkSupport = ForkSupport()
    # set by the supervisor
    sandbox: str = ""
    work_dir: str = ""  #: own directory of the process, which is empty when a task starts
    cgroup: str = ""  #: cgroup that the process may create to limit its memory
    lent: tuple[int, ...] = ()  #: instead of `cgroup`: see `Cgroups.lend`
    is_limited: bool = False  #: whether the supervisor has applied the ulimits, before it started code of an image

    def result_writer(self, sandbox: str) -> ResultWriter:
        return ResultWriter(sandbox, self.result_bytes_max, self.results_url)


class Loaded(Struct, frozen=True):
    """What a worker process inherits from its fork server."""

    functions: Functions
    sent: SentDirectory | None
    written_files: set[int]  #: the descriptors that the imports have opened for writing


_ARRAY = struct.Struct(">BI")  #: header of an array in msgpack
_decode_ends = msgpack.Decoder(list[End]).decode
_decode_durable_ends = msgpack.Decoder(list[DurableEnd]).decode
_encode = msgpack.Encoder().encode
#: A message has the template, unless it is the same as before, and the tasks of a batch and of its followers. A
#: decoder is slow to create, so each worker process inherits this one.
_decode_message = msgpack.Decoder(tuple[Template | None, list[BatchTasks]]).decode


_UNLIMITED = Ulimits()
_NONE = _encode(None)


class _NoFiles(Exception):
    """The files of a task cannot be copied, for example because the disk is full."""


class DamagedMemory(Exception):
    """The shared memory has invalid data: a task has overwritten it."""


def ends(memory: mmap.mmap, before: int, filled: int, most: int, *, is_durable: bool) -> list[End]:
    """Decode the Ends between two values of FILLED, at most `most`. Raises DamagedMemory."""
    (first, start), (count, stop) = divmod(before, 1 << 32), divmod(filled, 1 << 32)
    if not (0 <= count - first <= most and start <= stop <= SHARED_BYTES - ENDS_AT):
        raise DamagedMemory(f"it has {count} outcomes in {stop} bytes, after {first} in {start}")
    data = _ARRAY.pack(0xDD, count - first) + memory[ENDS_AT + start : ENDS_AT + stop]
    try:
        return list(_decode_durable_ends(data)) if is_durable else _decode_ends(data)
    except (ValueError, RecursionError) as error:
        raise DamagedMemory(str(error)) from None


def _is_stopped_or_retried(batch: Batch, end: End) -> bool:
    """Whether a task was stopped, or has failed and will be retried automatically."""
    if end.result is not None or end.leaves:
        return False
    if end.stopped or end.is_fault:
        return True
    if end.final or not (end.exception or batch.spec.retry.retries_crashes):
        return False
    return batch.spec.retry.allows_retry(batch.failures + 1)


def _timeout_note(spec: TaskSpec) -> str:
    """Explain a stop in the log. Only the executor knows which of the two time limits has passed."""
    if not spec.heartbeat_ms:
        return TIMEOUT_NOTE
    note = f"tiflow: the task has sent no heartbeat for {spec.heartbeat_ms / 1_000:g} s"
    if spec.timeout_ms:
        note += ", or has exceeded its timeout"
    return note


def serve(fd: int, memory_fd: int, settings: Settings, loaded: Loaded | None = None) -> "Worker":
    """Run batches from the socket `fd` until it is closed, and exit. Only a shared worker is returned.

    A short job spends most of its CPU time on copying the pages that this new process writes to, and Python writes
    to each object that it uses. So the start uses few modules, and `warm_up` copies pages before a job arrives."""
    memory = mmap.mmap(memory_fd, SHARED_BYTES)
    os.close(memory_fd)
    faulthandler.enable(file=2)  # a task that crashes leaves a traceback in its log
    faulthandler.register(STACK_SIGNAL, file=2)
    worker = Worker(fd, memory, settings, loaded)
    worker.words[SERVING] = 1
    breakpoints.install(worker.words)
    waiting = select.poll()
    waiting.register(fd, select.POLLIN)
    if loaded is None:
        log_at_info()
        if not waiting.poll(0):
            warm_up()
    while not worker.words[STOP]:
        # Linux also wakes a process that waits in `read` when the agent takes its notification from the socket.
        # No message can wait in the buffer of `receive`, because the agent sends a batch only to an idle process.
        waiting.poll()
        body = worker.receive()
        if not body:
            break
        if body == SHARE:
            return worker
        worker.run(*_decode_message(body))
    return exit_process(join_threads=not worker.stopped)


def log_at_info() -> None:
    """Send log records of level INFO and above to stderr. The root logger gets no handler, so `logging.basicConfig`
    still works, and any handler or level that the user configures takes precedence."""
    logging.root.setLevel(logging.INFO)
    assert logging.lastResort is not None
    logging.lastResort.setLevel(logging.INFO)
    logging.lastResort.setFormatter(logging.Formatter(logging.BASIC_FORMAT))


def enter_environment(batch: Batch, work_dir: str, *, has_packages: bool = False) -> dict[str, str]:
    """Set the variables of a batch, and switch to its packages unless the process has them already.

    Return the search paths among the variables; see `task_paths`."""
    os.environ.update(batch.variables)
    paths = task_paths.completed(batch.spec, work_dir, os.environ, batch.variables)
    os.environ.update(paths)  # .pth files need them
    if batch.spec.packages is not None and not has_packages:
        env_entry.enter(batch.variables["VIRTUAL_ENV"], batch.spec)
    elif DEV_VENV in os.environ and not has_packages:
        env_entry.enter_for_app(os.environ[DEV_VENV], batch.spec)
    return paths


def warm_up() -> None:
    """Run the code that the first task needs."""
    template, (tasks,) = _decode_message(_EXAMPLE)
    assert template is not None
    with suppress(CannotRun):  # the user of tasks may not read the files of tiflow
        functions.warm_up(tasks.batch(template))
    meter = Meter()
    meter.begin()
    _encode(End(b"", 0, "", False, False, *meter.read()))
    meter.resident_bytes()


_EXAMPLE = _encode(((TaskSpec(Python("a:b")), "", {}, (), "", 0), [BatchTasks(1, 1, 1, "", 0, 1, 1, 0, (), {}, "")]))


class Worker:
    def __init__(self, fd: int, memory: mmap.mmap, settings: Settings, loaded: Loaded | None = None) -> None:
        self._settings = settings
        self._work_dir: WorkDirectory | SentDirectory | None = None  #: created for the first batch
        self._paths: dict[str, str] = {}  #: see `task_paths`
        self._sent: SentDirectory | None = None  #: the same object as `_work_dir`, if the job has sent files
        self._has_files = False  #: whether `_sent` is ready for the calls of a shared worker
        self._module_count = 0  #: when the modules were last searched for libraries that need middleware
        self._meter = Meter()
        self.lifetime = Lifetime(0)
        self._logged = 0, 0  #: the uid of the last job that has raised, and the size of its exceptions
        self._variables: dict[str, str] = {}  #: environment variables of the last template
        self._encoded_variables: dict[bytes, bytes] = {}  #: the same, as `os.environ` stores them
        self._kept_children: set[int] | None = None  #: processes that `setup` and the first imports have started
        self._mask: Callable[[str], str] = str  #: hides the secrets of the last batch
        self._has_unjoined_threads = False  #: whether a task has left threads that are not daemons
        self._left_threads: set[threading.Thread] = set()  #: all threads that tasks have left running
        self._older_threads = unfinished.threads.copy()  #: the threads at the start of the current task
        self._older_children: set[int] = set()  #: the same for processes, whose start times are not exact
        self._leaving: threading.Timer | None = None  #: ends the process if the function does not unwind
        self._left = End(None, 0)  #: the End of a task that is leaving
        self.is_leaving = False  #: see `running.WorkflowHost`
        self._told = 0  #: calls of `tell` by this process
        self._leaves = 0  #: calls of `leave` by the current task
        self.fd = fd  #: socket to the agent; -1 in children of tasks
        self._stream = open(fd, "rb", closefd=False)  # noqa: SIM115
        self._memory = memory
        self.words = memoryview(memory)[:ENDS_AT].cast("Q")
        self.clock_step = StepClock(memory, self.words).set  #: see `running.WorkflowHost`
        self._result_writer = settings.result_writer(settings.sandbox)
        self.functions = Functions()
        self._streams = Streams(self.words)
        self._files = unfinished.OpenFiles()
        if loaded is not None:
            self.functions, self._sent = loaded.functions, loaded.sent
            self._files.inherit(loaded.written_files)
        self._is_interrupted = False  #: whether SIGTERM has interrupted the task, which happens only once
        self.unwinds = True  #: see `running.WorkflowHost`
        self._pid = os.getpid()
        self._template: Template | None = None  #: of the last message
        self._number = 0  #: number of the first batch of that message
        self._batch: Batch  #: the current one; a parked workflow ends in a later batch than it has begun in
        self._function = ""  #: the name of that batch's function
        self._began_ns = 0  #: when the current task began, not counting the time for which it has yielded
        self._filled = 0  #: the own copy of FILLED
        self._notify_ns = 0  #: when the agent should learn of the Ends so far
        self._stoppable = False  #: whether a task is running
        self._handler = self._on_sigterm
        procs.set_handler(signal.SIGTERM, self._handler)
        running.stop_reason_of = lambda _: self.stop_reason
        self._masks = threading.local()  #: signal masks of forking threads
        os.register_at_fork(
            before=self._block_sigterm, after_in_child=self._detach_child, after_in_parent=self._restore_sigterm
        )

    @property
    def stopped(self) -> bool:
        """Whether a task was stopped. Then the process exits, with the task's threads and children."""
        return self.words[STOP] != 0

    @property
    def stop_reason(self) -> str | None:
        if not self.stopped:
            return None
        return STOP_REASONS[(self.words[STOP] - 1) % len(STOP_REASONS)]  # a task may have overwritten the word

    def _block_sigterm(self) -> None:
        """Block SIGTERM during a fork: the child would run our handler and lose the signal."""
        self._masks.before = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])

    def _restore_sigterm(self) -> None:
        signal.pthread_sigmask(signal.SIG_SETMASK, self._masks.before)

    def _detach_child(self) -> None:
        """Detach a child process that a task has forked: it must not read batches or keep the socket open, and
        SIGTERM must end it. The number of the descriptor is forgotten: further children may reuse it."""
        if signal.getsignal(signal.SIGTERM) == self._on_sigterm:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
        self._restore_sigterm()
        faulthandler.unregister(STACK_SIGNAL)  # its stacks would be mixed with the stacks of the task
        fd, self.fd = self.fd, -1
        if fd >= 0:
            os.close(fd)

    def receive(self) -> bytes:
        """Return the next message of the agent; b"": there are no more."""
        head = self._stream.read(LENGTH.size)
        if len(head) != LENGTH.size:
            return b""
        size = LENGTH.unpack(head)[0]
        body = self._stream.read(size)
        if len(body) != size:
            return b""
        return body

    def take_unread(self) -> bytes:
        """Return the data buffered after the last message, for a caller that reads the socket itself from now on."""
        os.set_blocking(self.fd, False)
        data = self._stream.read()
        os.set_blocking(self.fd, True)
        return data or b""

    def ask(self, request: bytes, *, may_yield: bool = False) -> bytes:
        """See `running.WorkflowHost`."""
        if self.fd < 0:
            raise RuntimeError("a child process of a workflow cannot take steps")
        if self.is_leaving or self.words[STOP]:  # the leader must not record what a stopped task has made of its stop
            self.leave()
        self._streams.flush()  # the process may not get any further
        self.words[YIELDS], asked_ns = may_yield, time.monotonic_ns()
        data = memoryview(ASK + LENGTH.pack(len(request)) + request)
        try:
            while data:
                data = data[os.write(self.fd, data) :]
            reply = self.receive()
        except ConnectionError:  # the agent has died; the function must not handle that
            reply = b""
        if not reply:
            os._exit(0)
        if may_yield:  # the leader sends workflows ahead according to the time for which they need their slot
            self._began_ns += time.monotonic_ns() - asked_ns
        return reply

    def park(self) -> running.Resumed | None:
        """See `running.WorkflowHost`."""
        if self.words[PARKED] != MAY_PARK or self.stopped or self._holds_something():
            return None
        self.lifetime.calls_left -= 1
        self._become_idle(self._function)
        if self.words[RECYCLE] or not self._streams.check():
            return None
        self._end_parked_task()
        body = self.receive()
        if not body:
            exit_process(join_threads=False)
        template, (tasks,) = _decode_message(body)
        batch = self._begin_resumed_task(template, tasks)
        if template is not None or self.words[SKIP] >= batch.number:
            self.leave()
        return running.Resumed(batch.attempt, batch.failures, batch.placement)

    def _holds_something(self) -> bool:
        """Whether leaving would release what the workflow has: a `with` block, threads, processes or files."""
        assert self._work_dir is not None
        if handlers.stack_has_handlers() or self._has_leftovers(is_strict=True):
            return True
        directory = os.stat(".")
        return self._work_dir.go_back() or not os.path.samestat(directory, os.stat("."))

    def _end_parked_task(self) -> None:
        """End the task as if it had left."""
        self._stoppable = False
        running.at_end_of_task().close()
        self._streams.flush()
        with suppress(OSError):  # the end of the job reports it
            self._files.flush(search=True, may_have_raised=False)
        run_us = (time.monotonic_ns() - self._began_ns) // 1_000
        end = _encode(self.with_usage(End(None, run_us, stopped=True, leaves=True)))
        self._memory[ENDS_AT : ENDS_AT + len(end)] = end
        self.words[FILLED] = 1 << 32 | len(end)
        self.words[PARKED], self.words[DONE] = IS_PARKED, self._number
        os.write(self.fd, b".")

    def _begin_resumed_task(self, template: Template | None, tasks: BatchTasks) -> Batch:
        self._template = template or self._template
        assert self._template is not None
        batch = self._batch = tasks.batch(self._template)
        self._number = batch.number
        if template is None:  # a replay would repeat the changes that the function has made to other variables
            environment.set_for_task(batch.own_variables)
        else:
            self._start_batch(batch, is_new_template=True)
        self._meter.begin()
        self._began_ns = time.monotonic_ns()
        self.words[STARTED_NS] = boot_ns()
        self.words[POSITION] = batch.number << 32 | batch.start
        self._stoppable = True
        return batch

    def tell(self, request: bytes) -> None:
        """See `running.WorkflowHost`."""
        self.words[TOLD] = 0
        if request:
            self._streams.flush()  # the process may not get any further
            self._told += 1
            self._memory[TOLD_AT : TOLD_AT + len(request)] = request
            self.words[TOLD] = self._told << 32 | len(request)

    def mark_step(self, number: int) -> None:
        """See `running.WorkflowHost`."""
        self.words[STEP] = number
        has_lost_handler = not number and procs.get_handler(signal.SIGTERM) is not self._handler
        if has_lost_handler and threading.current_thread() is threading.main_thread():
            self._restore_handler()

    def _restore_handler(self) -> None:
        """Take SIGTERM back from a task or step that has ended, so that the next one can be interrupted."""
        if procs.get_handler(signal.SIGTERM) is not self._handler:
            procs.set_handler(signal.SIGTERM, self._handler)

    def mark_transfer(self, *, is_active: bool) -> None:
        """See `running.WorkflowHost`."""
        self.words[STAGE] = Stage.TRANSFERRING if is_active else Stage.RUNNING

    def end_leftovers(self, error: str = "", retry_after_ms: int = 0) -> None:
        """See `running.WorkflowHost`."""
        if not self._has_leftovers(is_strict=bool(error)):
            return
        self._stoppable = False
        self._streams.flush()
        run_us = (boot_ns() - self.words[STARTED_NS]) // 1_000
        end = End(None, run_us, stopped=True, leaves=True)
        if error:
            # The step is retried, so nobody reads its exception. The leader only needs to see that there was one.
            end = End(None, run_us, error, exception=Raised("").encode(), step=self.words[STEP])
            end = replace(end, retry_after_ms=retry_after_ms)
        self.words[FILLED_AT_EXIT] = self._write_last_end(end)
        self._exit_within(0, join_threads=False)

    def _write_last_end(self, end: End) -> int:
        """Write the End of a task with which this process exits. Return the new value for FILLED."""
        data = _encode(end)
        count, size = divmod(self.words[FILLED], 1 << 32)
        self._memory[ENDS_AT + size : ENDS_AT + size + len(data)] = data
        return count + 1 << 32 | size + len(data)

    def _has_leftovers(self, *, is_strict: bool) -> bool:
        """Whether threads or processes may still be working for the current task.

        `is_strict` also counts daemon threads, and the children and busy pools of earlier tasks, to which this task
        may have given work. That often costs the warm process, so it is reserved for stops and automatic retries."""
        older, kept_children = self._older_threads.values(), self._kept_children or set()
        if is_strict:
            children = unfinished.running_children()
            threads = unfinished.new_threads(older) | unfinished.in_pools(self._left_threads)
        else:
            children = unfinished.running_children(self.words[STARTED_NS]) - self._older_children
            threads = {thread for thread in unfinished.new_threads(older) if not thread.daemon}
        return bool(children - kept_children) or any(map(unfinished.is_busy, threads))

    def _exit_within(self, limit_s: float, *, join_threads: bool) -> Never:
        signal.signal(signal.SIGALRM, signal.SIG_DFL)
        signal.alarm(min(1 + int(limit_s), EXIT_S_MAX))
        exit_process(join_threads=join_threads)

    def is_success(self, error: SystemExit) -> bool:
        """See `running.WorkflowHost`."""
        return not (self.stopped or exit_code(error) or isinstance(error, TaskStopped))

    def retire(self) -> None:
        """See `running.WorkflowHost`."""
        self.functions.is_reusable = False

    def leave(self, error: str = "") -> Never:
        """See `running.WorkflowHost`."""
        self._stoppable = False
        if not self.is_leaving:
            if error:
                error = cut(self._mask(error))
                self._streams.write_error(f"tiflow: {error}\n")
            run_us, is_failed = (boot_ns() - self.words[STARTED_NS]) // 1_000, bool(error)
            self._left = End(None, run_us, error, final=is_failed, stopped=not is_failed, leaves=not is_failed)
        self.is_leaving = True
        self._leaves += 1
        if self.stopped or self._leaves > LEAVES_MAX or handlers.would_run():
            self._exit_after_leaving()
        if self._leaving is None:
            self._leaving = threading.Timer(UNWIND_S_MAX, self._exit_after_leaving)
            self._leaving.daemon = True
            self._leaving.start()
        raise running.Leaving

    def _exit_after_leaving(self) -> Never:
        try:
            middleware.flush_reports()
            self._streams.flush()
            words, filled = self.words, self._write_last_end(self._left)
            if self.stopped or unfinished.running_children():  # the threads of a stopped step may still be working
                words[FILLED_AT_EXIT] = filled
            else:
                words[FILLED] = filled
                words[RECYCLE], words[DONE] = True, self._number
                os.write(self.fd, b".")
        finally:
            os._exit(0)

    def run(self, template: Template | None, parts: list[BatchTasks]) -> None:
        """Run a batch and its followers, until the agent skips the rest, or until the rest should run elsewhere."""
        is_new = template is not None
        template = self._template = template or self._template
        assert template is not None
        first, last = parts[0], parts[-1]
        self._number, self._filled = first.number, 0
        began_ns = boot_ns()
        self._notify_ns = began_ns + NOTIFY_NS
        for tasks in parts:
            batch = tasks.batch(template)
            self._start_batch(batch, is_new_template=tasks is first and is_new)
            self._meter.begin(has_just_read=tasks is not first)
            if tasks is first:  # the followers were submitted before this check, too
                self.functions.check_code(batch)
            end = self._run_batch(batch, has_follower=tasks is not last)
            if end is not None and end.stopped and self.stopped:
                return  # the batch is not completed: the agent takes the rest back when this process has exited
            if tasks is last or end is None or not self._may_go_on(end, began_ns):
                break
        self._become_idle(self._function)
        self.words[DONE] = self._number
        os.write(self.fd, b".")

    def _may_go_on(self, end: End, began_ns: int) -> bool:
        """Whether the call of another job may follow a call that has ended."""
        if type(end.result or end.exception) is KeptResult:
            return False  # the next call would store its result under the same name
        if self._is_bound_to_job():
            return False
        return boot_ns() - began_ns < BATCH_S * 1e9  # slower calls are worth spreading over the slots

    def _run_batch(self, batch: Batch, *, has_follower: bool) -> End | None:
        """Run the tasks of a batch in order. Return the End of the last one, or None if some must run later."""
        words, memory, streams, work_dir = self.words, self._memory, self._streams, self._work_dir
        assert work_dir is not None
        has_outputs, last = bool(batch.spec.outputs), batch.stop - 1
        has_item_keys = batch.spec.keys_by_item and bool(batch.items)
        for index in range(batch.start, last + 1):
            if self._sent is not None:
                self._sent.refresh()
            if not self.takes_calls():
                return None  # a new process runs the rest
            if self._left_threads:
                self._check_left_threads()
            words[STAGE] = Stage.LOADING
            words[STARTED_NS] = boot_ns()
            words[POSITION] = batch.number << 32 | index  # before SKIP is read, for `Agent.tick` and `Agent._cut`
            if batch.token and not self._switch_token(batch):  # its system calls also keep that order
                return None
            count, size = divmod(self._filled, 1 << 32)
            if words[SKIP] >= self._number or ENDS_AT + size > SHARED_BYTES - END_BYTES_MAX:
                return None
            if index != batch.start:
                self._restore_handler()
                environment.set_for_task({"TIFLOW_INDEX": str(index)})
                if has_item_keys:
                    environment.set_for_task({"TIFLOW_ITEM_KEY": item_key(batch.items[index - batch.start])})
            result = self._run_stoppable_task(batch, index)
            batch = self._batch
            self.lifetime.calls_left -= 1
            streams.flush()  # before the agent can read its End
            is_intact = streams.check()
            has_files = not is_intact or work_dir.go_back() or has_outputs
            notify = (has_follower or index != last) and boot_ns() >= self._notify_ns
            try:
                search = has_files or notify or index in (batch.start, last)
                self._files.flush(search=search, may_have_raised=result.result is None)
            except OSError as error:
                result = self._fail(result, f"a file that this task has left open cannot be written: {error}")
            if has_files:
                result = self._collect_files(batch, index, result)
                if is_intact:
                    work_dir.clear()
            if notify or index == last:  # the usage of short tasks is measured together
                result = self.with_usage(result)
            end = _encode(result)
            memory[ENDS_AT + size : ENDS_AT + size + len(end)] = end
            self._filled = count + 1 << 32 | size + len(end)
            has_failed = result.result is None and not result.leaves
            if has_failed and self._has_leftovers(is_strict=_is_stopped_or_retried(batch, result)):
                words[FILLED_AT_EXIT] = self._filled
                self._exit_within(batch.spec.grace_ms / 1_000 if self.stopped else 0, join_threads=False)
            words[FILLED] = self._filled  # last, so that the agent reads complete data only
            if not is_intact:  # the agent reads the End when this process has exited
                self._exit_within(batch.spec.grace_ms / 1_000, join_threads=True)
            streams.prepare_next()
            if result.stopped and self.stopped:
                break
            if notify:
                self._notify_ns = boot_ns() + NOTIFY_NS
                os.write(self.fd, b".")
        return result

    def _switch_token(self, batch: Batch) -> bool:
        """Put the token of a follower into the token file. Return False if only the agent can still write it."""
        try:
            fd = os.open(batch.variables["TIFLOW_TOKEN_FILE"], os.O_WRONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
            try:
                return os.write(fd, batch.token.encode()) == len(batch.token)
            finally:
                os.close(fd)
        except OSError:
            return False

    def begin_shared(self, batch: Batch) -> None:
        """Prepare for the calls of a batch. Calls of other batches may be running."""
        self.words[BEGUN] = batch.number
        if self._work_dir is None or batch.variables | self._paths != self._variables:
            self._start_batch(batch, is_new_template=True)
            self._meter.begin()
        self.functions.check_code(batch)

    def end_shared(self, function: str) -> None:
        """Clean up after the last of the calls that have run side by side, which was a call of `function`."""
        assert self._work_dir is not None
        with suppress(OSError):  # no single call is to blame
            self._files.flush(search=False, may_have_raised=False)
            if self._work_dir.go_back():
                self._work_dir.clear()
        self._has_files = False
        self._become_idle(function)

    def measure(self, function: str, spec: TaskSpec, *, is_idle: bool) -> str:
        """Measure the memory after a call, and return as `Lifetime.measure` does."""
        resident_bytes = self.words[RESIDENT] = self._meter.resident_bytes()
        reserved_bytes = spec.resources.get("memory", 0)
        return self.lifetime.measure(function, resident_bytes, reserved_bytes, self.words[ROOM], is_idle=is_idle)

    def with_usage(self, end: End) -> End:
        """Add the CPU time since the last call of this method, and the peak memory."""
        cpu_us, memory_bytes = self._meter.read()
        return replace(end, cpu_us=cpu_us, memory_bytes=memory_bytes)

    def _become_idle(self, function: str) -> None:
        words = self.words
        if self.functions.modules is not None:
            self.functions.modules.note_imports()
        if self._left_threads:
            self._check_left_threads()
        words[LEFTOVERS] = self._is_bound_to_job()
        if not running.is_shared:  # a shared call has a log of its own
            notice = self.measure(function, self._batch.spec, is_idle=True)
            if notice:
                self._streams.write_error(notice)
        words[RECYCLE] = not self.takes_calls()

    def _is_bound_to_job(self) -> bool:
        """Whether a task has left child processes or threads, which must end with its job."""
        if self._has_unjoined_threads:
            return True
        return unfinished.has_children() and not unfinished.children() <= (self._kept_children or set())

    def _check_left_threads(self) -> None:
        self._left_threads.intersection_update(unfinished.threads.copy().values())
        self.words[THREADS] = bool(self._left_threads)

    def takes_calls(self) -> bool:
        """Whether this process may begin another call. Otherwise it is replaced once it is idle."""
        if self.lifetime.calls_left <= 0 or self.lifetime.is_too_large:
            return False
        if loop_state.loop is not None and loop_state.loop.is_closed():  # with the connections and tasks of `setup`
            return False
        return self.functions.is_reusable and (self._sent is None or not self._sent.is_spent)

    def _start_batch(self, batch: Batch, *, is_new_template: bool) -> None:
        assert type(batch.spec.work) is Python
        self._batch, self._function = batch, batch.spec.work.function
        running.task_spec = batch.spec
        self._mask = batch.mask
        texts.mask_secrets = batch.mask if batch.spec.secrets else None
        procs.set_handler(signal.SIGTERM, self._handler)  # an earlier task may have replaced the handler
        if self._work_dir is None:
            # the time limit of the first task includes this, because its directory may hang
            self.words[STARTED_NS] = boot_ns()
            self.words[POSITION] = batch.number << 32 | batch.start
            if batch.spec.files is not None and self._sent is None:
                self._sent = SentDirectory(self._settings.work_dir, batch.spec.files.start)
            self._work_dir = self._sent or WorkDirectory(self._settings.work_dir, batch.spec.directory)
            self.words[STAGE] = Stage.LOADING
            if not self._settings.is_limited and (batch.spec.ulimits != _UNLIMITED or self._settings.lent):
                apply_ulimits(batch.spec.ulimits, self._settings.cgroup, self._settings.lent)
            if batch.spec.packages is not None or batch.spec.files is not None:
                is_fork = self.functions.modules is not None
                self._paths = enter_environment(batch, self._settings.work_dir, has_packages=is_fork)
            if batch.spec.setup:
                from tiflow.python import event_loop  # imported late: few processes need asyncio

                # A plain `setup` may create asyncio tasks, too. The loop's descriptors must not look like open files.
                event_loop.current()
            self._files.watch()
            self.lifetime = Lifetime(batch.spec.recycle_after)
            if batch.spec.work.fork != "never" and self._function == DESCRIBE_APP:
                running.fork_obstacle = partial(self._fork_obstacle, batch.spec, ForkCheck())
        if is_new_template:
            self._adopt_variables(batch)
        elif not self._encoded_variables.items() <= environment.current.items():  # an earlier task has changed some
            environment.set_lasting(self._variables)
        environment.set_for_task(batch.own_variables)

    def _fork_obstacle(self, spec: TaskSpec, check: ForkCheck) -> str:
        """Return why this executor would not fork the app that this process has imported, or ""."""
        settings = self._settings
        in_sandbox = settings.forks.obstacle_for(spec)
        if in_sandbox:
            return in_sandbox
        left = settings.forks.shared_path(settings.sandbox, settings.work_dir, self._sent) or check.obstacle()
        if left:
            return f"the imports or `setup` have left {left}; create it on first use instead"
        return ""

    def _adopt_variables(self, batch: Batch) -> None:
        """Set the environment variables of a new template."""
        before, variables = self._variables, batch.variables | self._paths
        for name in before.keys() - variables.keys():  # variables of another job, such as TIFLOW_EVENT
            os.environ.pop(name, None)
        self._variables = {name: value for name, value in variables.items() if name not in batch.own_variables}
        self._encoded_variables = {name.encode(): value.encode() for name, value in self._variables.items()}
        environment.set_lasting(self._variables)
        if not before:
            time.tzset()  # the C library has read TZ when the supervisor started

    def _collect_files(self, batch: Batch, index: int, end: End) -> End:
        """Store the output files of a task."""
        kept = layout.new_files(self._settings.sandbox, index, batch.attempt)
        start, spared = (self._sent.start, self._sent.spared) if self._sent else (None, set())
        is_attached = batch.spec.is_attached
        try:
            for line in outputs.collect(
                self._settings.work_dir, batch.spec.outputs, kept, start, spared, is_attached
            ):
                self._streams.write_error(f"{line}\n")
        except OSError as error:
            return self._fail(end, f"the executor cannot store the files of this task: {error}", is_fault=True)
        return end

    def _fail(self, end: End, text: str, *, is_fault: bool = False) -> End:
        """Log an error after the function has ended. It fails a task that has succeeded so far."""
        self._streams.write_error(f"tiflow: {text}\n")
        return end if end.error or end.stopped else End(None, end.run_us, cut(text), is_fault=is_fault)

    def _on_sigterm(self, signum: int, frame: object) -> None:
        if os.getpid() != self._pid:  # a child process of the task: use the default action
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            os.kill(os.getpid(), signal.SIGTERM)
        elif self._stoppable and self.stopped and not self._is_interrupted:
            self._is_interrupted = True
            if not self.unwinds:
                self.leave()
            raise TaskStopped(self.stop_reason)
        elif not self.stopped:  # a supervisor may have ended the task's children, so the task must not go on
            time.sleep(FOREIGN_SIGTERM_S)

    def _run_stoppable_task(self, batch: Batch, index: int) -> End:
        run_us, trace = 0, ""
        try:
            self._stoppable = True
            if self.words[STOP]:  # SIGTERM arrived just before
                self._is_interrupted = True
                raise TaskStopped
            end = self._run_task(batch, index)
            self._stoppable = False
            run_us, trace = end.run_us, end.trace
            if end.stopped and end.exception:  # its cleanup has failed
                return end
        except TaskStopped:  # raised outside of the task's function; inside, `_run_task` catches it
            self._stoppable = False
        if self._leaving is not None:
            self._leaving.cancel()
            self._leaving.join()
            self._leaving, self._leaves, self.is_leaving = None, 0, False
            return self._left
        # The agent ignores the outcome of a stopped task, but the agent may die, and `salvage` then trusts the End.
        return End(None, run_us, stopped=True, trace=trace) if self.words[STOP] else end

    def load(
        self, batch: Batch, index: int, process: running.WorkflowHost
    ) -> tuple[Callable[..., bytes], tuple[Any, ...]]:
        """Provide the files of a task, and return as `Functions.find` does."""
        if self._sent is not None and not self._has_files:
            try:
                self._sent.begin(batch, index)
            except OSError as error:
                raise _NoFiles(str(error)) from None
        found = self.functions.find(batch, index, process)
        if self.fd < 0:  # a child that an import or an initializer has forked
            exit_process()
        if self._module_count != len(sys.modules):
            integrations.install_for_libraries()
            self._module_count = len(sys.modules)
        if self._sent is not None and not self._has_files:
            self._sent.keep_imports()
        self._has_files = batch.is_shared
        if self.functions.modules is not None:
            self.functions.modules.note_imports()
        if self._kept_children is None:
            self._kept_children = unfinished.children()
        self.words[STARTED_NS] = boot_ns()
        self.words[STAGE] = Stage.RUNNING
        return found

    def _run_task(self, batch: Batch, index: int) -> End:
        self._began_ns = time.monotonic_ns()
        is_calling = True
        arguments: tuple[Any, ...] = ()
        try:
            function, arguments = self.load(batch, index, self)
            running.keep_context()
            self._began_ns = time.monotonic_ns()  # without the import time, which the next tasks do not have
            older = self._older_threads = unfinished.threads.copy()
            self._older_children = unfinished.children_of_this_thread() if unfinished.has_children() else set()
            try:
                with running.at_end_of_task():
                    value = running.in_new_context(function, *arguments)
            except SystemExit as error:
                if not self.is_success(error):
                    raise
                value = _NONE
            finally:
                has_new_threads = len(unfinished.threads) > 1 and unfinished.threads != older
                if has_new_threads:
                    self._left_threads |= unfinished.new_threads(older.values())
            is_calling = False
            if has_new_threads:
                self._join_threads(batch, older.values())
            return End(self.result_of(self._batch, index, value), (time.monotonic_ns() - self._began_ns) // 1_000)
        except BaseException as error:  # noqa: BLE001  also SystemExit: it must not end the worker process
            if self.fd < 0:
                exit_process(error.__context__ if isinstance(error, CannotRun) else error)
            if self.is_leaving:
                return self._left
            run_us = (time.monotonic_ns() - self._began_ns) // 1_000
            task = self._batch, index, arguments
            return self.failure(*task, error, run_us, is_calling=is_calling, stop_reason=self.stop_reason)

    def failure(
        self,
        batch: Batch,
        index: int,
        loaded: tuple[Any, ...],
        error: BaseException,
        run_us: int,
        *,
        is_calling: bool,
        stop_reason: str | None,
    ) -> End:
        """Log the exception of a task, and return its End.

        Args:
            loaded: The arguments that `Functions.find` has returned; () if the task could not be loaded.
            is_calling: Whether the user's code has raised the exception.
        """
        name, retry = functions.name_in(batch), batch.spec.retry
        has_retries = retry.allows_retry(batch.failures + 1)
        if isinstance(error, CannotRun | ResultTooLarge):
            middleware.log_failure(name, error)
            return End(None, run_us, cut(batch.mask(str(error))), final=True)
        if isinstance(error, _NoFiles) or (isinstance(error, OSError) and not is_calling):
            return self._fail(End(b"", run_us), batch.mask(str(error)), is_fault=True)
        mask = batch.mask if batch.spec.secrets else None
        if stop_reason == "timeout":
            error.add_note(_timeout_note(batch.spec))
            middleware.log_failure(name, error, will_retry=has_retries and retry.retries_crashes, verb="timed out")
        if is_failed_cleanup(error, stop_reason):
            middleware.log_failure(name, error)
            error = CleanupFailed(Raised.capture(error, mask))
        if isinstance(error, CleanupFailed):
            raised = error.raised
            return End(None, run_us, raised.description, stopped=True, exception=error.encode(), trace=raised.trace)
        if stop_reason is not None:
            return End(None, run_us, stopped=True, trace=user_traceback(error, mask))
        if isinstance(error, CallFailed):
            raised, final = error.raised, error.final
        else:
            task = loaded[0] if loaded else None
            will_retry = middleware.judge_failure(name, task, error, retry if has_retries else None)
            final = has_retries and not will_retry  # the leader counts the retries
            raised = Raised.capture(error, mask)
        if final or not has_retries:
            raised = replace(raised, arguments=functions.long_preview(batch, loaded))
        exception = self._write_exception(batch, index, raised)
        end = End(None, run_us, raised.description, final, exception=exception, trace=raised.trace)
        return replace(end, retry_after_ms=raised.retry_after_ms)

    def _write_exception(self, batch: Batch, index: int, raised: Raised) -> Result:
        data = raised.encode()
        logged_bytes = self._logged[1] if self._logged[0] == batch.job_uid else 0
        may_log = logged_bytes < LOGGED_EXCEPTIONS_BYTES or batch.spec.has_durable_result  # a replay needs it
        if len(data) <= COLLECTED_INLINE_BYTES_MAX and may_log:
            self._logged = batch.job_uid, logged_bytes + len(data)
            return data
        writer = self._result_writer.for_task(batch.spec, is_exception=True)
        try:
            kept = writer.write(batch.job_uid, index, batch.attempt, data, placement=batch.result_owner)
        except (OSError, ResultTooLarge) as problem:
            if raised.arguments:
                return self._write_exception(batch, index, replace(raised, arguments=""))
            self._streams.write_error(f"tiflow: only a description of this task's exception is kept: {problem}\n")
            return Raised(raised.description).encode()
        if isinstance(kept, KeptResult) and batch.spec.has_durable_result:  # for `JobInfo.traceback`
            return replace(kept, text=texts.printable_traceback(raised.trace))
        return kept

    def result_of(self, batch: Batch, index: int, value: bytes) -> Result:
        """Store a result if it is large.

        A durable result waits for disk space, because its task must not run again. Stopping the task ends the
        wait."""
        if len(value) <= RESULT_INLINE_BYTES_MAX:
            return value
        task, is_durable = (batch.job_uid, index, batch.attempt), batch.spec.has_durable_result
        writer = self._result_writer.for_task(batch.spec)
        while True:
            try:
                kept = writer.write(*task, value, is_durable=is_durable, placement=batch.result_owner)
                break
            except OSError as error:
                if not (is_durable and is_out_of_room(error)):
                    raise
                if self.words[NO_ROOM] != batch.number:
                    self._streams.write_error(f"tiflow: waiting for room: {error}\n")
                self.words[NO_ROOM] = batch.number
            time.sleep(NO_ROOM_PAUSE_S)
        if isinstance(kept, KeptResult) and batch.has_texts:
            return replace(kept, text=texts.result_text(value))
        return kept

    def _join_threads(self, batch: Batch, older: Collection[threading.Thread]) -> None:
        wait_s = batch.spec.grace_ms / 1e3
        if batch.spec.timeout_ms:  # the wait must not cause a timeout
            wait_s = min(wait_s, (batch.spec.timeout_ms / 1e3 - (boot_ns() - self.words[STARTED_NS]) / 1e9) / 2)
        names = unfinished.join_threads(older, wait_s)
        if names:
            self._has_unjoined_threads = True
            self._streams.write_error(
                f"tiflow: the task has ended, but its threads still run and may be killed: {cut(', '.join(names))};"
                " join them, make them daemons, or raise `grace`\n"
            )
