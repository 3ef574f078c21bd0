"""The news that one stream of a client still has to send."""

from collections.abc import Callable, Iterator
from operator import attrgetter
from typing import Annotated

from msgspec import Meta, msgpack
from msgspec.structs import replace

from tiflow.base import bitsets
from tiflow.master.translation.outcomes import error_text
from tiflow.master.views.jobs import job_state
from tiflow.master.views.results import ended_of, results_from
from tiflow.rpc.api.call_streams import CallsOfJob
from tiflow.sched.actions import calls, inputs
from tiflow.sched.state.calls import CANCELLATIONS, Call, Code, Kind, Outcome
from tiflow.sched.state.parts import ResultRange
from tiflow.sched.state.state import State
from tiflow.security.principal import may_do_more
from tiflow.spec.model import RESULT_INLINE_BYTES_MAX
from tiflow.views.records import EndedTasks

#: A message takes no further outcomes once it has this size. Each part and each row counts as ROW_BYTES more, which
#: also bounds the time for which a message occupies the event loop.
NEWS_BYTES, ROW_BYTES = 512 << 10, 1_000
CATCH_UP_PARTS = 200  #: parts that a new stream looks at for one message
STARTED_MAX = 100_000  #: ranges that are kept for a client that does not read

_address_of = attrgetter("address")
_decode_one_small_result = msgpack.Decoder(tuple[Annotated[bytes, Meta(max_length=RESULT_INLINE_BYTES_MAX)]]).decode


class Feed:
    """Tracks which submitted calls have news for a client, and reads their outcomes only to send a message.

    Args:
        wake: Is called when there is news. Its argument says whether the news has outcomes, for which a client waits.
    """

    def __init__(self, wake: Callable[[bool], None]) -> None:
        self.wake = wake
        self.jobs: dict[int, FollowedJob] = {}  #: by uid, until their last news
        self.due: dict[int, FollowedJob] = {}  #: the jobs that may have news
        self.newest_grant: Call | None = None

    def news(self, state: State) -> tuple[CallsOfJob, ...]:
        """Remove and return the updates about submitted calls that fit into one message to the client. More updates
        remain while `due` is not empty."""
        found, room_bytes = [], NEWS_BYTES
        while self.due and room_bytes > 0:
            job = self.due.pop(next(iter(self.due)))
            news = job.news(state, room_bytes)
            room_bytes -= job.news_bytes
            if news.state:
                del self.jobs[job.uid]
            if news.rows or news.ended or news.started or news.executors or news.state:
                found.append(news)
            if job.is_behind:
                self.due[job.uid] = job
                break
        return tuple(found)


class FollowedJob:
    """What a stream has not yet sent of one job.

    Attributes:
        news_bytes: The size of the newest news; see NEWS_BYTES.
        is_behind: Whether the newest news has left something out.
    """

    def __init__(self, feed: Feed, uid: int, *, is_visible: bool) -> None:
        self.feed, self.uid = feed, uid
        self.news_bytes = 0
        self.is_behind = False
        self.next_rows: dict[int, int] = {}  #: by the uid of a map, the number of its first result that was not sent
        self._is_visible = is_visible
        self._catch_up_at: int | None = 0  #: the position from which this stream has not looked at the parts yet
        self._changed: dict[int, None] = {}  #: the uids of parts
        self._started: list[tuple[int, int]] = []
        self._executors: dict[str, None] = {}  #: the uids of the executors of `_started`
        self._early: list[EndedTasks] = []  #: successes that are not committed yet
        #: The uids of the parts whose success was sent early. Their end is no news, unless the client has tried to
        #: release them before they had ended.
        self.delivered: set[int] = set()
        feed.jobs[uid] = feed.due[uid] = self

    def note_change(self, uid: int) -> None:
        """Note that some submitted calls may have new outcomes, or that their job may have ended."""
        if uid in self.delivered:
            self.delivered.remove(uid)
            return
        if uid != self.uid:
            self._changed[uid] = None
        self.feed.due[self.uid] = self
        self.feed.wake(True)

    def note_grant(self, call: Call, first: int) -> None:
        """Note the lease of a call, or of some items of the map at the position `first`. Prefetched items have not
        started, so the lease is noted again when they get the slot."""
        assert call.lease is not None
        if len(self._started) < STARTED_MAX:
            start = first + call.position
            if call.attempt > 1 or (call.count == 1 and not call.lease.prefetched):
                self._started.append((start, start + call.count))
            elif call.count > 1:  # the range of the row still includes the items that were given back
                self._started += bitsets.runs(call.lease.left & ~call.lease.prefetched, start)
        self._executors[call.lease.seat.executor] = None
        self.feed.due[self.uid], self.feed.newest_grant = self, call
        self.feed.wake(False)

    def note_retry(self, call: Call, first: int) -> None:
        """Note that a call waits for another attempt. The previous attempt may have ended while it was prefetched."""
        if len(self._started) < STARTED_MAX:
            self._started.append((first + call.position, first + call.position + call.count))
        self.feed.due[self.uid] = self
        self.feed.wake(False)

    def note_early_success(self, call: Call, results: bytes) -> bool:
        """Send the result that an executor has reported for a lone call. Return False unless it is small and valid.

        If the report is never committed, the call runs again, and the client ignores the second outcome.
        """
        try:
            _decode_one_small_result(results)
        except ValueError:
            return False
        self._early.append(EndedTasks(call.position, call.position + 1, call.attempt, "succeeded", results=results))
        self.delivered.add(call.uid)
        self.feed.due[self.uid] = self
        self.feed.wake(True)
        return True

    def news(self, state: State, room_bytes: int) -> CallsOfJob:
        self.news_bytes, self.is_behind = ROW_BYTES, False
        job = state.calls.get(self.uid)
        if job is None or not self._is_visible:
            return CallsOfJob(self.uid, state="gone")
        if self._catch_up_at is not None and not self._changed:
            self._catch_up(state, self._catch_up_at)

        rows, self._early = self._early, []
        ended = []
        while self._changed and self.news_bytes < room_bytes:
            uid = next(iter(self._changed))
            del self._changed[uid]
            part = state.calls.get(uid)
            if part is None:
                continue
            self.news_bytes += ROW_BYTES
            for result in self._new_results(state, part, room_bytes):
                rows += self._rows_of(state, part, result)
            if part.outcome is not None and uid not in self._changed and not calls.is_unsettled(state, part):
                ended.append(part.position)

        addresses = map(_address_of, filter(None, map(state.executors.get, self._executors)))
        news = CallsOfJob(self.uid, tuple(rows), tuple(ended), tuple(self._started), tuple(addresses))
        if job.author and may_do_more(job.request.author, job.author):
            news = replace(news, has_lesser_author=True)
        self._started, self._executors = [], {}
        self.is_behind = bool(self._changed) or self._catch_up_at is not None
        if job.outcome is None or self.is_behind:
            return news
        error = "" if job.outcome.code in CANCELLATIONS else error_text(state, job, job.outcome)
        return replace(news, state=job_state(state, job), error=error)

    def _catch_up(self, state: State, position: int) -> None:
        """Queue updates for the next batch of calls from `position` on, so that a client that has reconnected learns
        what has happened to its earlier calls."""
        keys = state.index.owned.with_prefix((self.uid,), CATCH_UP_PARTS, (position,))
        self._catch_up_at = keys[-1][1] + 1 if len(keys) == CATCH_UP_PARTS else None
        for _, _, uid in keys:
            self._changed[uid] = None
            part = state.calls[uid]
            if part.lease is not None:
                self.note_grant(part, 0)
            if uid not in state.index.owned_running:
                continue
            for _, _, items_uid in state.index.owned.with_prefix((uid,)):
                if state.calls[items_uid].lease is not None:
                    self.note_grant(state.calls[items_uid], part.position)

    def _new_results(self, state: State, part: Call, room_bytes: int) -> Iterator[ResultRange]:
        """Yield the results of submitted calls that the client has not been sent, with their positions."""
        if part.kind is not Kind.MAP:
            if part.outcome is not None:
                yield ResultRange(part.position, 1, part.outcome, part.attempts)
            return
        for number, result in results_from(state, part.uid, self.next_rows.get(part.uid, 0)):
            if self.news_bytes >= room_bytes + ROW_BYTES:
                self._changed[part.uid] = None
                return
            self.next_rows[part.uid] = number + 1
            yield replace(result, position=part.position + result.position)

    def _rows_of(self, state: State, part: Call, result: ResultRange) -> list[EndedTasks]:
        outcome = result.outcome
        if outcome.code in CANCELLATIONS and not result.attempts:
            outcome = _because_of_input(state, part) or outcome
            result = replace(result, outcome=outcome)
        self.news_bytes += ROW_BYTES + sum(map(len, outcome.values))
        if outcome.code in CANCELLATIONS and outcome.code is not Code.CANCELED:
            return []  # the job is being stopped, and its last news says why
        name = "canceled" if outcome.code is Code.CANCELED else "succeeded"
        rows = ended_of(state, part, result, 0)
        return rows or [EndedTasks(result.position, result.position + result.count, 0, name)]


def _because_of_input(state: State, part: Call) -> Outcome | None:
    """Return the outcome of the calls of a part, if a job among their arguments has failed or was canceled."""
    final = part.stop or part.outcome
    if final is None:
        return None
    if final.code is Code.INPUT_FAILED:
        return final
    if final.code in CANCELLATIONS and final == inputs.failure_of(state, part.uid):
        return Outcome(Code.CANCELED)
    return None
