"""The result rows of a job, which clients read in the order of their arrival.

A reader's position is one number. For a map or a client's submissions, that number names a result within a `Page`,
so the numbers have gaps. Any other job has at most one row, which has the number of its last attempt. Canceled tasks
have no rows, and neither do tasks that have succeeded without a result.
"""

from collections.abc import Iterator
from itertools import islice

from msgspec.structs import replace

from tiflow.base import bitsets
from tiflow.master.translation.outcomes import TASK_FAILURES, decode_result, error_text, exception_of, results_of
from tiflow.sched.actions.data import results
from tiflow.sched.state.calls import CANCELLATIONS, Call, Code, Kind, Outcome
from tiflow.sched.state.parts import CHUNK_ITEMS, ResultCopy, ResultRange
from tiflow.sched.state.state import State
from tiflow.spec.model import KeptResult
from tiflow.views.records import EndedTasks

ROWS_PER_PAGE = 1_000  #: more than the results that fit into a page
ROWS_PER_UPDATE = 500
UPDATE_BYTES = 1 << 20  #: an update takes no further rows once its results have this size


def next_row(state: State, job: Call) -> int:
    """Return the position just after the result rows that a job has now, from which a reader sees only new rows."""
    progress = state.maps.get(job.uid)
    if progress is None:
        outcome = job.outcome
        if outcome is None:
            return 0
        has_row = outcome.code in TASK_FAILURES or (outcome.code is Code.SUCCEEDED and outcome.values)
        return job.attempt + 1 if has_row else 0
    page = state.pages.get((job.uid, progress.pages - 1))
    if page is None:
        return 0
    return page.number * ROWS_PER_PAGE + len(page.results)


def rows_from(state: State, job: Call, row: int) -> tuple[tuple[EndedTasks, ...], int]:
    """Return as many of a job's task results as fit into one message to a watching client, beginning with the result
    number `row`. Also return the number at which to continue."""
    stop_row = next_row(state, job)
    if row >= stop_row:
        return (), row
    if job.uid not in state.maps:
        assert job.outcome is not None
        return (_ended(state, job, ResultRange(0, 1, job.outcome, job.attempts), job.attempt, 0, 1),), stop_row

    rows: list[EndedTasks] = []
    size_bytes = 0
    for count, (number, result) in enumerate(results_from(state, job.uid, row)):
        if count == ROWS_PER_UPDATE or len(rows) >= ROWS_PER_UPDATE or size_bytes >= UPDATE_BYTES:
            return tuple(rows), number
        for ended in ended_of(state, job, result, number):
            rows.append(ended)
            size_bytes += len(ended.results) + len(ended.exception)
    return tuple(rows), stop_row


def results_from(state: State, uid: int, row: int) -> Iterator[tuple[int, ResultRange]]:
    """Yield the results of a map with their numbers, beginning with `row`. The state may change in between."""
    number, offset = divmod(max(0, row), ROWS_PER_PAGE)
    # Submissions keep only their newest pages, so the index is asked for the next page that exists.
    while found := state.index.parts.with_prefix((uid, "pages"), 1, ((uid, number),)):
        page = state.pages[found[0][2]]
        if page.number > number:
            offset = 0
        for position in range(offset, len(page.results)):
            yield page.number * ROWS_PER_PAGE + position, results.decode_result(page.results[position])
        number, offset = page.number + 1, 0


def result_at(state: State, uid: int, row: int) -> ResultRange | None:
    """Return the result of a map that has this number; None if there is no such result."""
    number, offset = divmod(row, ROWS_PER_PAGE)
    page = state.pages.get((uid, number))
    if page is None or offset >= len(page.results):
        return None
    return results.decode_result(page.results[offset])


def outcome_at(state: State, job: Call, index: int) -> ResultRange | None:
    """Return the present result of a call, or of one item of a map; None if it has neither succeeded nor failed."""
    if job.kind is Kind.MAP:
        (marks,) = results.marks(state, job.uid, index, index + 1)
        if marks.succeeded or marks.failed & ~unqueued_items(state, job.uid, marks.first):
            return results.newest_result(state, job.uid, index)
        return None
    if job.kind is Kind.SUBMISSIONS or job.outcome is None or not has_task_ended(job.outcome):
        return None
    return ResultRange(0, 1, job.outcome, job.attempts)


def has_task_ended(outcome: Outcome) -> bool:
    """Whether an outcome means that a task has succeeded or failed, and not that it was stopped with its job."""
    return outcome.code is Code.SUCCEEDED or outcome.code in TASK_FAILURES


def lost_ranges(state: State, job: Call, row: int, index: int, others_from: int | None) -> list[tuple[int, int]]:
    """Return the items of a map that must run again if the result of `index` in `row` is lost.

    The list is empty unless that row is the present result of the item, so a repeated request does nothing. With
    `others_from`, it includes the items in the next rows from that number on whose results the same executor keeps.
    """
    lost = result_at(state, job.uid, row)
    if lost is None or lost.outcome.code is not Code.SUCCEEDED or not lost.attempts:
        return []
    if not any(start <= index < stop for start, stop in present_ranges(state, job, lost, row)):
        return []

    ranges = [(index, index + 1)]
    if others_from is None:
        return ranges
    for number, result in islice(results_from(state, job.uid, others_from), ROWS_PER_UPDATE):
        if result.attempts and result.attempts[-1].executor == lost.attempts[-1].executor:
            has_copy = copy_at(state, job.uid, number) is not None  # a reader finds out whether that is lost too
            ranges += [] if has_copy else ranges_only_on_executor(state, job, result, number)
    return bitsets.merged(ranges)[:ROWS_PER_UPDATE]


def only_on_executor(result: ResultRange) -> dict[int, KeptResult]:
    """Return the results that are neither in their row, nor blobs, nor in a shared store, by their items."""
    if result.outcome.code is not Code.SUCCEEDED or not result.attempts:
        return {}
    values = enumerate(map(decode_result, result.outcome.values), result.position)
    return {item: kept for item, kept in values if isinstance(kept, KeptResult) and not (kept.url or kept.is_blob)}


def ranges_only_on_executor(state: State, job: Call, result: ResultRange, row: int) -> list[tuple[int, int]]:
    """Return the items of `only_on_executor` that no rerun has replaced, as one range each."""
    items = only_on_executor(result)
    present = present_ranges(state, job, result, row) if items else []
    return [(item, item + 1) for start, stop in present for item in range(start, stop) if item in items]


def copy_at(state: State, uid: int, row: int) -> ResultCopy | None:
    number, position = divmod(row, ROWS_PER_PAGE)
    page = state.pages.get((uid, number))
    return next((copy for copy in page.copies if copy.position == position), None) if page else None


# ---- which results still count


def present_ranges(state: State, job: Call, result: ResultRange, row: int) -> list[tuple[int, int]]:
    """Return the ranges [start, stop) of items for which a stored result still applies, as no rerun has replaced
    it."""
    start, stop = result.position, result.position + result.count
    if job.kind is not Kind.MAP:
        return [(start, stop)]

    ranges: list[tuple[int, int]] = []
    for marks in results.marks(state, job.uid, start, stop):
        items = marks.succeeded
        if result.outcome.code is not Code.SUCCEEDED:
            items = marks.failed & ~unqueued_items(state, job.uid, marks.first)
        if items:
            items &= ~_items_with_later_results(state, job.uid, marks.first, row, start, stop)
        ranges += bitsets.runs(items, marks.first)
    return bitsets.merged(ranges)


def unqueued_items(state: State, uid: int, first: int) -> int:
    """Return a bit set of the map items that a retry has yet to queue, among the CHUNK_ITEMS items from `first` on.
    It may include items that have succeeded, which the retry skips."""
    items = 0
    for start, stop in state.maps[uid].unqueued:
        items |= items_in_chunk(start, stop, first)
    return items


def items_in_chunk(start: int, stop: int, first: int) -> int:
    """Return the range [start, stop) as a bit set of CHUNK_ITEMS bits, in which bit 0 is the item `first`."""
    start, stop = max(start, first), min(stop, first + CHUNK_ITEMS)
    if start >= stop:
        return 0
    return bitsets.mask(start, stop, first)


def _items_with_later_results(state: State, uid: int, first: int, row: int, start: int, stop: int) -> int:
    """Return a bit set of the map items that have a newer result than the result number `row`. Bit 0 is the item
    `first`, and only the bits of the items in [start, stop) are reliable."""
    items = 0
    for number in state.chunks[uid, first // CHUNK_ITEMS].pages:
        page = state.pages[uid, number]
        if number < row // ROWS_PER_PAGE or page.stop <= start or stop <= page.start:
            continue
        for data in page.results[max(0, row + 1 - number * ROWS_PER_PAGE) :]:
            later = results.decode_result(data)
            items |= items_in_chunk(later.position, later.position + later.count, first)
    return items


# ---- rows as clients see them


def ended_of(state: State, job: Call, result: ResultRange, row: int) -> list[EndedTasks]:
    """Convert a stored result of a range of tasks to the records that clients receive. Cancellations and successes
    without values give no records. A failure omits retried items, and lists a gang's failing member separately."""
    outcome = result.outcome
    start, stop = result.position, result.position + result.count
    if outcome.code is Code.SUCCEEDED:
        if not outcome.values:
            return []
        return [_ended(state, job, result, row, start, stop)]
    if outcome.code in CANCELLATIONS:
        return []

    ranges = [(start, stop)]
    if job.retry_token:
        ranges = present_ranges(state, job, result, row)
    rank = outcome.rank
    if ranges and rank is not None and start <= rank < stop:
        ranges = [(rank, rank + 1), (start, rank), (rank + 1, stop)]
    return [_ended(state, job, result, row, start, stop) for start, stop in ranges if start < stop]


def task_error(state: State, job: Call, result: ResultRange, index: int) -> str:
    """Return the error of one task of a result; "" if it has succeeded."""
    outcome = result.outcome
    if job.kind is Kind.CALL or outcome is job.outcome:
        return error_text(state, job, outcome)
    text = error_text(state, job, outcome, result.attempts)
    if outcome.rank is None or outcome.rank == index or not text:
        return text
    if outcome.code is Code.LOST:
        return f"rank {outcome.rank} of its gang was lost with its executor"
    return f"rank {outcome.rank} of its gang failed: {text}"


def _ended(state: State, job: Call, result: ResultRange, row: int, start: int, stop: int) -> EndedTasks:
    outcome = result.outcome
    name, error, values, exception = "succeeded", "", b"", b""
    if outcome.code is Code.SUCCEEDED:
        values = results_of(outcome)
    else:
        name, error, exception = "failed", task_error(state, job, result, start), exception_of(outcome)
    if not result.attempts:
        ended = EndedTasks(start, stop, 0, name, "", job.ended_at_ms, error, 0.0, 0, row, "", values, exception)
        return replace(ended, exit_code=outcome.real_exit_code)  # the exit code of a failed input

    attempt = result.attempts[-1]
    # A later incarnation of the executor uses the same directory, and still has the large results.
    executor = state.executors.get(attempt.executor)
    address = ""
    if executor is not None and executor.is_alive:
        address = executor.address
    return EndedTasks(
        start=start,
        stop=stop,
        attempt=attempt.number,
        outcome=name,
        exit_code=outcome.real_exit_code,
        has_copy=copy_at(state, job.uid, row) is not None,
        executor=attempt.executor,
        ended_at_ms=attempt.ended_at_ms,
        error=error,
        cpu_s=attempt.cpu_us * (stop - start) / result.count / 1e6,
        memory_bytes=attempt.memory_bytes,
        row=row,
        address=address,
        results=values,
        exception=exception,
    )
