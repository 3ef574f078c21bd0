"""What a client knows of one job of submitted calls, and what it still has to tell the leader. This does no I/O.

The caller of every method holds the connection's lock.
"""

import math
from collections import deque
from dataclasses import dataclass
from threading import Event
from typing import Protocol, TypeAlias

from msgspec import Struct

from tiflow.base import bitsets
from tiflow.client.cluster.large_results import StoredResult
from tiflow.client.futures.future import CallFuture
from tiflow.client.futures.inputs import PendingCall
from tiflow.client.futures.parts import Part, Parts
from tiflow.client.jobs.outcomes import TaskOutcome, outcomes_in
from tiflow.client.jobs.trust import loads_listed
from tiflow.errors import CallCanceled, FailedPrecondition
from tiflow.rpc.api.call_streams import (
    CHANGES_MAX,
    PARTS_MAX,
    RELEASED_MAX,
    CallsOfJob,
    Cancellation,
    LostResult,
    ReadParts,
)
from tiflow.spec.model import JobSpec

MESSAGE_BYTES = 1 << 20  #: size at which a message takes no further calls
POSITIONS_MAX = 1 << 31  #: executors number tasks with 32 bits, so a call group then continues in a new job

Arrival: TypeAlias = tuple[CallFuture, TaskOutcome | None]  #: None if the call was canceled


@dataclass(eq=False)
class CallGroup:
    """The calls of a queue that have the same job options. They go to one job at a time."""

    spec: JobSpec
    name: str  #: name of the first function, used as the prefix of generated job ids
    job: "CallsJob | None" = None  #: the newest one
    is_retired: bool = False  #: whether its job ends when it has no calls, to make room for other call groups
    in_order: int = 0  #: number of calls in `Inputs` that later calls must stay behind
    key: str = ""  #: its job options as a text


class Draft(Struct):
    """The next message. See `SubmitCalls` for the lists."""

    parts: list[tuple["CallsJob", Part]] = []
    cancel: list[Cancellation] = []
    lost: list[LostResult] = []
    read: list[ReadParts] = []
    close: list[int] = []
    abort: list[int] = []
    room_bytes: int = MESSAGE_BYTES
    room_changes: int = CHANGES_MAX  #: of all lists except `parts` together
    room_released: int = RELEASED_MAX


class Sender(Protocol):
    """Calls `CallsJob.fill` when it makes a message."""

    soon: dict["CallsJob", None]  #: the jobs that may have something for the next message

    def send_soon(self, job: "CallsJob") -> None: ...

    def send_later(self, job: "CallsJob") -> None:
        """After a short time, set `job.has_waited`, and then fill a message."""


class CallsJob:
    """A job of a call group.

    Attributes:
        first_call: The call for which the job was created, until the job is open.
        pending: The calls that are in no part yet.
        sent: By position, the futures of the other calls, until they are done.
        last_error: Set once the job has ended; the error of its remaining calls.
    """

    def __init__(self, sender: Sender, group: CallGroup, id: str, first_call: PendingCall) -> None:
        self.group, self.id, self.uid = group, id, 0
        self.first_call: PendingCall | None = first_call
        self.created = Event()  #: set when the job has its id and its uid, or has ended without them
        self.accepts_calls = True
        self.is_aborted = False
        self.has_waited = False
        self.refused_s = math.inf  #: since when a quota has refused the job, or its next part
        self.pending: deque[PendingCall] = deque()
        self.sent: dict[int, CallFuture] = {}
        self.last_error: Exception | None = None
        self.shown_name = ""  #: the function of the newest calls whose output is printed

        # These four tell the user why calls wait.
        self.sent_s = self.explained_s = 0.0  #: when the newest part was sent, and when the masters were last asked
        self.has_packages = False
        self.shown_reasons: set[str] = set()

        self._sender = sender
        self._next_position = 0
        self._parts: dict[int, Part] = {}  #: by position, the parts that have a future in `sent`
        #: By position, the parts that the leader has neither accepted nor refused for good. No new part is made while
        #: one of them must be sent again, so that the calls keep their order.
        self._unaccepted: dict[int, Part] = {}
        self._to_cancel: dict[Part, dict[int, bool]] = {}  #: by the position of each call, whether by force
        self._lost: list[LostResult] = []
        self._to_release: dict[int, None] = {}  #: positions of parts
        self._read_files: list[tuple[int, int, str]] = []
        self._has_outcome = False  #: whether a call has succeeded or failed
        self._is_closed = False  #: whether the leader was told to end the job

    # ---- for the queue

    def add(self, call: PendingCall) -> None:
        """Add a call to the next message. The caller sees to it that there is one."""
        call.future.job = self
        self.pending.append(call)
        self._sender.soon[self] = None

    def has_calls(self) -> bool:
        return bool(self.pending or self.sent)

    def futures(self) -> list[CallFuture]:
        return [*self.sent.values(), *(call.future for call in self.pending)]

    def cancel(self, future: CallFuture, *, force: bool) -> None:
        """Ask the leader to cancel a sent call. Without `force`, the call is then either answered or spared."""
        if future.is_canceling and not force:
            return
        future.is_canceling = True
        self._to_cancel.setdefault(future.part, {})[future.index] = force
        self.has_waited |= not future.part.is_accepted  # the next answer decides; see `withdraw_canceled`
        self._sender.send_soon(self)

    def run_again(self, future: CallFuture, attempt: int) -> None:
        """Ask the leader to run a call again, because the result of this attempt is lost."""
        future.is_answered, future.lost_attempt, future.file = False, attempt, None
        future.is_canceling = False
        self._lost.append(LostResult(self.uid, future.part.position, future.index, attempt))
        self._sender.send_soon(self)

    def forget(self, future: CallFuture) -> None:
        """Clean up after a future is done. If its call has not ended, the call is stopped."""
        part = future.part
        if part is None or self.last_error is not None:
            return
        del self.sent[future.index]
        if not future.is_answered:
            self.cancel(future, force=True)
        if future.file is not None:
            self._read_files.append(future.file)
            self._sender.send_later(self)
        part.open -= 1
        if not part.open:
            del self._parts[part.position]
            self._release(part.position)
        if not self.sent and (self.group.is_retired or not self.accepts_calls):
            self._sender.send_soon(self)

    def _release(self, position: int) -> None:
        if not self._to_release:
            self._sender.send_later(self)
        self._to_release[position] = None

    # ---- sending

    def fill(self, draft: Draft, parts: Parts, *, is_drained: bool) -> bool:
        """Add what is due to a message that has room for a change. Return whether more is due.

        Args:
            is_drained: Whether the queue is closed, and has no calls left.
        """
        if self._is_closed:
            return False
        if self.is_aborted:
            self._close(draft, draft.abort)
            return False
        has_more = False
        if self._to_cancel or self._lost:
            has_more |= self._fill_changes(draft)
        if self.has_waited and (self._to_release or self._read_files):
            has_more |= self._fill_releases(draft)
        if self._unaccepted and self.has_waited:
            has_more |= self._fill_unaccepted(draft)
        if self.pending and not self._unaccepted:
            has_more |= self._fill_pending(draft, parts)
        self.has_waited &= has_more

        # The job only ends after all results have arrived, because an ended job cannot recompute lost results.
        is_finished = is_drained or self.group.is_retired or not self.accepts_calls
        if has_more or not is_finished or self.has_calls():
            return has_more
        if (self._read_files and self._fill_releases(draft)) or draft.room_changes <= 0:
            return True
        self._close(draft, draft.close if self._has_outcome else draft.abort)
        return False

    def _close(self, draft: Draft, uids: list[int]) -> None:
        uids.append(self.uid)
        draft.room_changes -= 1
        self.accepts_calls, self._is_closed = False, True

    def _fill_changes(self, draft: Draft) -> bool:
        for part in [part for part in self._to_cancel if part.is_accepted]:
            wanted = self._to_cancel[part]
            for force in (True, False):
                ranges = bitsets.merged((index, index + 1) for index in wanted if wanted[index] is force)
                for start, stop in ranges:
                    if draft.room_changes <= 0:
                        return True
                    draft.room_changes -= 1
                    draft.cancel.append(Cancellation(self.uid, part.position, start, stop, force))
                    for index in range(start, stop):
                        del wanted[index]
            del self._to_cancel[part]
        while self._lost and draft.room_changes > 0:
            draft.room_changes -= 1
            draft.lost.append(self._lost.pop())
        return bool(self._lost)

    def _fill_releases(self, draft: Draft) -> bool:
        """A part is released only if no earlier part can be sent again; see `submissions.release`."""
        if draft.room_changes <= 0 or draft.room_released <= 0:
            return True
        acknowledged = next(iter(self._unaccepted), self._next_position)
        due = [position for position in self._to_release if position < acknowledged]
        positions, files = due[: draft.room_released], self._read_files[: draft.room_released]
        for position in positions:
            del self._to_release[position]
        del self._read_files[: len(files)]
        if positions or files:
            draft.read.append(ReadParts(self.uid, acknowledged, tuple(positions), tuple(files)))
            draft.room_changes -= 1
            draft.room_released -= max(len(positions), len(files))
        if self._to_release:
            self._sender.send_later(self)
        return len(positions) < len(due) or bool(self._read_files)

    def _fill_unaccepted(self, draft: Draft) -> bool:
        others = len(draft.parts)
        for part in list(self._unaccepted.values()):
            if not part.open:
                self._give_up(part)
            elif len(draft.parts) == PARTS_MAX or draft.room_bytes <= 0:
                self._sender.send_later(self)
                return len(draft.parts) == others  # otherwise the next message would only repeat the same parts
            else:
                draft.parts.append((self, part))
                draft.room_bytes -= part.size_bytes + part.template.size_bytes
        return False

    def _fill_pending(self, draft: Draft, parts: Parts) -> bool:
        for part in parts.take(self.pending, PARTS_MAX - len(draft.parts), draft.room_bytes):
            part.position = position = self._next_position
            self._next_position += len(part.calls)
            self._parts[position] = self._unaccepted[position] = part
            for index, call in enumerate(part.calls, position):
                call.future.part, call.future.index = part, index
                self.sent[index] = call.future
            draft.parts.append((self, part))
            draft.room_bytes -= part.size_bytes
        if self._next_position >= POSITIONS_MAX:
            self.accepts_calls = False
        return bool(self.pending)

    # ---- answers

    def accept(self, part: Part, name: str) -> None:
        del self._unaccepted[part.position]
        part.template.name, part.is_accepted = name, True
        part.calls, part.items = [], []
        self.refused_s = math.inf
        if self.pending or self._to_cancel:
            self._sender.send_soon(self)

    def refuse(self, part: Part) -> list[CallFuture]:
        """Give up a part that the leader will never accept, and return its futures."""
        futures = [call.future for call in part.calls]
        for future in futures:
            future.is_answered = True
        self._give_up(part)
        self._sender.send_soon(self)
        return futures

    def split(self, part: Part) -> None:
        """Replace a part that a quota has refused by its halves, because it may be larger than the whole quota."""
        positions = part.positions()
        if len(positions) > 1:
            middle = positions[len(positions) // 2]
            self._divide(part, [(positions.start, middle), (middle, positions.stop)])

    def withdraw_canceled(self) -> list[Arrival]:
        """Cancel calls that the leader has not accepted. No part may be on its way to the leader."""
        arrivals: list[Arrival] = []
        for part in [part for part in self._unaccepted.values() if part in self._to_cancel]:
            wanted = self._to_cancel[part]
            canceled = bitsets.merged((index, index + 1) for index in wanted)
            kept = bitsets.merged((index, index + 1) for index in part.positions() if index not in wanted)
            self._divide(part, canceled + kept)
            for start, _ in canceled:
                self._give_up(self._unaccepted[start])
            for future in [self.sent[index] for index in wanted if index in self.sent]:
                future.is_answered = future.is_canceled_by_leader = True
                arrivals.append((future, None))
        if not self._unaccepted:  # nothing waits any longer, so a later call may wait for the full time
            self.refused_s = math.inf
        return arrivals

    def _divide(self, part: Part, ranges: list[tuple[int, int]]) -> None:
        """Replace a part that the leader does not have by one part for each range of its positions."""
        to_cancel = self._to_cancel.pop(part, {})
        self._parts.pop(part.position, None)
        for start, stop in ranges:
            piece = self._unaccepted[start] = part.piece(start, stop)
            for call in piece.calls:
                call.future.part = piece
            piece.open = sum(index in self.sent for index in piece.positions())
            if piece.open:
                self._parts[start] = piece
            if wanted := {index: to_cancel[index] for index in piece.positions() if index in to_cancel}:
                self._to_cancel[piece] = wanted
        self._unaccepted = dict(sorted(self._unaccepted.items()))

    def _give_up(self, part: Part) -> None:
        del self._unaccepted[part.position]
        self._to_cancel.pop(part, None)
        part.calls, part.items = [], []

    def spare(self, start: int, stop: int) -> None:
        """Note that the leader does not cancel these calls."""
        for index in range(start, stop):
            future = self.sent.get(index)
            if future is not None:
                future.is_started, future.is_canceling = True, False

    def repeat_if_undecided(self, cancellation: Cancellation) -> None:
        for index in range(cancellation.start, cancellation.stop):
            future = self.sent.get(index)
            if future is not None and future.is_canceling and not future.is_answered:
                self._to_cancel.setdefault(future.part, {}).setdefault(index, False)
                self._sender.send_later(self)

    def take(self, news: CallsOfJob) -> list[Arrival]:
        """Return the outcomes that are new. A new stream repeats outcomes, and so does a call that has run twice."""
        sent = self.sent
        arrivals: list[Arrival] = []
        for start, stop in news.started:
            for index in range(start, stop):
                if index in sent:
                    sent[index].is_started = True
        for row in news.rows:
            self._has_outcome |= row.outcome != "canceled"
            for outcome in outcomes_in(row):
                file = None
                if type(outcome.data) is StoredResult and not outcome.error:
                    file = outcome.index, outcome.attempt, row.executor
                future = sent.get(outcome.index)
                if future is None and file is not None:
                    self._read_files.append(file)
                    self._sender.send_later(self)
                if future is None or future.is_answered:
                    continue
                if row.outcome == "succeeded" and row.attempt <= future.lost_attempt:
                    continue
                future.is_answered, future.file = True, file
                if news.has_lesser_author and not future.queue.pickles:
                    future.loads = loads_listed
                future.is_canceled_by_leader = row.outcome == "canceled"
                arrivals.append((future, None if future.is_canceled_by_leader else outcome))
        for position in news.ended:
            if position not in self._parts:  # the part may have been released before it had ended
                self._release(position)
        if news.state:
            self.last_error = self._error_of_end(news.state, news.error)
        return arrivals

    def _error_of_end(self, state: str, reason: str) -> Exception:
        if reason:
            return FailedPrecondition(f"job {self.id} has failed: {reason}")
        if state == "gone":
            return CallCanceled(f"job {self.id} has ended, or was deleted")
        return CallCanceled(f"job {self.id} is {state}")
