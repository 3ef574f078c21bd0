"""The agent's side of the worker processes. Each serves one job and exits after it.

    clean ──first batch──▶ busy ◀──next batch── idle ──job ended, or least recently used──▶ exiting

Clean processes are forked in advance, so that the first task of a job starts faster. An idle process has imported the
modules of its job and runs the job's next batch, in any slot. Durable jobs with the same code and project count as
one job here, because a process of their own would cost more than their steps.
"""

import asyncio
import contextlib
import fcntl
import mmap
import os
import select
import socket
from collections import deque
from collections.abc import Callable, Collection
from concurrent.futures import Future, ThreadPoolExecutor
from typing import TypeAlias

import structlog
from msgspec import msgpack, to_builtins
from msgspec.structs import replace

from tiflow.base.files import memory_file
from tiflow.daemon.eventloop import TIMER_STEP_S
from tiflow.exec.agent.actions import Assignment, Run
from tiflow.exec.agent.mask import Mask
from tiflow.exec.boxes.guardian_client import GuardianClient
from tiflow.exec.boxes.pool import Boxes
from tiflow.exec.data import keeping, layout, logs
from tiflow.exec.data.last_line import LastLine
from tiflow.exec.data.recent_output import RecentOutput
from tiflow.exec.linux import procs
from tiflow.exec.reports import salvage
from tiflow.exec.run.step_calls import StepCalls
from tiflow.exec.worker import functions, main, streams
from tiflow.exec.worker.main import Settings
from tiflow.spec.failures import cut
from tiflow.spec.model import Call, Limits, Python
from tiflow.spec.steps import REQUEST_BYTES_MAX

REFILL_S = 0.004  #: delay between starting a batch and forking clean processes, which would slow down short tasks
#: While jobs come less than RUSH_S apart, there are RUSH_EXTRA more clean processes: a new one is not ready in time.
RUSH_S, RUSH_EXTRA = 0.03, 2
WORKERS_PER_SLOT = 2  #: busy and idle processes per slot, so that two jobs can alternate in a slot
FIXED_SIZE = procs.F_SEAL_SHRINK | procs.F_SEAL_GROW | procs.F_SEAL_SEAL  #: seals of the shared memory
EXITING_EXTRA = 32  #: at most this many processes more than slots are exiting; the oldest are killed
RECEIVE_BYTES = 1 << 16
IDLE_S_MAX = 600.0  #: idle time after which a process exits, in case the leader's `Ended` message was lost
DURABLE_IDLE_S_MAX = 3.0  #: the same for durable jobs, which may wait for days
SHARED_S_MAX = 60.0  #: age from which a process gets no further durable job, so that new ones see changed files

#: job uid (0 if durable), sys.path, limits, directory, variables, the rest: tasks with one key share a process
Key: TypeAlias = tuple[int, tuple[str, ...], Limits, str, dict[str, str], object]

KEEPER = ThreadPoolExecutor(8, thread_name_prefix="tiflow-keep")
_encode = msgpack.Encoder().encode

log = structlog.get_logger()


class WorkerProcess:
    """The agent's end of a worker process: the socket, the shared memory, and the pipes of the tasks' output."""

    def __init__(
        self,
        token: str,
        settings: Settings,
        recent: RecentOutput,
        boxes: Boxes,
        on_ends: Callable[["WorkerProcess"], None],
        step_calls: StepCalls,
    ) -> None:
        self._step_calls = step_calls
        self._received = bytearray()  #: the beginning of a request of a durable job
        self._call_id = 0  #: of its last request
        self.box, self._boxes = boxes.take(token), boxes
        self._batch_fd = -1  #: see `salvage.record`
        self._keeping: deque[Future[list[main.End]]] = deque()  #: Ends whose output files are being moved
        self._masks: dict[str, Mask] = {}  #: by stream; only for a job with secrets
        self.token = token
        self._recent = recent
        self.key: Key | None = None  #: the tasks that it serves; None: it is clean
        self.assignment: Assignment | None = None  #: of its first batch
        self.run: Run | None = None  #: current batch; None: idle or clean
        self.stopping = False  #: whether its task was asked to stop; then the process exits, too
        self.is_last_batch = False  #: whether its job has ended, so that it gets no further batch
        self.idle_until_s = 0.0  #: when it exits if it is still idle
        self.shared_until_s = 0.0  #: see SHARED_S_MAX
        self.job_uid = 0  #: of its last batch
        self.job_id = ""
        self.grace_s = 0.0  #: time that it has to exit
        self._on_ends = on_ends
        self._read = 0  #: value of FILLED up to which the Ends were read
        self._ends = 0  #: number of these Ends
        self._damaged = False  #: whether a task has overwritten the shared memory
        self._data_dir = settings.data_dir
        self._log_bytes_max = settings.log_bytes_max
        self._logs: dict[str, logs.BoundedLog] = {}  #: by stream, of the task `_logged_index`
        self._logged_index = -1  #: task whose logs are open; -1: none
        self._last_line = LastLine()  #: of that task
        self._sending: asyncio.Task[None] | None = None
        self.sock, process_end = procs.socket_to_task()
        self.sock.setblocking(False)
        memory_fd = memory_file("tiflow-worker")
        os.ftruncate(memory_fd, main.SHARED_BYTES)
        fcntl.fcntl(memory_fd, procs.F_ADD_SEALS, FIXED_SIZE)  # reading truncated memory would crash the agent
        self._memory = mmap.mmap(memory_fd, main.SHARED_BYTES)
        self._words = memoryview(self._memory)[: main.ENDS_AT].cast("Q")
        self.child_fds = [process_end.detach(), memory_fd]  #: for the guardian
        loop = asyncio.get_running_loop()
        loop.add_reader(self.sock, self._on_notification)
        self._pipes: list[int] = []
        self._poll = select.poll()
        self._taken = [0] * len(streams.NAMES)  #: bytes read; a task may overwrite the copies in the shared memory
        for number in range(len(streams.NAMES)):
            read_end, write_end = os.pipe2(os.O_CLOEXEC)
            os.set_blocking(read_end, False)
            self._pipes.append(read_end)
            self._poll.register(read_end, select.POLLIN)
            self.child_fds.append(write_end)
            loop.add_reader(read_end, self._copy, number)

    def close_child_fds(self) -> None:
        """Close the descriptors that the guardian has received."""
        for fd in self.child_fds:
            os.close(fd)

    def start(self, run: Run, variables: dict[str, str]) -> None:
        """Send a batch."""
        self.run = run
        self._read = self._ends = 0
        assignment = run.assignment
        self.job_id, self.job_uid = assignment.job_id, assignment.job_uid
        self.grace_s = min(max(self.grace_s, assignment.spec.grace_ms / 1_000), main.EXIT_S_MAX)
        self.box.write_token(run)
        if assignment.secrets and not self._masks:
            self._masks = {stream: assignment.mask() for stream in streams.NAMES}
        self._words[main.FILLED] = 0
        self._words[main.PLACEMENT] = assignment.placement
        self._words[main.START] = run.start
        with contextlib.suppress(OSError):  # a full disk
            if self._batch_fd < 0:
                self._batch_fd = os.open(layout.batch_path(self.box.path), os.O_WRONLY | os.O_CREAT, 0o600)
            os.pwrite(self._batch_fd, salvage.record(run), 0)
        body = _encode(
            functions.Batch(
                run.number,
                assignment.job_uid,
                assignment.spec,
                run.start,
                run.stop,
                assignment.attempt,
                run.items,
                assignment.packs,
                variables | self.box.variables | assignment.secrets,
                assignment.traceparents,
                assignment.blob_dir,
                assignment.reserve_bytes,
                assignment.failures,
                assignment.project,
                assignment.job_key,
            )
        )
        self._send(body)

    def _send(self, body: bytes) -> None:
        data = main.LENGTH.pack(len(body)) + body
        try:
            sent = self.sock.send(data)
        except BlockingIOError:
            sent = 0
        except ConnectionError:
            return  # the process has exited; the guardian reports that
        if sent < len(data):
            self._sending = asyncio.get_running_loop().create_task(self._send_rest(data[sent:]))

    async def _send_rest(self, data: bytes) -> None:
        with contextlib.suppress(OSError):  # as above
            await asyncio.get_running_loop().sock_sendall(self.sock, data)

    def skip(self, number: int) -> None:
        self._words[main.SKIP] = number

    def stop(self) -> None:
        """Mark the running task as stopped. The caller must send SIGTERM afterwards."""
        if self.run is not None:
            self.stopping = True
            self._words[main.STOP] = self.run.number

    @property
    def done(self) -> bool:
        """Whether the batch is completed."""
        return self.run is not None and self._words[main.DONE] == self.run.number and not self._damaged

    @property
    def must_recycle(self) -> bool:
        """Whether the process must be replaced after its batch."""
        return bool(self._words[main.RECYCLE])

    def position(self) -> tuple[int, float] | None:
        """Return the current or last task of the batch and its start time (s, CLOCK_BOOTTIME); None: no task has
        started. If a task has overwritten the memory, the index may be outside of the batch, and the time may be
        wrong, but not in the future."""
        for _ in range(100):  # not forever: a task may overwrite the memory all the time
            position, started_ns = self._words[main.POSITION], self._words[main.STARTED_NS]
            if position == self._words[main.POSITION]:
                break
        if self.run is None or position >> 32 != self.run.number or self._damaged:
            return None
        return position & 0xFFFFFFFF, min(started_ns, procs.boot_ns()) / 1e9

    @property
    def next_index(self) -> int:
        """The first task of the batch whose End was not read."""
        assert self.run is not None
        return self.run.start + self._ends

    @property
    def is_keeping(self) -> bool:
        """Whether `ends` holds back tasks whose output files are not durable yet."""
        return bool(self._keeping)

    async def wait_until_kept(self) -> None:
        await asyncio.wait([asyncio.wrap_future(one) for one in self._keeping])

    def ends(self, *, blocks: bool = False) -> list[main.End]:
        """Return the new Ends, after what their tasks have made was moved out of the box. `blocks`: whether to wait
        for that. Raises main.Damaged once, if the shared memory is invalid."""
        assert self.run is not None
        first, ends = keeping.task_of(self.run, self.next_index), self._read_ends()
        if not self.run.assignment.spec.outputs:
            return keeping.keep_ends(self.box.path, first, ends, has_outputs=False)
        if ends:
            self._keeping.append(KEEPER.submit(keeping.keep_ends, self.box.path, first, ends, has_outputs=True))
            asyncio.wrap_future(self._keeping[-1]).add_done_callback(lambda _: self._on_ends(self))
        kept: list[main.End] = []
        while self._keeping and (blocks or self._keeping[0].done()):
            kept += self._keeping.popleft().result()
        return kept

    def _read_ends(self) -> list[main.End]:
        assert self.run is not None
        if self._damaged:
            return []
        filled = self._words[main.FILLED]
        self._read_pipes()  # the logs must be complete before the end of a task is reported
        try:
            ends = main.ends(self._memory, self._read, filled, self.run.stop - self.run.start - self._ends)
        except main.Damaged:
            self._damaged = True
            raise
        if ends and self._logged_index < self.run.start + self._ends + len(ends):
            self._flush_masks()
        self._read = filled
        self._ends += len(ends)
        explain, directory = self.box.explain, self.run.assignment.spec.directory
        return [replace(end, error=cut(explain(end.error, directory))) if end.error else end for end in ends]

    def _copy(self, number: int) -> int:
        """Copy available output to the log of the running task. Return the number of bytes."""
        self._words[streams.READING] = 1  # prevents the start of the next task until the data is in the right log
        try:
            data = os.read(self._pipes[number], streams.READ_BYTES_MAX)
        except BlockingIOError:
            data = b""
        else:
            if not data:  # all writers have closed the pipe
                asyncio.get_running_loop().remove_reader(self._pipes[number])
        if data:
            self._write(streams.NAMES[number], data)
            self._taken[number] += len(data)
            self._words[streams.TAKEN + number] = self._taken[number]
        self._words[streams.READING] = 0
        return len(data)

    def _write(self, stream: str, data: bytes) -> None:
        position = self.position()
        if self.run is None or position is None or not self.run.start <= position[0] < self.run.stop:
            data = self._masks[stream].feed(data, is_last=True) if self._masks else data
            logs.write_worker_log(self._data_dir, data, self._log_bytes_max)
            return
        if position[0] != self._logged_index:
            self._close_logs()
            self._logged_index, self._last_line = position[0], LastLine()
        self._log(stream, self._masks[stream].feed(data) if self._masks else data)

    def _flush_masks(self) -> None:
        for stream, mask in self._masks.items():
            self._log(stream, mask.flush())

    def _log(self, stream: str, data: bytes) -> None:
        if self.run is None or not data:
            return
        if stream == "stderr":
            self._last_line.write(data)
        if stream not in self._logs:
            task = self.run.assignment
            path = logs.log_path(self._data_dir, task.job_uid, task.group, self._logged_index, task.attempt, stream)
            most = min(task.spec.limits.output_bytes or self._log_bytes_max, self._log_bytes_max)
            self._logs[stream] = logs.BoundedLog(path, most)
        self._logs[stream].write(data)
        if isinstance(self.run.assignment.spec.work, Call):  # a client may show it
            self._recent.add(self.run.assignment.job_uid, self.run.assignment.group, self._logged_index, stream, data)

    def last_line(self, index: int | None) -> str:
        """Return the last line of stderr of the current task."""
        self._flush_masks()
        return self._last_line.text() if index == self._logged_index else ""

    def _close_logs(self) -> None:
        self._flush_masks()
        for one in self._logs.values():
            one.close()
        self._logs.clear()
        self._logged_index = -1

    def end_batch(self) -> None:
        self._close_logs()
        self._step_calls.forget(self._call_id)
        self._received.clear()
        self.run = None

    def note(self, text: str) -> None:
        """Add a line to the stderr log of the current task."""
        self._write("stderr", f"{text}\n".encode(errors="backslashreplace"))

    def _read_pipes(self) -> None:
        """Read the available output, at most the capacity of the pipes: a child process may still write."""
        ready = [fd for fd, events in self._poll.poll(0) if events & select.POLLIN]
        for number, fd in enumerate(self._pipes):
            left = fcntl.fcntl(fd, fcntl.F_GETPIPE_SZ) if fd in ready else 0
            while left > 0 and (size := self._copy(number)):
                left -= size

    def close(self, *, may_run: bool = False) -> None:
        loop = asyncio.get_running_loop()
        self._read_pipes()
        for fd in self._pipes:
            loop.remove_reader(fd)
            os.close(fd)
        self._close_logs()
        self._step_calls.forget(self._call_id)
        loop.remove_reader(self.sock)
        if self._sending is not None:
            self._sending.cancel()
        self.sock.close()
        if self._batch_fd >= 0:
            os.close(self._batch_fd)
        self._boxes.release(self.box, may_run=may_run)
        self._words.release()
        self._memory.close()

    def _on_notification(self) -> None:
        try:
            data = self.sock.recv(RECEIVE_BYTES)
        except BlockingIOError:
            return
        except ConnectionError:
            data = b""
        if not data:  # the guardian reports the reason
            asyncio.get_running_loop().remove_reader(self.sock)
        elif not (self._received or main.ASK in data) or self._take_request(data):
            self._on_ends(self)

    def _take_request(self, data: bytes) -> bool:
        """Pass on a request if it is complete. Return whether there was a notification before it."""
        is_notified = not self._received and data[:1] != main.ASK
        self._received += data[data.index(main.ASK) :] if is_notified else data
        start = len(main.ASK) + main.LENGTH.size
        if len(self._received) < start:
            return is_notified
        (size,) = main.LENGTH.unpack_from(self._received, len(main.ASK))
        run, position = self.run, self.position()
        if run and position and size <= REQUEST_BYTES_MAX and getattr(run.assignment.spec.work, "durable", False):
            if len(self._received) < start + size:
                return is_notified
            self._step_calls.forget(self._call_id)
            request, index = bytes(self._received[start : start + size]), position[0]
            if run.start <= index < run.stop:  # a task may have overwritten it
                self._call_id = self._step_calls.ask(run.assignment.placement, index, request, self._send)
        has_more = bool(len(self._received) != start + size)
        self._received.clear()
        return is_notified or has_more


class Workers:
    """The worker processes of an executor. `on_ends(slot)` is called when there may be new Ends to read,
    `on_done(token)` when a process has exited or is no longer needed, and all its Ends were read."""

    def __init__(
        self,
        guardian: GuardianClient,
        settings: Settings,
        recent: RecentOutput,
        boxes: Boxes,
        slots: int,
        on_ends: Callable[[int], None],
        on_done: Callable[[str], None],
    ) -> None:
        self.step_calls = StepCalls()
        self.busy: dict[int, WorkerProcess] = {}  #: by slot
        self._guardian = guardian
        self._boxes = boxes
        self._recent = recent
        self._settings = settings
        self._slots = slots
        self._on_ends = on_ends
        self._on_done = on_done
        self._clean: list[WorkerProcess] = []  #: oldest first
        self._idle: list[WorkerProcess] = []  #: least recently used first
        self._ending: dict[str, WorkerProcess] = {}  #: processes that exit or are being killed, by token
        self._kill_timers: dict[str, asyncio.TimerHandle] = {}  #: of those that were not killed yet, oldest first
        self.forked = 0
        self._last_job = 0, float("-inf")  #: uid of the last job that got a clean process, and the time
        self._clean_wanted = slots
        self._refilling: asyncio.TimerHandle | None = None
        self._sweeping: asyncio.TimerHandle | None = None
        guardian.set_up_workers(to_builtins(settings))

    def start(self, run: Run, variables: dict[str, str]) -> None:
        """Run a batch in an idle process of its job, or in a clean one."""
        key, gid = _key(run.assignment), run.assignment.gid
        uid, now_s = run.assignment.job_uid, asyncio.get_running_loop().time()
        fitting = (one for one in reversed(self._idle) if one.key == key and gid in (0, one.box.gid))
        found = next((one for one in fitting if one.job_uid == uid or now_s < one.shared_until_s), None)
        if found is not None:
            self._idle.remove(found)
        else:
            while self._clean and not self._clean[0].box.exists:  # it was forked while the disk was full
                self._end(self._clean.pop(0))
            if self._settings.preload and run.assignment.spec.packages is not None:
                found = self._fork(preloads=False, gid=gid)  # native code cannot be unloaded
            elif gid:  # clean processes have given up the right to join a group
                found = self._fork(gid=gid)
            else:
                found = self._clean.pop(0) if self._clean else self._fork()
            found.key, found.assignment = key, replace(run.assignment, items=())
            found.shared_until_s = now_s + SHARED_S_MAX
            self._count_job(uid)
        self.busy[run.slot] = found
        found.start(run, variables)
        self.refill()

    def _count_job(self, uid: int) -> None:
        if uid != self._last_job[0]:
            now_s = asyncio.get_running_loop().time()
            in_a_rush = now_s - self._last_job[1] < RUSH_S and not self._settings.preload  # which may be large
            self._clean_wanted = self._slots + RUSH_EXTRA * in_a_rush
            self._last_job = uid, now_s

    def refill(self) -> None:
        """Schedule forks, so that there is a clean process for each slot, and end superfluous idle ones."""
        if self._refilling is None and (len(self._clean) < self._clean_wanted or self._has_too_many):
            self._refilling = asyncio.get_running_loop().call_later(REFILL_S, self._refill)

    @property
    def _has_too_many(self) -> bool:
        busy = min(len(self.busy), self._slots)  # there are more batches than slots while tasks are blocked
        return len(self._idle) + busy > WORKERS_PER_SLOT * self._slots

    def _refill(self) -> None:
        self._refilling = None
        while self._has_too_many:
            self._end(self._idle.pop(0))
        while len(self._clean) < self._clean_wanted:
            self._clean.append(self._fork())

    def _fork(self, *, preloads: bool = True, gid: int = 0) -> WorkerProcess:
        self.forked += 1
        token = f"w{self.forked}"
        process = WorkerProcess(
            token, self._settings, self._recent, self._boxes, self._on_notification, self.step_calls
        )
        process.box.gid = gid
        self._guardian.start_worker(token, process.box, process.child_fds, preloads=preloads)
        process.close_child_fds()
        return process

    def _on_notification(self, process: WorkerProcess) -> None:
        if process.run is not None and self.busy.get(process.run.slot) is process:
            self._on_ends(process.run.slot)

    def batch_ended(self, slot: int) -> None:
        """Free the process of a slot after its batch. It becomes idle, or exits if it must be recycled."""
        process = self.busy.pop(slot)
        process.end_batch()
        if process.must_recycle or process.is_last_batch:
            self._end(process)
            return
        is_durable = process.key is not None and not process.key[0]
        process.idle_until_s = asyncio.get_running_loop().time() + (DURABLE_IDLE_S_MAX if is_durable else IDLE_S_MAX)
        self._idle.append(process)
        if self._sweeping is None or process.idle_until_s < self._sweeping.when():
            self._sweep()

    def end_jobs(self, uids: Collection[int]) -> None:
        """End the worker processes of jobs that have ended, with all processes that their tasks have started."""
        self._end_idle(lambda process: process.key is not None and process.key[0] in uids)
        for process in self.busy.values():
            if process.key is not None and process.key[0] in uids:
                process.is_last_batch = True

    def _sweep(self) -> None:
        loop = asyncio.get_running_loop()
        if self._sweeping is not None:
            self._sweeping.cancel()
        self._end_idle(lambda process: process.idle_until_s <= loop.time() + TIMER_STEP_S)
        next_s = min((process.idle_until_s for process in self._idle), default=None)
        self._sweeping = None if next_s is None else loop.call_at(next_s, self._sweep)

    def _end_idle(self, condition: Callable[[WorkerProcess], bool]) -> None:
        ending = [process for process in self._idle if condition(process)]
        self._idle = [process for process in self._idle if process not in ending]
        for process in ending:
            self._end(process)

    def end_idle(self) -> None:
        """Let all idle processes exit."""
        self._end_idle(lambda process: True)

    @property
    def are_exiting(self) -> bool:
        return bool(self._kill_timers)

    def _end(self, process: WorkerProcess) -> None:
        """Let a process exit like a Python program, and kill it after its grace period."""
        self._ending[process.token] = process
        with contextlib.suppress(OSError):  # it has died
            process.sock.shutdown(socket.SHUT_WR)
        timer = asyncio.get_running_loop().call_later(process.grace_s, self._kill, process.token)
        self._kill_timers[process.token] = timer
        if len(self._kill_timers) > self._slots + EXITING_EXTRA:
            self._kill(next(iter(self._kill_timers)))

    def _kill(self, token: str) -> None:
        if (process := self._ending[token]).grace_s:
            remedy = "its threads or exit functions were still running; raise grace"
            log.warning("worker_killed", throttle="worker_killed", job=process.job_id, remedy=remedy)
        self._release(token)

    def _release(self, token: str) -> None:
        if (timer := self._kill_timers.pop(token, None)) is not None:
            timer.cancel()
            self._on_done(token)

    def assignments(self) -> list[Assignment]:
        """Return an assignment of each process that has run tasks."""
        processes = (*self.busy.values(), *self._idle, *self._ending.values())
        return [process.assignment for process in processes if process.assignment is not None]

    def slot_of(self, token: str) -> int | None:
        """Return the slot of a worker process; None: it has no batch."""
        return next((slot for slot, process in self.busy.items() if process.token == token), None)

    def ended(self, token: str) -> WorkerProcess | None:
        """Remove a process that has exited or could not be started. Return it, still open, if it had a batch."""
        if token in self._ending:
            self._release(token)
            process = self._ending.pop(token)
            process.close()
            return None
        processes = (*self.busy.values(), *self._idle, *self._clean)
        found = next((process for process in processes if process.token == token), None)
        if found is None:
            return None
        self._on_done(token)
        if found.run is not None:
            return self.busy.pop(found.run.slot)
        (self._clean if found.key is None else self._idle).remove(found)
        found.close()
        return None

    def forget(self) -> None:
        """Drop all processes, after they were killed."""
        for process in (*self.busy.values(), *self._idle, *self._clean, *self._ending.values()):
            process.close(may_run=True)
        for timer in (self._refilling, self._sweeping, *self._kill_timers.values()):
            if timer is not None:
                timer.cancel()
        self._refilling = self._sweeping = None
        self.busy.clear()
        self._idle.clear()
        self._clean.clear()
        self._ending.clear()
        self._kill_timers.clear()


def _key(assignment: Assignment) -> Key:
    work = assignment.spec.work
    assert type(work) is Python or type(work) is Call
    spec = assignment.spec
    files = spec.files and (spec.files.start, [one for one in assignment.packs if not one.stop])
    code = (assignment.project, work.code) if type(work) is Python and work.durable else None
    return (
        0 if code else assignment.job_uid,
        work.path,
        spec.limits,
        spec.directory,
        assignment.variables | assignment.secrets,
        (files, code),
    )
