"""The memory that the agent and a worker process share. No other module knows its layout."""

import fcntl
import mmap
import os
import struct
import threading

from msgspec import Struct, msgpack

from tiflow.base.files import memory_file
from tiflow.exec.agent.actions import Stage
from tiflow.exec.agent.local_steps import TimedStep
from tiflow.exec.ends import DurableEnd, End
from tiflow.exec.linux import procs
from tiflow.exec.linux.procs import boot_ns
from tiflow.spec.failures import STOP_REASONS
from tiflow.spec.model import (
    DURABLE_INLINE_BYTES_MAX,
    ERROR_CHARS_MAX,
    KEPT_TEXT_CHARS_MAX,
    TRACEBACK_CHARS_MAX,
    Millis,
)
from tiflow.spec.steps import SHOWN_AFTER_MS, RunningStep, StepSpec

#: the maximum size of an encoded End
END_BYTES_MAX = 4 * (ERROR_CHARS_MAX + TRACEBACK_CHARS_MAX + KEPT_TEXT_CHARS_MAX) + DURABLE_INLINE_BYTES_MAX + 128

# The memory begins with words of 64 bits, each of which is read and written atomically. A pair (a, b) is stored as
# a << 32 | b, so that both numbers change together. Times are CLOCK_BOOTTIME.

# The agent writes these words.
_FENCE = 0  #: identifies the lease of the first batch of the message
_START = 1  #: the first task of that batch
_SKIP = 2  #: a message whose first batch has at most this number begins no further task
_STOP = 3  #: 1 + an index into STOP_REASONS, or 0. It is never reset, because a stopped worker exits
_ALLOWED_BYTES = 4
_IS_COPYING = 5
_COPIED_BYTES = 6  #: of stdout; word 7 counts stderr
_IS_WITHDRAWN = 29  #: whether the worker must not run its very first task

# The worker writes these words. The agent initializes some of them while the worker has no task.
_POSITION = 8  #: (batch number, index) of the current or last task
_STAGE = 9
_STAGE_SINCE_NS = 10
_PUBLISHED = 11  #: (count, total size) of the Ends that the agent may read
_PUBLISHED_AT_EXIT = 12  #: the same pair, including an End that counts only after the exit; otherwise 0
_DONE = 13  #: the number of the first batch of the last finished message
_LACKS_ROOM = 14  #: the number of the last batch whose durable result has had to wait for disk space
_HAS_STARTED = 15
_MUST_RECYCLE = 16
_IS_BOUND_TO_JOB = 17
_HAS_LEFT_THREADS = 18
_RESIDENT_BYTES = 19
_SHARED_BATCH = 20
_DEBUGGED_NS = 21
_PARKING = 22  #: 0, _MAY_PARK or _IS_PARKED
_MAY_YIELD = 23
_REQUEST = 24  #: (serial number, size) of the request at _REQUEST_AT, or 0
_STEP = 25
_STEP_SINCE_NS = 26  #: 0 while the clock of the step is stopped
_STEP_TIMEOUT_MS = 27
_STEP_SPEC_BYTES = 28  #: the size of the step's `StepSpec`, which ends where the memory ends
_HAS_LOADED = 30  #: whether the worker has tried to load a task, and has checked _IS_WITHDRAWN or is about to
_WORDS = 31

_SIZE_BYTES = 2 << 20  #: unused pages are not allocated
_ENDS_AT = 8 * _WORDS
_REQUEST_AT = _SIZE_BYTES // 2  #: a workflow has only one End, which cannot reach this far

_MAY_PARK, _IS_PARKED = 1, 2
_LOW_HALF = (1 << 32) - 1
_FAR_FUTURE_NS = (1 << 64) - 1
_FIXED_SIZE = procs.F_SEAL_SHRINK | procs.F_SEAL_GROW | procs.F_SEAL_SEAL

_ARRAY_HEADER = struct.Struct(">BI")  #: of msgpack
_encode = msgpack.Encoder().encode
_decode_ends = msgpack.Decoder(list[End]).decode
_decode_durable_ends = msgpack.Decoder(list[DurableEnd]).decode
_decode_step_spec = msgpack.Decoder(StepSpec).decode
#: A processor may reorder a write and a later read, unless a lock is released and acquired between them. Each
#: process has its own copy of this lock, so nobody ever waits for it.
_barrier = threading.Lock()


class DamagedMemory(Exception):
    """The shared memory contains invalid data, because a task has overwritten it."""


class TaskPosition(Struct, frozen=True):
    """The task that a worker is running, or has run last."""

    batch_number: int  #: 0 before the first task
    task_index: int
    since_ns: int  #: when the task entered its stage


def create_file() -> int:
    """Return the descriptor of a new shared memory."""
    fd = memory_file("tiflow-worker")
    os.ftruncate(fd, _SIZE_BYTES)
    fcntl.fcntl(fd, procs.F_ADD_SEALS, _FIXED_SIZE)  # reading truncated memory would crash the agent
    return fd


class SharedMemory:
    """One process's view of the memory that the agent and a worker share.

    The memory outlives both processes, so a crash loses no outcome, and a short task needs no system call to report
    its outcome. The agent sends an idle worker a *message*: a batch, and perhaps some prefetched calls. Then:

        agent                           worker
        assign
                                        begin_message
        position, take_back, stop       claim_task, begin_function, publish_end    (for each task)
        look_for_ends, take_ends        become_idle, finish_message
        is_done

    Either process can be killed at any moment, so they share no lock. The order of the accesses replaces it:

    1. Data is written before the word that announces it, and is read after that word. So a reader never sees half
       an End, request or step. Likewise, `finish_message` is the worker's last write, and an agent that has seen
       `is_done` then finds all Ends, and the final state of the worker.
    2. The worker writes its position, and then checks whether it must skip the task. The agent orders the skip, and
       then reads the position. As in Dekker's algorithm, at least one of them sees the other's write. So a task
       beyond the position never runs, and the agent may give it to another worker. The task at the position may or
       may not have begun.
    3. The agent discards the old Ends before it names the new lease. So if the agent dies, `salvage` never takes the
       outcomes of one batch for the outcomes of the next.
    4. The agent records a stop before it sends SIGTERM. The record decides whether a task was stopped, because the
       task may handle the signal itself, and because others can send that signal too.
    5. A new worker announces that it has loaded its first task, and then checks whether the agent has withdrawn that
       task. The agent withdraws the task, and then checks the announcement. As in rule 2, the task runs at most once.

    A task can overwrite the memory with anything. The agent's methods therefore always return, and raise nothing but
    DamagedMemory. Each side keeps its counters in this object, and the agent checks positions against its batches.

    test_shared_memory.py tries every interleaving of the two sides, and a death after every access.
    """

    def __init__(self, fd: int) -> None:
        """Map a file from `create_file`. The caller may close the descriptor afterwards."""
        self._data = mmap.mmap(fd, _SIZE_BYTES)
        self._words = memoryview(self._data)[:_ENDS_AT].cast("Q")
        self._first_number = 0  #: the number of the first batch of the current message
        # in the worker
        self._published = 0  #: the last value written to _PUBLISHED
        self._request_count = 0
        # in the agent
        self._seen = 0  #: _PUBLISHED at the last `look_for_ends`
        self._taken = 0  #: _PUBLISHED up to which `take_ends` has returned the Ends
        self._taken_request = 0  #: _REQUEST of the last request that `take_request` has returned
        self._taken_step_ns = 0  #: _STEP_SINCE_NS of the last step that `take_lasting_step` has returned
        self._copied_bytes = [0, 0]

    def close(self) -> None:
        self._words.release()
        self._data.close()

    # ---- the agent hands out tasks, and takes them back

    def assign(self, number: int, fence: int, start: int, *, may_park: bool = False) -> None:
        """Reset the memory before the agent sends an idle worker more batches. The arguments describe the first."""
        self._first_number = number
        self._seen = self._taken = 0
        self._words[_PUBLISHED] = 0  # first (rule 3)
        self._words[_FENCE] = fence
        self._words[_START] = start
        self._words[_PARKING] = _MAY_PARK if may_park else 0

    def is_assigned(self, fence: int, start: int) -> bool:
        """Whether the work last sent to the worker begins with task `start` of this lease.

        After the agent has died, this check keeps the outcomes here from being reported for the wrong tasks."""
        return self._words[_FENCE] == fence and self._words[_START] == start

    def charge_startup_to(self, number: int, index: int, stage: Stage) -> None:
        """Attribute the time, output and any crash of a worker that is still starting to this task, its first."""
        if not self._words[_POSITION]:
            self._words[_STAGE] = stage
            self.reach_task(number, index)

    def skip(self, number: int) -> None:
        """Let the worker begin no more of the tasks that the agent has sent together with this batch."""
        with _barrier:
            self._words[_SKIP] = number

    def take_back(self, number: int) -> TaskPosition:
        """Let the worker begin no more of the tasks sent with this batch. Return the last that may have begun."""
        self.skip(number)
        with _barrier:  # rule 2
            return self.position()

    def withdraw_first_task(self) -> bool:
        """Take back the message of a worker that is still loading its first task. Return False if it is too late.

        The worker may skip the message even then, and publishes no outcome (rule 5 of `SharedMemory`)."""
        with _barrier:
            if self._words[_HAS_LOADED]:
                return False
            self._words[_IS_WITHDRAWN] = True
        with _barrier:
            return not self._words[_HAS_LOADED]

    def stop(self, reason: str) -> None:
        """Tell the running task why it must stop. The caller must send SIGTERM only afterwards."""
        self._words[_STOP] = 1 + STOP_REASONS.index(reason)

    # ---- the worker runs tasks

    def begin_message(self, number: int) -> None:
        """Note that the worker begins the batches that the agent has just sent. `number` identifies the first."""
        self._first_number = number
        self._published = 0

    def reach_task(self, number: int, index: int) -> None:
        """Attribute the worker's time, output and death to this task. Only `claim_task` permits running it."""
        self._words[_STAGE_SINCE_NS] = boot_ns()  # first, or the task would inherit the age of the previous task
        self._words[_POSITION] = number << 32 | index

    def claim_task(self, number: int, index: int, stage: Stage = Stage.LOADING) -> bool:
        """Announce that the worker is about to run task `index` of batch `number`, and return whether it may.

        It may not if the agent has taken the task back, or if this memory may lack room for the outcome."""
        with _barrier:  # rule 2
            self._words[_STAGE] = stage
            self.reach_task(number, index)
        with _barrier:
            if self._words[_SKIP] >= self._first_number:
                return False
        return _ENDS_AT + (self._published & _LOW_HALF) + END_BYTES_MAX <= _SIZE_BYTES

    def keep_first_task(self) -> bool:
        """Announce that the worker has loaded its first task. Return False if the agent has withdrawn that task."""
        with _barrier:  # rule 5
            self._words[_HAS_LOADED] = True
        with _barrier:
            return not self._words[_IS_WITHDRAWN]

    def begin_function(self) -> None:
        """Start the time limit of a task that has been loaded."""
        self._words[_STAGE_SINCE_NS] = boot_ns()  # first, or the time of the loading would count
        self._words[_STAGE] = Stage.RUNNING

    def enter_stage(self, stage: Stage) -> None:
        """Change the stage of the task without restarting its clock."""
        self._words[_STAGE] = stage

    @property
    def stage_since_ns(self) -> int:
        return self._words[_STAGE_SINCE_NS]

    @property
    def stop_reason(self) -> str | None:
        """Why the agent has stopped a task of this worker, or None."""
        word = self._words[_STOP]
        if not word:
            return None
        return STOP_REASONS[(word - 1) % len(STOP_REASONS)]

    def wait_for_room(self, number: int) -> None:
        """Show that the task of this batch has returned, and that its result waits for disk space."""
        self._words[_LACKS_ROOM] = number

    def publish_end(self, end: End) -> None:
        """Hand the outcome of the current task to the agent."""
        self._words[_PUBLISHED] = self._published = self._write_end(end)

    def publish_end_at_exit(self, end: End) -> None:
        """Leave the outcome of a task whose threads or processes still run. The worker must exit next.

        The agent sees this End only after `note_exit`, so that the work cannot overlap with the next attempt."""
        self._words[_PUBLISHED_AT_EXIT] = self._write_end(end)

    def _write_end(self, end: End) -> int:
        """Append a task's outcome, still invisible to the agent. Return the counter value that makes it visible."""
        data = _encode(end)
        offset = _ENDS_AT + (self._published & _LOW_HALF)
        self._data[offset : offset + len(data)] = data
        return self._published + (1 << 32 | len(data))

    def finish_message(self) -> None:
        """Show that the worker runs no more of the tasks that it was sent. The agent may send more at once."""
        self._words[_DONE] = self._first_number

    def finish_and_park(self, end: End) -> None:
        """Publish the outcome of a parked workflow's attempt, and show that the worker has finished its batches."""
        self.publish_end(end)
        self._words[_PARKING] = _IS_PARKED
        self.finish_message()

    def finish_and_retire(self, end: End) -> None:
        """Publish a last outcome, after which the worker must exit. If two threads do this, one outcome results."""
        self._words[_PUBLISHED] = self._write_end(end)
        self.retire()
        self.finish_message()

    # ---- the agent follows the tasks

    @property
    def stage(self) -> Stage:
        """The stage of the current task, or of the first call of a shared worker. Read it before `position`."""
        word = self._words[_STAGE]
        if word > Stage.TRANSFERRING:
            return Stage.RUNNING
        return Stage(word)

    def position(self) -> TaskPosition:
        """Return the current or last task. Its time may be too late, but is never in the future."""
        for _ in range(100):  # not forever, because a task may overwrite the memory all the time
            position = self._words[_POSITION]
            since_ns = self._words[_STAGE_SINCE_NS]
            if position == self._words[_POSITION]:
                break
        return TaskPosition(position >> 32, position & _LOW_HALF, min(since_ns, boot_ns()))

    def has_passed(self, number: int) -> bool:
        """Whether the worker has reached a later batch than this one."""
        return self._words[_POSITION] >> 32 > number

    def has_waited_for_room(self, number: int) -> bool:
        return self._words[_LACKS_ROOM] == number

    @property
    def is_done(self) -> bool:
        """Whether the worker has finished its batches. Read it before `look_for_ends`, to miss no outcome."""
        return self._words[_DONE] == self._first_number

    def look_for_ends(self) -> int:
        """Return how many new outcomes the worker has published. `take_ends` then returns exactly these.

        Between the two calls, the agent collects the output and the request that must precede these Ends."""
        self._seen = self._words[_PUBLISHED]
        return (self._seen >> 32) - (self._taken >> 32)

    def take_ends(self, most: int, *, is_durable: bool) -> list[End]:
        """Return the outcomes that `look_for_ends` has counted. Raises DamagedMemory, also for more than `most`."""
        first, start = divmod(self._taken, 1 << 32)
        count, stop = divmod(self._seen, 1 << 32)
        if not (0 <= count - first <= most and start <= stop <= _SIZE_BYTES - _ENDS_AT):
            raise DamagedMemory(f"it has {count} outcomes in {stop} bytes, after {first} in {start}")
        data = _ARRAY_HEADER.pack(0xDD, count - first) + self._data[_ENDS_AT + start : _ENDS_AT + stop]
        self._taken = self._seen
        try:
            return list(_decode_durable_ends(data)) if is_durable else _decode_ends(data)
        except (ValueError, RecursionError) as error:
            raise DamagedMemory(str(error)) from None

    def count_ended(self, number: int) -> int:
        """Return how many tasks have ended from this batch on, whether or not their Ends can be taken yet."""
        count = max(self._words[_PUBLISHED], self._words[_PUBLISHED_AT_EXIT]) >> 32
        earlier = number - self._first_number  # in a message with several batches, each batch has one task
        return max(0, count - earlier)

    def note_exit(self) -> bool:
        """Reveal the outcome that the worker has held back until it and its descendants are gone, as they now are.

        Return whether there was such an outcome."""
        published = self._words[_PUBLISHED_AT_EXIT]
        if published:
            self._words[_PUBLISHED] = published
        return bool(published)

    # ---- the worker describes its process

    def start_serving(self) -> None:
        self._words[_HAS_STARTED] = True

    def become_idle(self, *, is_bound_to_job: bool, must_recycle: bool) -> None:
        """Tell the agent whether the worker can serve only its current job from now on, and whether it must be
        replaced. Call this before `finish_message`."""
        self._words[_IS_BOUND_TO_JOB] = is_bound_to_job
        self._words[_MUST_RECYCLE] = must_recycle

    def retire(self) -> None:
        """Ask the agent to replace the worker."""
        self._words[_MUST_RECYCLE] = True

    def report_threads(self, *, are_left: bool) -> None:
        self._words[_HAS_LEFT_THREADS] = are_left

    def report_size(self, resident_bytes: int) -> int:
        """Tell the agent how much memory the worker uses, and return how much the agent allows."""
        self._words[_RESIDENT_BYTES] = resident_bytes
        return self._words[_ALLOWED_BYTES]

    def begin_shared_batch(self, number: int) -> None:
        self._words[_SHARED_BATCH] = number

    def report_debugger(self, *, is_paused: bool) -> None:
        self._words[_DEBUGGED_NS] = _FAR_FUTURE_NS if is_paused else boot_ns()

    # ---- the agent manages the process

    @property
    def has_started(self) -> bool:
        """Whether the worker has come far enough to run tasks."""
        return bool(self._words[_HAS_STARTED])

    @property
    def has_loaded(self) -> bool:
        """Whether the worker has finished or failed to load a task, which includes the imports of its program."""
        return bool(self._words[_HAS_LOADED])

    @property
    def must_recycle(self) -> bool:
        return bool(self._words[_MUST_RECYCLE])

    @property
    def is_bound_to_job(self) -> bool:
        """Whether a task has left child processes or threads, which must end with its job."""
        return bool(self._words[_IS_BOUND_TO_JOB])

    @property
    def has_left_threads(self) -> bool:
        """Whether threads of earlier tasks were running when the current task began, or the worker became idle."""
        return bool(self._words[_HAS_LEFT_THREADS])

    @property
    def resident_bytes(self) -> int:
        """The memory that the worker shared with no other process after its last batch."""
        return self._words[_RESIDENT_BYTES]

    def allow_size(self, room_bytes: int) -> None:
        """Tell the worker how large it may grow; see `tiflow.exec.worker.recycling`."""
        self._words[_ALLOWED_BYTES] = max(0, room_bytes)

    @property
    def newest_shared_batch(self) -> int:
        """The number of the newest batch that a shared worker has begun."""
        return self._words[_SHARED_BATCH]

    @property
    def debugged_at(self) -> float:
        """When a debugger has last let the worker continue (s). While the worker is paused, this is in the future."""
        return self._words[_DEBUGGED_NS] / 1e9

    # ---- the agent copies output to the log of the current task, and the worker waits for that; see `Streams`

    def begin_copying(self) -> None:
        """Keep the worker from beginning its next task, so that output goes to the right task's log.

        The agent calls this before it reads the worker's stdout or stderr."""
        self._words[_IS_COPYING] = True

    def end_copying(self, stream: int, size_bytes: int) -> None:
        """Record that data from stdout (0) or stderr (1) has reached the log."""
        self._copied_bytes[stream] += size_bytes
        self._words[_COPIED_BYTES + stream] = self._copied_bytes[stream]
        self._words[_IS_COPYING] = False

    @property
    def is_copying(self) -> bool:
        """Whether output is on its way to a log. Read it after finding the pipes empty."""
        return bool(self._words[_IS_COPYING])

    def copied_bytes(self, stream: int) -> int:
        return self._words[_COPIED_BYTES + stream]

    # ---- the worker runs a workflow; see `running.WorkflowHost`

    @property
    def may_park(self) -> bool:
        return self._words[_PARKING] == _MAY_PARK

    def begin_asking(self, *, may_yield: bool) -> None:
        """Tell the agent whether other tasks may use the workflow's slot while its next request is unanswered."""
        self._words[_MAY_YIELD] = may_yield

    def leave_request(self, request: bytes) -> None:
        """Replace the request that the agent sends to the leader even if the worker dies."""
        self._words[_REQUEST] = 0  # first, so that `take_request` notices that the data changes
        self._request_count += 1
        self._data[_REQUEST_AT : _REQUEST_AT + len(request)] = request
        self._words[_REQUEST] = self._request_count << 32 | len(request)

    def withdraw_request(self) -> None:
        """Discard the request that a workflow has left for the leader. The agent does this for an idle worker."""
        self._words[_REQUEST] = self._taken_request = 0

    def mark_step(self, number: int) -> None:
        self._words[_STEP] = number

    def clock_step(self, spec: StepSpec | None, timeout_ms: Millis = 0) -> None:
        """Start timing the step that runs in the workflow's own process, or stop timing it with None.

        `tiflow.exec.agent.local_steps` explains why a timeout never hits the next step."""
        if spec is None:
            self._words[_STEP_SINCE_NS] = 0
            return
        data = _encode(spec)
        self._data[-len(data) :] = data
        self._words[_STEP_SPEC_BYTES] = len(data)
        self._words[_STEP_TIMEOUT_MS] = timeout_ms
        self._words[_STEP_SINCE_NS] = boot_ns()  # last (rule 1)

    # ---- the agent follows a workflow

    @property
    def is_parked(self) -> bool:
        return self._words[_PARKING] == _IS_PARKED

    @property
    def may_yield(self) -> bool:
        """Whether other tasks may use the workflow's slot until the reply to its last request arrives."""
        return bool(self._words[_MAY_YIELD])

    def take_request(self) -> bytes:
        """Return the request that a workflow has left for the leader; b"" if there is none, or it was taken."""
        word = self._words[_REQUEST]
        if word in (0, self._taken_request):
            return b""
        request = self._data[_REQUEST_AT : _REQUEST_AT + (word & _LOW_HALF)]
        if self._words[_REQUEST] != word:  # the worker has replaced the request, or has sent it through the socket
            return b""
        self._taken_request = word
        return request

    @property
    def marked_step(self) -> int:
        """The step that is to blame if the worker dies, or 0."""
        return self._words[_STEP] & _LOW_HALF

    def timed_step(self) -> TimedStep | None:
        """Return the running step if it has a time limit."""
        since_ns = self._words[_STEP_SINCE_NS]
        number = self.marked_step
        timeout_ms = self._words[_STEP_TIMEOUT_MS]
        if not (since_ns and number and timeout_ms):
            return None
        return TimedStep(number, since_ns / 1e9, timeout_ms / 1_000)

    def take_lasting_step(self) -> RunningStep | None:
        """Return the running step if it has lasted long enough to be shown, once for each step."""
        since_ns = self._words[_STEP_SINCE_NS]
        if since_ns <= self._taken_step_ns:
            return None
        run_us = (boot_ns() - since_ns) // 1_000
        if run_us < 1_000 * SHOWN_AFTER_MS:
            return None
        self._taken_step_ns = since_ns
        try:
            spec = _decode_step_spec(self._data[-self._words[_STEP_SPEC_BYTES] :])
        except (ValueError, RecursionError):
            return None
        return RunningStep(spec, run_us)
