"""A worker process whose async calls run concurrently in one event loop (`calls_per_worker`).

The state that is global to the process for an ordinary task lives in each call's `contextvars` context here: its
environment variables, its attempt, its logs, and its own copy of the client's script. Calls are loaded while the
event loop is stopped, because `setup` and imported modules may run an event loop themselves.

The agent cannot see which call has made the event loop hang. So the process writes two words of the shared memory:
the call whose code is running, and the last time at which the loop was free.
"""

import asyncio
import io
import os
import subprocess
import sys
import threading
from collections.abc import Awaitable, Callable, Coroutine, Generator
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from contextlib import ExitStack, suppress
from contextvars import Context, copy_context
from functools import partial, wraps
from queue import SimpleQueue
from types import coroutine
from typing import Any, Never, TypeVar

from msgspec import msgpack

from tiflow.base.task_variables import CALL_TOKEN, call_variables
from tiflow.errors import TaskStopped
from tiflow.exec.agent.actions import call_id
from tiflow.exec.data.results import End
from tiflow.exec.linux import procs
from tiflow.exec.linux.procs import boot_ns
from tiflow.exec.worker import functions, main, streams, unfinished
from tiflow.exec.worker import shared_protocol as protocol
from tiflow.python import event_loop, loop_state, progress, running
from tiflow.python.exiting import exit_code, exit_process
from tiflow.python.pickling import script
from tiflow.python.runner import check_async, name_of
from tiflow.spec.failures import cut
from tiflow.spec.keys import item_key
from tiflow.spec.model import CALLS_PER_WORKER_MAX, DURABLE_INLINE_BYTES_MAX, Python

T = TypeVar("T")

BEAT_NS = 50_000_000  #: interval at which the event loop shows that it is free
LATE_NS = 20_000_000  #: a beat that is this late shows that the event loop was blocked
HELD_UP_SHARE = 0.25  #: a call is not to blame for its timeout if it has lost this share of its time to other calls
RECEIVE_BYTES = 1 << 18
LINGERS = "this call waits for the asyncio tasks, threads or subprocesses that it has left"

_decode = msgpack.Decoder(protocol.ToWorker).decode
_NONE = msgpack.encode(None)


class SharedWorker:
    """Serves the agent after `main.SHARE`. `worker` has the state that all kinds of worker processes have."""

    def __init__(self, worker: main.Worker) -> None:
        self.worker = worker
        self.loop = event_loop.current()
        self.threads = _Threads(2 * CALLS_PER_WORKER_MAX, thread_name_prefix="asyncio")
        self.calls: dict[int, _Call] = {}  #: by id
        self.calls_total = 0
        self.stop_reasons: dict[tuple[int, int], str] = {}  #: of the stopped calls, by placement and index
        self._received = bytearray(worker.take_unread())
        self.sending = threading.RLock()  # a finalizer may print
        self._is_closed = False
        self._task_factory: Callable[..., Any] | None = None  #: see `_watch_tasks`
        self._tasks_of_calls: set[asyncio.Task[Any]] = set()  #: the unfinished ones, also of calls that have ended
        self.owners: dict[int, int] = {}  #: the id of the call that has started each subprocess, or 0, by pid
        self._beat: asyncio.TimerHandle | None = None
        self._measure_ns = 0  #: when the usage is measured next
        self._beat_ns = 0  #: when the next beat is due
        self._blocked_ns = 0  #: the sum of the delays of all late beats

    def serve(self) -> Never:
        """Run calls until the agent closes the socket, and exit."""
        running.is_shared = True
        running.stop_reason_of = self.stop_reasons.get
        script.separate_calls()
        for number, name in enumerate(streams.NAMES):
            file = io.TextIOWrapper(_Stream(number + 1), "utf-8", "backslashreplace", write_through=True)
            setattr(sys, name, file)
        self.loop.set_default_executor(self.threads)
        self.loop.run_in_executor = self._run_in_executor  # type: ignore[method-assign, assignment]
        self._watch_subprocesses()
        while not self._is_closed:
            for body in protocol.take_frames(self._received):
                self._handle(_decode(body))
            self._run_until_message()
        exit_process()

    def _run_until_message(self) -> None:
        """Only this method watches the socket. A message must not stop the event loop while `setup` is running it."""
        self.loop.add_reader(self.worker.fd, self._receive)
        # asyncio lets these two escape from a task that a call has created; the call gets them from that task
        with suppress(SystemExit, KeyboardInterrupt):
            self.loop.run_forever()
        self.loop.remove_reader(self.worker.fd)

    def _receive(self) -> None:
        try:
            data = os.read(self.worker.fd, RECEIVE_BYTES)
        except ConnectionError:
            data = b""
        self._received += data
        self._is_closed = not data
        self.loop.stop()

    def _handle(self, message: protocol.ToWorker) -> None:
        if isinstance(message, protocol.Begin):
            self._begin(message)
        elif (call := self.calls.get(message.call)) is None:
            return
        elif isinstance(message, protocol.Stop):
            call.stop(message.reason)
        else:
            call.replies.put(message.data)

    def send(self, message: protocol.ToAgent) -> None:
        """Send a message from any thread."""
        data = memoryview(protocol.frame(message))
        with self.sending:
            try:
                while data:
                    data = data[os.write(self.worker.fd, data) :]
            except OSError:  # the agent has died, or a call has closed the socket
                os._exit(1)

    def _begin(self, begin: protocol.Begin) -> None:
        batch, worker = begin.batch, self.worker
        if self._beat is None:
            self._beat_ns = boot_ns()
            self._on_beat()
        worker.begin_shared(batch)
        calls = []
        for index in range(batch.start, batch.stop):
            if worker.functions.is_reusable:
                self.calls_total += 1
                call = _Call(self, begin, index)
                self.calls[call.id] = call
                calls.append((call, call.load()))
            else:
                worker.words[main.RECYCLE] = True
                self.send(protocol.Refused(call_id(batch.number, index)))
        self._watch_tasks()
        for call, context in calls:
            call.task = self.loop.create_task(call.run(), context=context)

    # ---- which call has started what

    def _watch_tasks(self) -> None:
        """Wrap the task factory, which `setup` or an import may have replaced."""
        factory = self.loop.get_task_factory() or event_loop.new_task
        if factory is not self._task_factory:
            self._task_factory = partial(self._new_task, factory)
            self.loop.set_task_factory(self._task_factory)

    def _new_task(self, factory: Callable[..., Any], *args: Any, **options: Any) -> Any:
        task, call = factory(*args, **options), _owner()
        if call is not None:
            _track(task, call.leftovers)
            _track(task, self._tasks_of_calls)
        return task

    def _run_in_executor(self, executor: Executor | None, function: Callable[..., Any], *args: Any) -> Awaitable[Any]:
        default = self.loop._default_executor  # type: ignore[attr-defined]  # the user may have set it
        future, call = (executor or default).submit(function, *args), _owner()
        if call is not None:
            _track(future, call.leftovers)
            if executor is None:
                _track(future, call.threads)
        return asyncio.wrap_future(future, loop=self.loop)

    def _watch_subprocesses(self) -> None:
        initialize = subprocess.Popen.__init__

        @wraps(initialize)
        def initialize_owned(process: subprocess.Popen[Any], *args: Any, **options: Any) -> None:
            initialize(process, *args, **options)
            call = _owner()
            self.owners[process.pid] = call.id if call else 0

        subprocess.Popen.__init__ = initialize_owned  # type: ignore[method-assign, assignment]

    # ---- ends of calls

    def end(self, call: "_Call", end: End) -> None:
        del self.calls[call.id]
        if not self.calls:
            self._become_idle()
        if not self.calls or boot_ns() >= self._measure_ns:  # the usage of calls that end together is measured once
            self._measure_ns = boot_ns() + BEAT_NS
            end = self.worker.with_usage(end)
        self.send(protocol.Ended(call.id, end, call.was_held_up()))  # type: ignore[arg-type]

    def exit_with_calls(self) -> Never:
        """Report all calls, and exit at once, because nothing else can end their leftovers."""
        self.worker.end_shared(self.calls_total)
        for call in self.calls.values():
            call.flush()
        for call in self.calls.values():
            self.send(protocol.Ended(call.id, call.outcome, call.was_held_up()))  # type: ignore[arg-type]
        os._exit(0)

    def _become_idle(self) -> None:
        """Clean up before the process gives up its slot.

        This cannot be done earlier: an asyncio task that one call left behind, for example for a connection pool, may
        still be serving the other calls."""
        for task in self._tasks_of_calls.copy():
            task.cancel()
        self.owners.clear()
        self.worker.end_shared(self.calls_total)

    def _on_beat(self) -> None:
        self._blocked_ns = self.blocked_ns()
        self.worker.words[main.FREE_NS] = now_ns = boot_ns()
        is_needed = self.calls or self._beat is None
        self._beat = None
        if is_needed:
            self._beat_ns = now_ns + BEAT_NS
            self._beat = self.loop.call_later(BEAT_NS / 1e9, self._on_beat, context=Context())

    def blocked_ns(self) -> int:
        """Return for how long the event loop has been blocked in total."""
        late_ns = boot_ns() - self._beat_ns
        if late_ns < LATE_NS:
            return self._blocked_ns
        return self._blocked_ns + late_ns


class _Call:
    """One call. For the code that it runs, it is a `running.SharedCall` and, if it is a step, a `running.Process`."""

    def __init__(self, shared: SharedWorker, begin: protocol.Begin, index: int) -> None:
        batch = begin.batch
        self.id = call_id(batch.number, index)
        self.task: asyncio.Task[None] | None = None  #: the event loop keeps only a weak reference
        #: replies from the leader; None means that the call is being stopped
        self.replies: SimpleQueue[bytes | None] = SimpleQueue()
        self.threads: set[Future[Any]] = set()  #: unfinished work that it has given to threads
        self.leftovers: set[Any] = set()  #: its unfinished asyncio tasks, and its work in any pool
        self.outcome = End(None, 0)  #: set when its function has ended
        self.lingers = False  #: see `protocol.Lingers`
        self.is_stuck = False  #: whether its leftovers ignore their cancellation
        self.group = batch.spec
        self.current: running.CurrentAttempt | None = None
        self.at_end: ExitStack | None = None
        self.stopped = False
        self.is_leaving = False
        self.unwinds = True
        self._shared, self._worker, self._batch, self._index = shared, shared.worker, batch, index
        self._variables = begin.variables | {"TIFLOW_INDEX": str(index)}
        if batch.spec.keys_by_item and batch.items:
            self._variables["TIFLOW_ITEM_KEY"] = item_key(batch.items[index - batch.start])
        self._loaded: tuple[Callable[..., bytes], tuple[Any, ...]] | BaseException
        self._cancelable: asyncio.Task[Any] | None = None  #: the task that runs the user's coroutine now
        self._left = End(None, 0)  #: the End of a step that is leaving
        self._unsent = [bytearray(), bytearray()]  #: incomplete lines of stdout and stderr
        self._has_ended = False
        self._sent_ns = begin.sent_ns
        self._own_ns = 0  #: how long its code has occupied the event loop
        #: what `blocked_ns` was when the call was sent; the time until its arrival counts as blocked
        self._blocked_ns = shared.blocked_ns() - (boot_ns() - begin.sent_ns)
        #: `calls_total` exceeds this if another call overlaps with this one
        self._calls_before = shared.calls_total - len(shared.calls)

    def load(self) -> Context:
        """Load the function and the arguments, and return the context of the call."""
        with ExitStack() as stack:  # other variables stay as the imports set them, for all later calls
            stack.callback(running.shared_call.reset, running.shared_call.set(self))
            stack.callback(call_variables.reset, call_variables.set(self._variables))
            stack.enter_context(script.own_copy())
            began_ns = self._enter()
            try:
                self._loaded = self._worker.load(self._batch, self._index, self)
            except BaseException as error:  # noqa: BLE001  the outcome of the call
                self._loaded = error
            self._exit(began_ns)
            return copy_context()

    async def run(self) -> None:
        self.outcome = await self._outcome()
        if not main.is_stopped_or_retried(self._batch, self.outcome):
            await self._wait_for_threads()
        if main.is_stopped_or_retried(self._batch, self.outcome):
            await self._end_leftovers()
        progress.writer.free((self._batch.placement, self._index))
        self._shared.stop_reasons.pop((self._batch.placement, self._index), None)
        self.flush()
        self._has_ended = True
        self._variables.pop(CALL_TOKEN, None)
        self._shared.end(self, self.outcome)

    async def _wait_for_threads(self) -> None:
        """The call must not be reported as ended while its work goes on. A stop during the wait voids its outcome."""
        self._cancelable = self.task
        while (threads := self.threads.copy()) and not self.stopped:
            with suppress(asyncio.CancelledError):  # by `stop`, or by the user's code
                await asyncio.wait([asyncio.wrap_future(future) for future in threads])
        self._cancelable = None
        if threads:
            self.outcome = End(None, self._run_us(), stopped=True)

    def _in_thread(self, function: Callable[..., T], *args: Any) -> Awaitable[T]:
        """Like `asyncio.to_thread`, but never in a pool of the user, whose threads the call itself may need."""
        future = self._shared.threads.submit(function, *args)
        _track(future, self.threads)
        return asyncio.wrap_future(future)

    async def _end_leftovers(self) -> None:
        """Wait until the work that this call has left running is gone.

        That work may also serve other calls, for example as a connection pool or a cache. So it is ended by force
        only when no other call is working, and the process accepts no further calls after the grace period."""
        calls = self._shared.calls.values()
        retire_ns = boot_ns() + self.group.grace_ms * 10**6
        canceled: set[Any] = set()
        while (children := self._children()) or self.leftovers or self.threads:
            if not self.lingers:
                self.lingers = True
                self._shared.send(protocol.Lingers(self.id))
                print(f"tiflow: {self.outcome.error or 'stopped'}; {LINGERS}", file=sys.stderr)
            is_alone = all(call.lingers for call in calls)
            is_late = boot_ns() >= retire_ns
            if is_late or (is_alone and children):
                self.retire()
            if is_alone:
                has_code = any(call.leftovers or call.threads for call in calls)
                self.is_stuck = is_late and self.leftovers <= canceled
                if has_code and all(call.is_stuck for call in calls):
                    self._shared.exit_with_calls()
                for future in self.leftovers - canceled:
                    future.cancel()
                canceled |= self.leftovers
                if not has_code:  # which could take the output of a killed subprocess for complete
                    for pid in children:
                        procs.kill_tree(pid)
            with suppress(asyncio.CancelledError):  # the user's code may still cancel this task
                await asyncio.sleep(BEAT_NS / 1e9)

    def _children(self) -> list[int]:
        """Return the children of the process that this call may have started, including orphans."""
        owners = self._shared.owners
        children = unfinished.running_children(self._sent_ns).difference(self._worker.kept_children or ())
        return [pid for pid in children if owners.get(pid, self.id) == self.id]

    async def _outcome(self) -> End:
        is_calling = True
        try:
            data = await self._call()
            is_calling = False
            if self.stopped:  # the function has ignored the cancellation; its return value does not count
                raise TaskStopped
            if len(data) > DURABLE_INLINE_BYTES_MAX:  # it may have to wait for room
                result = await self._in_thread(self._worker.result_of, self._batch, self._index, data)
            else:
                result = self._worker.result_of(self._batch, self._index, data)
            return End(result, self._run_us())
        except BaseException as error:  # noqa: BLE001  also SystemExit: it must not end the worker process
            if self._worker.fd < 0:  # a child that the call has forked
                exit_process(error)
            if self.is_leaving:
                return self._left
            task = self._batch, self._index
            return self._worker.failure(*task, error, self._run_us(), is_calling=is_calling, is_stopped=self.stopped)

    async def _call(self) -> bytes:
        """Return the encoded result."""
        if isinstance(self._loaded, BaseException):
            raise self._loaded
        entry, arguments = self._loaded
        del self._loaded
        work = self._batch.spec.work
        assert isinstance(work, Python)
        if work.durable:  # a step waits for the leader and for blobs, so only its coroutine runs in the event loop
            check_async(work.function, arguments[2])
            return await self._in_thread(entry, *arguments)
        function, args, kwargs, batch = arguments
        check_async(name_of(function), function)
        try:
            value = await self._await(running.run_async(function, *args, **kwargs))
            data = functions.encode_result(value, batch)
        except BaseException as error:
            await self._close(error)
            if isinstance(error, SystemExit) and self.is_success(error):
                return _NONE
            raise
        await self._close(None)
        return data

    async def _close(self, error: BaseException | None) -> None:
        """Close what the call has opened. A client waits for the calls that were submitted through it."""
        if self.at_end is not None:
            await self._in_thread(self.at_end.__exit__, type(error) if error else None, error, None)

    async def _await(self, function: Coroutine[Any, Any, Any]) -> Any:
        """Run the user's coroutine, which `stop` cancels."""
        if self.stopped:
            function.close()
            raise TaskStopped
        self._cancelable = asyncio.current_task()
        try:
            return await self._marked(function)
        finally:
            self._cancelable = None

    @coroutine
    def _marked(self, function: Coroutine[Any, Any, Any]) -> Generator[Any, Any, Any]:
        """Await a coroutine, and record the periods in which it occupies the event loop."""
        resume: Callable[[Any], Any] = function.send
        value = None
        while True:
            began_ns = self._enter()
            try:
                awaited = resume(value)
            except StopIteration as end:
                return end.value
            finally:
                self._exit(began_ns)
            try:
                resume, value = function.send, (yield awaited)
            except BaseException as error:  # noqa: BLE001  for the coroutine
                resume, value = function.throw, error

    def _enter(self) -> int:
        self._worker.words[main.RUNNING] = self.id
        return boot_ns()

    def _exit(self, began_ns: int) -> None:
        if self._worker.fd >= 0:
            self._worker.words[main.RUNNING] = 0
        self._own_ns += boot_ns() - began_ns

    def _run_us(self) -> int:
        return (boot_ns() - self._sent_ns) // 1_000

    def was_held_up(self) -> bool:
        lost_ns = self._shared.blocked_ns() - self._blocked_ns - self._own_ns
        had_neighbors = self._shared.calls_total > self._calls_before
        return had_neighbors and lost_ns > HELD_UP_SHARE * self._batch.spec.timeout_ms * 1e6

    def stop(self, reason: str) -> None:
        self._shared.stop_reasons[self._batch.placement, self._index] = reason
        self.stopped = True
        self.replies.put(None)
        if self._cancelable is not None:
            self._cancelable.cancel()

    # ---- output

    def write(self, number: int, data: bytes) -> bool:
        """Write to stdout (0) or stderr (1). Return False if the call's log is already closed."""
        if self._has_ended or self._worker.fd < 0:
            return False
        self._unsent[number] += data
        if b"\n" in data or len(self._unsent[number]) > protocol.OUTPUT_BYTES_MAX:
            self.flush()
        return True

    def flush(self) -> None:
        for number, unsent in enumerate(self._unsent):
            while unsent and self._worker.fd >= 0:
                with self._shared.sending:
                    data = bytes(unsent[: protocol.OUTPUT_BYTES_MAX])
                    del unsent[: len(data)]
                    self._shared.send(protocol.Output(self.id, bool(number), data))

    # ---- for a step, in its thread

    def run_coroutine(self, function: Coroutine[Any, Any, Any]) -> Any:
        """See `running.SharedCall`."""

        async def outcome() -> tuple[Any, BaseException | None]:
            try:
                return await self._await(function), None
            except BaseException as error:  # noqa: BLE001  raised in the thread
                return None, error

        value, error = asyncio.run_coroutine_threadsafe(outcome(), self._shared.loop).result()
        if self.stopped:
            raise TaskStopped from error
        if error is not None:
            raise error
        return value

    def ask(self, request: bytes) -> bytes:
        """See `running.Process`."""
        if not self.stopped:
            self._shared.send(protocol.Ask(self.id, request))
            reply = self.replies.get()
            if reply is not None:
                return reply
        raise TaskStopped

    def mark_step(self, number: int) -> None:
        """See `running.Process`. Only the function of a workflow runs other steps in its process."""

    def end_leftovers(self) -> None:
        """See `running.Process`. Only the function of a workflow runs other steps in its process."""

    def is_success(self, error: SystemExit) -> bool:
        """See `running.Process`."""
        return not (self.stopped or exit_code(error) or isinstance(error, TaskStopped))

    def retire(self) -> None:
        """See `running.Process`."""
        self._worker.retire()

    def leave(self, error: str = "") -> Never:
        """See `running.Process`."""
        is_failed = bool(error)
        error = cut(self._batch.mask(error))
        self._left = End(None, self._run_us(), error, final=is_failed, stopped=not is_failed, leaves=not is_failed)
        self.is_leaving = True
        raise running.Leaving


def _current_call() -> _Call | None:
    call = running.shared_call.get()
    assert call is None or isinstance(call, _Call)
    return call


def _owner() -> _Call | None:
    """Return the call that answers for the work that the running code starts."""
    return None if loop_state.is_background.get() else _current_call()


def _track(future: Any, unfinished_ones: set[Any]) -> None:
    """Keep a future in a set until it is done."""
    unfinished_ones.add(future)
    future.add_done_callback(unfinished_ones.discard)


class _Threads(ThreadPoolExecutor):
    """The event loop's default executor. Each function runs in its call's context."""

    def submit(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        return super().submit(copy_context().run, function, *args, **kwargs)


class _Stream(io.RawIOBase):
    """The buffer of sys.stdout or sys.stderr, which writes to the log of the current call."""

    def __init__(self, fd: int) -> None:
        self._fd = fd
        self.name = f"<{streams.NAMES[fd - 1]}>"

    def writable(self) -> bool:
        return True

    def fileno(self) -> int:
        return self._fd

    def write(self, data: Any) -> int:
        data = bytes(data)
        call = _current_call()
        if call is None or not call.write(self._fd - 1, data):
            return os.write(self._fd, data)
        return len(data)

    def flush(self) -> None:
        call = _current_call()
        if call is not None:
            call.flush()

    def close(self) -> None:
        """Stay open for the other calls."""
