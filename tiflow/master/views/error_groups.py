"""Groups the failed tasks of a job by their errors."""

import re
from collections import Counter
from collections.abc import Iterable, Iterator
from operator import attrgetter

from msgspec.structs import replace

from tiflow.daemon.offload import offload
from tiflow.daemon.pacing import in_slices
from tiflow.master.translation import payloads
from tiflow.master.translation.outcomes import TASK_FAILURES
from tiflow.master.views import task_states
from tiflow.master.views.jobs import task_counts
from tiflow.master.views.results import ROWS_PER_PAGE, ended_of, outcome_at
from tiflow.master.views.tasks import executor_name
from tiflow.master.views.values import TaskValues
from tiflow.sched.actions.data import results
from tiflow.sched.state.calls import Call, Code, Kind
from tiflow.sched.state.parts import CHUNK_ITEMS, ResultRange, Step
from tiflow.sched.state.state import State
from tiflow.views.attempts import ErrorGroup, JobErrors
from tiflow.views.records import EndedTasks

PAGES_MAX = 5_000  #: pages of results that are searched for failures
ROWS_MAX = 50_000  #: grouping this many rows takes about a second
MESSAGES_MAX, SHOWN_MAX, EXECUTORS_MAX = 1_000, 100, 20

#: The numbers that name a cause: exit codes, and HTTP statuses as the common libraries print them.
_CODE = re.compile(
    r"(?:^|^worker ended with )exit code \d+"
    r"|(?:HTTP(?: Error)?|[Ss]tatus(?:[ _]code)?|Error code)[ :=]+\d{3}\b"
    r"|\d{3} (?:Client|Server) Error|(?:Client|Server) error '\d{3}"
)
_WORDS = re.compile(rf"({_CODE.pattern}|[\w./~%+@-]+)")
_VARIES = re.compile(r"[\d/]|\.[a-z]+$")  #: numbers, paths and names of files


class Similar:
    """Failed tasks whose errors differ only in the words that vary; see `pattern_of`."""

    def __init__(self, first: EndedTasks, words: list[str]) -> None:
        self.first = first
        self.words = words
        self.executors: Counter[str] = Counter()
        self.positions: list[int] = []  #: the positions of this group's rows among all rows


async def job_errors(state: State, job: Call) -> JobErrors:
    """Return the errors of a job's failed tasks. Raises Unavailable if the job leaves the state meanwhile."""
    job = task_states.present_job(state, job)
    values, is_gang = TaskValues(state, job), payloads.task_spec_of(state, job).gang
    total = task_counts(state, job).failed
    failed: list[EndedTasks] = []
    async for rows in in_slices(failed_rows(state, job, PAGES_MAX)):
        failed += rows
        if len(failed) >= ROWS_MAX:
            break

    if job.kind is Kind.WORKFLOW:
        # A workflow that has only re-raised the exception of a step does not count as another failure.
        if failed and not failed[0].start and any(row.error == failed[0].error for row in failed[1:]):
            del failed[0]
        total = len(failed)
    if not is_gang:  # the examples must not depend on the order in which the tasks have ended
        failed.sort(key=attrgetter("start"))
    names = {uid: executor_name(state, uid) for uid in {row.executor for row in failed}}
    errors = await offload(lambda: grouped(failed, names))
    if is_gang and failed:  # the first row belongs to the member that has broken the gang
        errors = tuple(sorted(errors, key=lambda one: one.index != failed[0].start))
    errors = tuple(replace(one, item=values.item(one.index)) for one in errors)
    return JobErrors(errors, max(0, total - sum(one.count for one in errors)))


def failed_rows(state: State, job: Call, pages_max: int) -> Iterator[list[EndedTasks]]:
    """Yield the rows of the tasks that have finally failed, a few at a time. The state may change in between."""
    if job.uid in state.maps:
        for number in _pages_with_failures(state, job)[:pages_max]:
            job = task_states.present_job(state, job)
            page = state.pages.get((job.uid, number))
            rows = []
            for offset, result in enumerate(map(results.decode_result, page.results if page else ())):
                if result.outcome.code is not Code.SUCCEEDED:
                    rows += ended_of(state, job, result, number * ROWS_PER_PAGE + offset)
            yield rows
        return

    own = outcome_at(state, job, 0)
    if own is not None and own.outcome.code is not Code.SUCCEEDED:
        yield ended_of(state, job, own, job.attempt)
    for key in state.index.steps.with_prefix((job.uid,)):
        step = state.steps.get(key)
        yield [] if step is None else _failure_of_step(state, job, step)


def _failure_of_step(state: State, job: Call, step: Step) -> list[EndedTasks]:
    outcome = step.outcome
    if outcome is None or outcome.code not in TASK_FAILURES or not step.attempts or not task_states.is_task(step):
        return []
    return ended_of(state, job, ResultRange(step.number, 1, outcome, step.attempts), 0)


def _pages_with_failures(state: State, job: Call) -> list[int]:
    progress = state.maps[job.uid]
    if not progress.failed:
        return []
    if job.kind is Kind.SUBMISSIONS:
        return [page.number for page in task_states.last_pages(state, job.uid, progress.pages)]
    numbers: set[int] = set()
    for number in range(progress.count // CHUNK_ITEMS + 1):
        chunk = state.chunks.get((job.uid, number))
        if chunk is not None and chunk.failed and len(numbers) < PAGES_MAX:
            numbers.update(chunk.pages)
    return sorted(numbers)


def grouped(rows: Iterable[EndedTasks], names: dict[str, str]) -> tuple[ErrorGroup, ...]:
    """Group failed tasks by their most frequent errors. `names` maps the uids of executors to their names."""
    return tuple(
        ErrorGroup(
            "".join(one.words),
            one.executors.total(),
            dict(one.executors.most_common(EXECUTORS_MAX)),
            one.first.error,
            one.first.start,
        )
        for one in similar_rows(rows, names)
    )


def pattern_of(error: str) -> str:
    """Return an error with "…" in place of the words that vary. Similar errors have the same pattern."""
    return _pattern(_WORDS.split(error.strip()))


def _pattern(words: list[str]) -> str:
    return "".join(["…" if _VARIES.search(word) and not _CODE.fullmatch(word) else word for word in words])


def similar_rows(rows: Iterable[EndedTasks], names: dict[str, str]) -> list[Similar]:
    """Return the most frequent patterns of errors. `names` maps the uids of executors to their names."""
    found: dict[str, Similar] = {}
    for position, row in enumerate(rows):
        words = _WORDS.split(row.error.strip())
        key = _pattern(words)
        if key not in found and len(found) < MESSAGES_MAX:
            found[key] = Similar(row, list(words))
        similar = found.get(key)
        if similar is None:
            continue

        for at, (old, new) in enumerate(zip(similar.words, words, strict=False)):
            if old != new:
                similar.words[at] = "…"
        similar.executors[names.get(row.executor, row.executor)] += row.stop - row.start
        similar.positions.append(position)
    return sorted(found.values(), key=lambda one: -one.executors.total())[:SHOWN_MAX]
