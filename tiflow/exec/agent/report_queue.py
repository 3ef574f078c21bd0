"""The ordered queue of task reports that the leader has not yet acknowledged as committed.

Reports are merged (consecutive tasks with the same outcome are one report) until they are taken into a batch. A batch
has a sequence number and is immutable: the leader accepts a report with results only as a whole, so after a
reconnect the same batch must be sent again.
"""

from collections.abc import Sequence
from operator import attrgetter

from msgspec import Struct

from tiflow.exec.ends import KINDS, TaskEnd
from tiflow.spec.causes import Cause
from tiflow.spec.data.logs import LogEnd
from tiflow.spec.model import Result

BATCHES_IN_FLIGHT_MAX = 2  #: while the leader is slow, further reports are merged
#: The leader may hold a few small batches. They do not count as in flight, so they never block an urgent report.
HELD_BATCHES_MAX, HELD_REPORTS_MAX, HELD_BYTES_MAX = 6, 4, 64 << 10
BATCH_REPORTS_MAX = 512
BATCH_BYTES_MAX = 1 << 20

_fence_of = attrgetter("fence")
_outcome_of = attrgetter("cause", "error", "exit_code", "final", "retry_after_ms", "exception")


class PendingReport(Struct, array_like=True):
    """An event of tasks [start, stop) of a lease, in the format of the spool and of `TaskEvent` in tiflow.proto."""

    fence: int
    start: int
    stop: int
    cause: Cause
    results: list[Result] | None = None  #: None: events with this cause have no results
    error: str = ""
    exit_code: int = 0  #: counts only with RAISED and CRASHED
    final: bool = False
    run_us: int = 0
    cpu_us: int = 0
    memory_bytes: int = 0  #: peak memory of the largest task
    bytes: int = 64  #: approximate size on the wire
    exception: Result | None = None  #: the exception that each of the failed tasks raised
    step: int = 0
    retry_after_ms: int = 0
    log_ends: tuple[LogEnd, ...] = ()  #: no part of the outcome, so tasks that print different text share a report


def report_of(fence: int, start: int, stop: int, end: TaskEnd) -> PendingReport:
    """Convert the end of tasks [start, stop) to the format in which it is spooled and sent."""
    report = PendingReport(fence, start, stop, end.cause)
    report.run_us, report.cpu_us, report.memory_bytes = end.run_us, end.cpu_us, end.memory_bytes
    if end.results:
        report.results = list(end.results)
        report.bytes += sum(map(_size, end.results))
        return report
    if end.has_begun:  # the leader takes a run time of 0 to mean that the task has not begun
        report.run_us = max(1, end.run_us)
    elif end.cause is Cause.RELEASED and not (end.run_us or end.error):
        report.cause = Cause.GIVEN_BACK
    report.exit_code = end.exit_code or 0
    report.error, report.exception, report.step = end.error, end.exception, end.step
    report.final, report.retry_after_ms = end.final, end.retry_after_ms
    report.bytes += 4 * len(end.error) + _size(end.exception or b"")
    report.log_ends = tuple(end.log_ends)
    for log_end in end.log_ends:
        report.bytes += sum(64 + len(stream.data) for stream in log_end.streams)
    return report


class ReportBatch(Struct, frozen=True):
    seq: int
    reports: tuple[PendingReport, ...]
    may_wait: bool = False  #: see `Events` in tiflow.proto


class ReportQueue:
    def __init__(self) -> None:
        self.in_flight: dict[int, ReportBatch] = {}  #: sent batches by sequence number, ascending
        self.pending: dict[int, PendingReport] = {}  #: reports that are in no batch yet, by number, ascending
        self._number = 0  #: number of the newest report
        self._open: dict[tuple[int, int], int] = {}  #: (fence, stop) → pending report that can be extended
        self._started: dict[tuple[int, int], int] = {}  #: (fence, index) → its pending `started` report
        self.unspooled: dict[int, PendingReport] = {}  #: ended tasks that are not in the report spool yet
        self._seq = 0
        self._held = 0  #: how many batches of `in_flight` may wait
        self.totals = dict.fromkeys(KINDS.values(), 0)  #: ended tasks, for metrics

    def __len__(self) -> int:
        return len(self.pending) + sum(len(batch.reports) for batch in self.in_flight.values())

    def __bool__(self) -> bool:
        """Whether there are reports that are not committed yet."""
        return bool(self.in_flight or self.pending)

    @property
    def sendable(self) -> bool:
        return bool(self.pending) and len(self.in_flight) - self._held < BATCHES_IN_FLIGHT_MAX

    def fences(self) -> dict[int, None]:
        reports: list[PendingReport] = []
        for batch in self.in_flight.values():
            reports += batch.reports
        return dict.fromkeys(map(_fence_of, (*reports, *self.pending.values())))

    def started(self, fence: int, start: int, stop: int) -> None:
        self._append(PendingReport(fence, start, stop, Cause.STARTED))
        if stop == start + 1:
            self._started[fence, start] = self._number

    def ended(self, fence: int, start: int, stop: int, end: TaskEnd) -> None:
        """Report that tasks [start, stop) of a lease have ended."""
        report = report_of(fence, start, stop, end)
        self.totals[KINDS[end.cause]] += stop - start
        if self._started:
            for index in range(report.start, report.stop):
                number = self._started.pop((report.fence, index), None)
                if number is not None:  # the end replaces a `started` that was not sent
                    del self.pending[number]
        number = self._open.pop((report.fence, report.start), None)
        if number is not None and _may_merge(self.pending[number], report):
            last = self.pending[number]
            last.stop = report.stop
            last.run_us += report.run_us
            last.cpu_us += report.cpu_us
            last.memory_bytes = max(last.memory_bytes, report.memory_bytes)
            if last.results is not None and report.results is not None:
                last.results += report.results
                last.bytes += report.bytes - 64
            elif report.log_ends:
                last.log_ends += report.log_ends
                last.bytes += report.bytes
            if number not in self.unspooled:  # the report spool has the first part of the report
                self._number += 1
                self.unspooled[self._number] = report
        else:
            self._append(report)
            number = self._number
            self.unspooled[number] = report
        self._open[report.fence, report.stop] = number

    def take(self) -> ReportBatch:
        """Return the next batch, with the oldest reports. Call this only if `sendable` is true."""
        assert self.sendable
        self._seq += 1
        taken: list[PendingReport] = []
        size = 0
        while self.pending and len(taken) < BATCH_REPORTS_MAX:
            number = next(iter(self.pending))
            size += self.pending[number].bytes
            if taken and size > BATCH_BYTES_MAX:
                break
            report = self.pending.pop(number)
            taken.append(report)
            if report.cause is Cause.STARTED:
                self._started.pop((report.fence, report.start), None)
            elif self._open.get((report.fence, report.stop)) == number:
                del self._open[report.fence, report.stop]
        may_wait = self._held < HELD_BATCHES_MAX and len(taken) <= HELD_REPORTS_MAX and size <= HELD_BYTES_MAX
        self._held += may_wait
        batch = self.in_flight[self._seq] = ReportBatch(self._seq, tuple(taken), may_wait)
        return batch

    def take_unspooled(self) -> list[PendingReport]:
        """Return the ended tasks that were added since the last call, for the report spool."""
        reports, self.unspooled = list(self.unspooled.values()), {}
        return reports

    def unacknowledged(self) -> list[PendingReport]:
        """Return all ended tasks that are not known to be committed."""
        sent = (report for batch in self.in_flight.values() for report in batch.reports)
        return [report for report in (*sent, *self.pending.values()) if report.cause is not Cause.STARTED]

    def acknowledge(self, seq: int) -> None:
        """Drop all batches up to `seq`: they are committed."""
        for sent in list(self.in_flight):
            if sent <= seq:
                self._held -= self.in_flight.pop(sent).may_wait

    def forget(self, fences: Sequence[int]) -> None:
        """Drop the pending reports of leases. Batches in flight stay; the leader ignores such reports in them."""
        unwanted = set(fences)
        self.pending = {n: r for n, r in self.pending.items() if r.fence not in unwanted}
        self._open = {k: n for k, n in self._open.items() if k[0] not in unwanted}
        self._started = {k: n for k, n in self._started.items() if k[0] not in unwanted}

    def clear(self) -> None:
        self.in_flight.clear()
        self._held = 0
        self.pending.clear()
        self._open.clear()
        self._started.clear()
        self.unspooled.clear()

    def _append(self, report: PendingReport) -> None:
        self._number += 1
        self.pending[self._number] = report


def _size(result: Result) -> int:
    return 3 + len(result) if isinstance(result, bytes) else len(str(result))


def _may_merge(last: PendingReport, report: PendingReport) -> bool:
    return (last.results is None) == (report.results is None) and _outcome_of(last) == _outcome_of(report)
