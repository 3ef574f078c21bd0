"""The audit log: a record in the master's own log for each write, each refusal, and each read of sensitive data.

Routine calls, which come with every job, are mostly counted instead of listed, so the size of the log does not follow
the rate of jobs. Only bulk actions slow down for the log. Records are queued, and wait while the log is busy.
"""

import asyncio
from collections import Counter, deque
from datetime import UTC, datetime
from functools import lru_cache
from itertools import islice

from msgspec import Struct
from msgspec.structs import replace

from tiflow.base.clock import TimeSource
from tiflow.daemon.log import offer_records
from tiflow.daemon.tasks import at_most
from tiflow.errors import PermissionDenied, Unauthenticated, escape
from tiflow.sched.machine import Machine
from tiflow.security.principal import MASTER, STRANGER, TASK, Principal

UNKNOWN = "UNKNOWN"  #: outcome of a write that may have taken effect, for example because the caller disconnected
LOST = "AuditLost"  #: method of the record whose `count` is the number of calls that did not fit into the queue
GATHER_S = 0.05  #: records that arrive within this time wake the thread of the log only once
BATCH_MAX = 500  #: records that are written without yielding to the event loop
OFFERED_MAX = 100  #: records that the log takes at once; even the longest ones leave it room for other lines
STOP_S_MAX = 5.0
WINDOW_S = 60.0  #: identical records within this time are counted instead of repeated
#: Distinct routine records per window, for all callers together and for one caller. Further calls lose their details.
ROUTINE_MAX, ROUTINE_PER_CALLER_MAX = 1_000, 200
LISTED_MAX = 10  #: routine calls per window that keep their subject, for one caller with one method in one project
#: Distinct failures per window, for all strangers together and for one caller. Further failures lose their details.
FAILURES_MAX, FAILURES_PER_CALLER_MAX = 2_000, 200
QUEUE_MAX = 20_000
TEXT_CHARS_MAX = 256
ANY = "*"  #: in a record that counts calls, a field in which the calls may differ
_REFUSALS = PermissionDenied.code, Unauthenticated.code
_ANY_TASK = Principal(TASK, ANY)  #: each attempt is a principal of its own, so all tasks count as one caller


class QueuedLine(Struct, frozen=True, gc=False):
    """A record of the audit log that waits to be written."""

    principal: Principal
    peer: str
    method: str
    outcome: str
    subject: str = ""
    project: str = ""
    at_ms: int = 0
    revision: int = 0
    count: int = 1


class AuditLog:
    """Queues and writes audit records, each with the time of `clock` and the state revision of `machine`."""

    def __init__(self, name: str, clock: TimeSource, machine: Machine) -> None:
        self._own = Principal(MASTER, name)
        self._clock = clock
        self._machine = machine
        self._queue: deque[QueuedLine] = deque()
        self._written = 0
        self._lost = 0
        self._repeats: dict[QueuedLine, int] = {}
        self._failures: Counter[tuple[str, str]] = Counter()
        self._routine: dict[tuple[str, str, str, str], int] = {}  #: listed records by caller, method and project
        self._routine_by_caller: Counter[tuple[str, str]] = Counter()
        self._routine_total = 0
        self._loop: asyncio.AbstractEventLoop | None = None  #: while `run` is active
        self._timer: asyncio.TimerHandle | None = None  #: for the next batch

    def record(
        self,
        principal: Principal,
        peer: str,
        method: str,
        outcome: str,
        subject: str = "",
        project: str = "",
        *,
        counted_as: str = "",
    ) -> None:
        """Add a line. `outcome` is the name of a gRPC status.

        A failure or a routine call is written only once per window, and a later line gives the number of repetitions.

        Args:
            counted_as: Marks a routine call. It replaces `subject` if the caller has too many records in a window.
        """
        entry = QueuedLine(principal, peer, method[:256], outcome, subject[:256], project[:256])
        if entry not in self._repeats:
            if counted_as and outcome not in _REFUSALS:
                entry = self._bounded_routine(entry, counted_as[:256])
            elif outcome not in ("OK", UNKNOWN):
                entry = self._bounded_failure(entry)
            else:
                self._add(entry)
                return
        if entry in self._repeats:
            self._repeats[entry] += 1
            return
        self._repeats[entry] = 0
        self._add(entry)

    async def let_catch_up(self) -> None:
        """Pause briefly if the queue is filling up. Otherwise, a bulk action could add records faster than they are
        written, and the records of other callers would be lost."""
        if len(self._queue) > QUEUE_MAX // 2:
            await asyncio.sleep(GATHER_S)

    async def run(self) -> None:
        """Write the queued audit records to the master's log, until canceled."""
        self._loop = asyncio.get_running_loop()
        self._keep_writing()
        try:
            while True:
                await asyncio.sleep(WINDOW_S)
                self._end_window()
        finally:
            self._loop = None
            self._end_window()
            async with at_most(STOP_S_MAX):
                await self._write_queue()

    def _keep_writing(self) -> None:
        self._timer = None
        self._write_batch()
        if self._queue and self._timer is None and self._loop is not None:
            self._timer = self._loop.call_later(GATHER_S, self._keep_writing)

    def _bounded_routine(self, entry: QueuedLine, counted_as: str) -> QueuedLine:
        """Return the audit record of a routine call or, if there are too many, a summary that counts the call."""
        who, peer = entry.principal, entry.peer
        caller = who.kind, who.name
        if who.kind == TASK:  # the tasks of one project must not use up the share of the other projects' tasks
            who, peer, caller = _ANY_TASK, ANY, (TASK, who.account)
        source = who.kind, who.name, entry.method, entry.project
        listed = self._routine.get(source, 0)
        if listed >= LISTED_MAX:
            entry = QueuedLine(who, peer, entry.method, entry.outcome, counted_as, entry.project)
            if entry in self._repeats:
                return entry
        if self._routine_total >= ROUTINE_MAX or self._routine_by_caller[caller] >= ROUTINE_PER_CALLER_MAX:
            # The caller stays, or it could hide behind a flood of its own.
            return QueuedLine(who, ANY, entry.method, entry.outcome, ANY)
        self._routine[source] = listed + 1
        self._routine_by_caller[caller] += 1
        self._routine_total += 1
        return entry

    def _bounded_failure(self, entry: QueuedLine) -> QueuedLine:
        """Return the audit record to write for a failed request. After too many failures, the record loses its
        details, so that it merges with others and a flood cannot push older records out of the log."""
        who, is_stranger = entry.principal, entry.principal is STRANGER
        source = who.name, entry.peer if is_stranger else ""
        if who.kind == TASK:
            who, source = _ANY_TASK, (ANY, who.account)
        if is_stranger and self._failures["", ANY] >= FAILURES_MAX:
            return QueuedLine(STRANGER, ANY, ANY, entry.outcome)
        if self._failures[source] >= FAILURES_PER_CALLER_MAX:
            return QueuedLine(who, entry.peer, ANY if is_stranger else entry.method, entry.outcome, ANY)
        self._failures[source] += 1
        if is_stranger:
            self._failures["", ANY] += 1
        return entry

    def _add(self, entry: QueuedLine) -> None:
        if len(self._queue) >= QUEUE_MAX:
            self._lost += entry.count
            return
        self._queue.append(replace(entry, at_ms=self._clock.now_ms(), revision=self._machine.state.revision))
        if self._timer is None and self._loop is not None:
            self._timer = self._loop.call_later(GATHER_S, self._keep_writing)

    def _end_window(self) -> None:
        repeats, self._repeats, self._failures = self._repeats, {}, Counter()
        self._routine, self._routine_by_caller, self._routine_total = {}, Counter(), 0
        for entry, count in repeats.items():
            if count:
                self._add(replace(entry, count=count))

    async def _write_queue(self) -> None:
        self._write_batch()
        while self._queue:
            await asyncio.sleep(GATHER_S)
            self._write_batch()

    def _write_batch(self) -> None:
        for _ in range(BATCH_MAX // OFFERED_MAX):
            if not self._queue or not self._offer():
                return

    def _offer(self) -> bool:
        """Pass the oldest records to the log, unless it is busy. docs/operate/security.md describes their fields."""
        records: list[dict[str, object]] = []
        for number, entry in enumerate(islice(self._queue, OFFERED_MAX), self._written + 1):
            who = entry.principal
            fields = {
                "number": number,
                "time": datetime.fromtimestamp(entry.at_ms / 1_000, UTC),
                "master": self._own.name,
                "kind": _common_text(who.kind),
                "principal": _common_text(who.name),
                "proof": _common_text(f"{who.proof} {who.proof_id}".strip()),
                "peer": _common_text(entry.peer),
                "method": _common_text(entry.method),
                "object": _text(entry.subject),
                "project": _common_text(entry.project),
                "outcome": entry.outcome,
                "revision": entry.revision,
                "count": entry.count,
            }
            records.append(fields)
        if not offer_records("audit", records):
            return False
        for _ in records:
            self._queue.popleft()
        self._written += len(records)
        if self._lost:
            lost, self._lost = self._lost, 0
            self._add(QueuedLine(self._own, "", LOST, "OK", count=lost))
        return True


def _text(text: str) -> str:
    """Return a text from a caller in a form that is short, and safe to print even after `jq -r` has decoded it."""
    text = text[:TEXT_CHARS_MAX]
    if not text.isprintable():
        text = escape(text).encode(errors="replace").decode()
    return text[:TEXT_CHARS_MAX]


_common_text = lru_cache(1_024)(_text)  #: for the fields that most records share
