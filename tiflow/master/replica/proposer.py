"""Group commit: commands that arrive while an entry is being written share the next log entry. Each caller receives
the reply to its own command."""

import asyncio
from collections import deque
from collections.abc import Sized
from contextlib import suppress
from typing import Any, TypeAlias, TypeVar

from msgspec import msgpack

from tiflow.base.clock import Clock
from tiflow.daemon.offload import INLINE_BYTES_MAX, offload
from tiflow.daemon.tasks import Scope
from tiflow.errors import NoSpace, NotLeader, ResourceExhausted, TiflowError, Unavailable
from tiflow.raft.node import RaftNode
from tiflow.sched.apply.admission import admit, ends_work, spec_to_check
from tiflow.sched.apply.machine import Machine
from tiflow.sched.state.commands import AnyCommand, SubmitJob, encode_command, join_commands
from tiflow.sched.state.model import ENTRY_BYTES_MAX
from tiflow.spec.deployed.apps import AppVersion
from tiflow.spec.follow_ups import all_groups
from tiflow.spec.model import GroupSpec, JobSpec, Millis

#: maximum number of entries that are proposed but not applied yet. An entry costs the masters more than a command
#: does, and with four of them in flight, concurrent starts needed three times as many entries
ENTRIES_IN_FLIGHT_MAX = 1
#: the limit when more commands are waiting than fit into one entry, so that slow disks keep up
FULL_ENTRIES_IN_FLIGHT_MAX = 64
COMMANDS_PER_ENTRY_MAX = 40  #: an entry is applied without a pause, and a command takes about 0.1 ms
#: An entry waits for further submissions at most this many times as long as the last entry with submissions took. So
#: a leader that has time to spare hardly waits.
GATHER_FACTOR = 2
GATHER_GAP_S, GATHER_S_MAX = 0.01, 0.05  #: the longest wait for the next submission, and for all of them
QUEUE_MAX = 20_000  #: maximum number of queued commands; clients are refused above it
QUEUE_BYTES_MAX = 256 << 20  #: maximum size of the queue; clients are refused above it
RETRY_PAUSE_S = 0.05  #: pause after Raft has refused an entry because it is overloaded, in seconds
WALL_STEP_MAX_MS = 60_000  #: maximum step by which a new term moves log time toward the wall clock
#: maximum size of the commands in an entry; the rest is for its frame
_COMMANDS_BYTES_MAX = ENTRY_BYTES_MAX - (64 << 10)

#: an encoded command, the future of its reply, and whether it may use the reserve of the disk
_Pending: TypeAlias = tuple[bytes, asyncio.Future[Any], bool]
_Command = TypeVar("_Command", bound=AnyCommand)


class LogTime:
    """The log's time. It advances with the leader's monotonic clock, so that steps of the wall clock have no effect.
    A new term advances it to the wall clock, by at most WALL_STEP_MAX_MS: a master whose clock is an hour ahead does
    no harm."""

    def __init__(self, state_now_ms: Millis, wall_ms: Millis, monotonic_s: float) -> None:
        ahead = wall_ms - state_now_ms if state_now_ms else 0
        self.base_ms = (state_now_ms or wall_ms) + min(max(ahead, 0), WALL_STEP_MAX_MS)
        self._since_s = monotonic_s

    def now_ms(self, monotonic_s: float) -> Millis:
        return self.base_ms + int((monotonic_s - self._since_s) * 1_000)


class Submitters:
    """Lets concurrent submissions of jobs share an entry, and so also a plan and the messages to executors.

    Clients that were answered together send their next requests one by one, and each request would need its own
    entry. So an entry waits until it holds as many submissions as were recently pending at once. A single client
    never waits.
    """

    def __init__(self) -> None:
        self._pending = 0  #: submissions that are queued or in flight
        self._queued = 0
        self._expected = 0  #: the highest `_pending` since the last entry with submissions began
        self._began_s = self._took_s = 0.0  #: when that entry began, and how long it took
        self._arrived = asyncio.Event()

    @property
    def are_many(self) -> bool:
        """Whether the next submission will probably share its entry with several others."""
        return self._expected > 2

    def add(self, reply: asyncio.Future[Any]) -> None:
        self._pending += 1
        self._queued += 1
        self._expected = max(self._expected, self._pending)
        self._arrived.set()
        reply.add_done_callback(self._remove)

    def _remove(self, reply: asyncio.Future[Any]) -> None:
        self._pending -= 1
        self._took_s = reply.get_loop().time() - self._began_s

    async def gather(self, queue: Sized) -> None:
        """Wait while further submissions are likely to arrive, and the commands in `queue` do not fill an entry."""
        if not self._queued:
            return
        loop = asyncio.get_running_loop()
        until_s, seen = loop.time() + min(GATHER_FACTOR * self._took_s, GATHER_S_MAX), 0
        while seen < self._queued < self._expected and len(queue) < COMMANDS_PER_ENTRY_MAX and loop.time() < until_s:
            seen = self._queued
            self._arrived.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout_at(min(loop.time() + GATHER_GAP_S, until_s)):
                    await self._arrived.wait()
        self._expected, self._queued = self._pending, 0
        self._began_s = loop.time()


class Proposer:
    """Proposes commands for all parts of this process. It lives as long as the process; `begin_term` resets its
    clock."""

    def __init__(self, raft: RaftNode, machine: Machine, clock: Clock) -> None:
        self.submitters = Submitters()
        self._raft = raft
        self._machine = machine
        self._clock = clock
        self._queue: deque[_Pending] = deque()
        self._queue_bytes = 0
        self._backpressure = False  #: whether Raft has just refused an entry
        self._in_flight = 0
        self._starting = False  #: whether an entry is about to take the queued commands
        self._tasks = Scope("proposer")
        self._time: LogTime | None = None

    def begin_term(self) -> None:
        loop = asyncio.get_running_loop()
        self._time = LogTime(self._machine.state.now_ms, self._clock.now_ms(), loop.time())

    def now_ms(self) -> Millis:
        """Return the log time on the leader; 0 before the first term of this process."""
        if not self._time:
            return 0
        return self._time.now_ms(asyncio.get_running_loop().time())

    def log_time_ms(self, wall_at_ms: Millis) -> Millis:
        """Convert a time of the wall clock. Log time never goes back, so it stays ahead of corrected clocks."""
        return max(1, wall_at_ms + self.now_ms() - self.wall_ms())

    def wall_ms(self) -> Millis:
        """Return the time of this master's wall clock, which its entries contain."""
        return self._clock.now_ms()

    async def admit(self, command: _Command) -> _Command:
        """Check a command like `admission.admit`. Only a spec that is expensive to check suspends the caller, so all
        other commands keep their order."""
        state = self._machine.state
        spec = spec_to_check(state, command)
        if spec is not None and is_expensive(spec):
            return await offload(lambda: admit(state, command))  # it only looks up single, frozen records
        return admit(state, command)

    async def propose(self, command: AnyCommand, term: int | None = None) -> Any:
        """Propose a client's command, and return the value of the reply once it is applied. With `term`, it is
        proposed only in this term.

        Raises:
            Rejected: The state machine refuses the command, or not all masters understand it yet; nothing has
                changed.
            ResourceExhausted: The command is too large for an entry.
            NotLeader: Nothing was proposed.
            Unavailable: The queue is full (QUEUE_MAX, QUEUE_BYTES_MAX).
            OutcomeUnknown: Leadership was lost before the outcome was known.
        """
        if term is not None and term != self._raft.term:
            raise NotLeader(None)
        if len(self._queue) >= QUEUE_MAX or self._queue_bytes >= QUEUE_BYTES_MAX:
            raise Unavailable(
                f"{len(self._queue)} commands ({self._queue_bytes >> 20} MiB) are queued for the log; try again"
            )
        return await self.propose_internal(command)

    async def propose_internal(self, command: AnyCommand) -> Any:
        """Propose a command of the leader itself or of an executor; see `propose`. These commands are not refused if
        the queue is full, which would end sessions or the term. Their number is limited elsewhere."""
        if not self._raft.is_leader or self._time is None:
            leader = self._raft.leader
            raise NotLeader(leader.address if leader else None)
        data = encode_command(await self.admit(command))
        if len(data) > _COMMANDS_BYTES_MAX:
            raise ResourceExhausted(f"the command must have at most {_COMMANDS_BYTES_MAX} bytes, got {len(data)}")
        future: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        self._queue.append((data, future, ends_work(command)))
        self._queue_bytes += len(data)
        if type(command) is SubmitJob:
            self.submitters.add(future)
        self._start_entry()
        return await future

    def _start_entry(self) -> None:
        is_full = len(self._queue) >= COMMANDS_PER_ENTRY_MAX and self._queue_bytes < ENTRY_BYTES_MAX
        most = FULL_ENTRIES_IN_FLIGHT_MAX if is_full else ENTRIES_IN_FLIGHT_MAX
        if self._backpressure or self._starting or not self._queue or self._in_flight >= most:
            return
        self._in_flight += 1
        self._starting = True
        self._tasks.spawn(self._propose_entry())

    def _next_batch(self) -> list[_Pending]:
        batch: list[_Pending] = []
        size = 0
        while self._queue and len(batch) < COMMANDS_PER_ENTRY_MAX:
            data = self._queue[0][0]
            if size + len(data) > _COMMANDS_BYTES_MAX:
                break
            batch.append(self._queue.popleft())
            size += len(data)
        self._queue_bytes -= size
        return batch

    async def _propose_entry(self) -> None:
        # this task runs after all callers of the current loop iteration have queued their commands, which then share
        # the entry
        await self.submitters.gather(self._queue)
        batch = self._next_batch()
        self._starting = False
        self._start_entry()  # for the commands that did not fit
        try:
            if batch:
                try:
                    replies = await self._raft.propose(self._entry(batch))
                except NoSpace as error:
                    _fail([pending for pending in batch if not pending[2]], error)
                    batch = [pending for pending in batch if pending[2]]
                    replies = await self._raft.propose(self._entry(batch), use_reserve=True) if batch else ()
                for (_, future, _), reply in zip(batch, replies, strict=True):
                    if future.done():
                        continue
                    if reply.error is not None:
                        future.set_exception(reply.error)
                    else:
                        future.set_result(reply.value)
        except ResourceExhausted:
            self._requeue(batch)
            batch = []
        except TiflowError as error:
            _fail(batch, error)
        finally:
            for _, future, _ in batch:
                if not future.done():
                    future.cancel()
            self._in_flight -= 1
            self._start_entry()

    def _entry(self, batch: list[_Pending]) -> bytes:
        term_at_ms = 0
        if self._time is not None and self._time.base_ms > self._machine.state.now_ms:
            term_at_ms = self._time.base_ms
        return join_commands(self.now_ms(), self._clock.now_ms(), [data for data, _, _ in batch], term_at_ms)

    def _requeue(self, batch: list[_Pending]) -> None:
        """Return a batch that Raft has refused to the front of the queue, which keeps an executor's events in
        order."""
        self._queue.extendleft(reversed(batch))
        self._queue_bytes += sum(len(data) for data, _, _ in batch)
        if not self._backpressure:
            self._backpressure = True
            asyncio.get_running_loop().call_later(RETRY_PAUSE_S, self._resume)

    def _resume(self) -> None:
        self._backpressure = False
        self._start_entry()


def _fail(batch: list[_Pending], error: TiflowError) -> None:
    for _, future, _ in batch:
        if not future.done():
            future.set_exception(type(error)(*error.args) if not isinstance(error, NotLeader) else error)


def is_expensive(spec: JobSpec | GroupSpec | AppVersion) -> bool:
    """Whether the spec is checked in a thread, where it may have to wait behind the specs of clients."""
    if isinstance(spec, AppVersion):  # even a small version combines its settings with each of its functions
        return True
    groups = all_groups(spec) if isinstance(spec, JobSpec) else (spec,)
    return len(msgpack.encode(spec)) > INLINE_BYTES_MAX or any(
        selector.op == "regex" for group in groups for selector in group.selectors
    )
