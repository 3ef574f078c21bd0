"""Groups the failed tasks of a job by their errors."""

import re
from collections import Counter
from collections.abc import Iterable
from itertools import islice

from msgspec.structs import replace

from tiflow.master.views.values import TaskValues
from tiflow.sched.state.attempt_log import last_steps
from tiflow.sched.state.commit import State
from tiflow.sched.state.model import AttemptLog, Job, ResultRow, progress
from tiflow.spec.model import MASTER_GROUP
from tiflow.views.attempts import ErrorGroup, JobErrors

ROWS_MAX = 50_000  #: grouping this many rows takes about a second
MESSAGES_MAX, SHOWN_MAX, EXECUTORS_MAX = 1_000, 100, 20

_WORDS = re.compile(r"((?:^|^worker ended with )exit code \d+|[\w./~%+@-]+)")
_VARIES = re.compile(r"[\d/]|\.[a-z]+$")  #: numbers, paths and names of files


class Similar:
    """Failures with the same pattern."""

    def __init__(self, first: ResultRow, words: list[str]) -> None:
        self.first = first
        self.words = words
        self.executors: Counter[str] = Counter()
        self.positions: list[int] = []  #: the positions of this group's rows among all rows


def job_errors(state: State, job: Job) -> JobErrors:
    groups = state.groups_of(job)
    rows = (
        row for one in groups if one.failed for _, row in state.results.of_group(job.uid, one.name, failed_only=True)
    )
    failed = list(islice(rows, ROWS_MAX))
    total = progress(groups).failed + job.dropped_failed
    # a workflow that only re-raised the exception of a step does not count as another failure
    if job.spec.durable and any(
        failed[0].group == MASTER_GROUP and row.error == failed[0].error for row in failed[1:]
    ):
        failed, total = failed[1:], total - 1
    names = {uid: one.name for uid, one in state.executors.items()}
    forgotten = {(row.group, row.start): row.executor for row in failed if row.executor not in names}
    if forgotten:
        steps = last_steps(state.attempt_logs.get(job.uid) or AttemptLog(job.uid), forgotten)
        names |= {forgotten[task]: step.executor for task, step in steps.items()}
    errors = grouped(failed, names, state.bounds.error_chars_later)
    gangs = {one.name for one in groups if one.failed and state.spec_of(one).gang}
    if gangs:
        # The first row of a gang belongs to the member that has broken it. The other members only repeat its error.
        causes = {row.group: row.start for row in reversed(failed) if row.group in gangs}
        errors = tuple(sorted(errors, key=lambda one: causes.get(one.group) != one.index))
    values = {one.name: TaskValues(state, job, one) for one in groups}
    errors = tuple(replace(one, item=values[one.group].items(one.index, one.index + 1)[0]) for one in errors)
    return JobErrors(errors, total - sum(one.count for one in errors))


def grouped(rows: Iterable[ResultRow], names: dict[str, str], cut_chars: int) -> tuple[ErrorGroup, ...]:
    """See `similar_rows`."""
    return tuple(
        ErrorGroup(
            "".join(one.words),
            one.executors.total(),
            dict(one.executors.most_common(EXECUTORS_MAX)),
            one.first.error,
            one.first.group,
            one.first.start,
        )
        for one in similar_rows(rows, names, cut_chars)
    )


def similar_rows(rows: Iterable[ResultRow], names: dict[str, str], cut_chars: int) -> list[Similar]:
    """`names` maps executor uids to names. The state truncates all but the first errors to `cut_chars`."""
    found: dict[str, Similar] = {}
    for position, row in enumerate(rows):
        words = _WORDS.split(row.error.strip())
        is_cut = len(row.error) == cut_chars and len(words) > 3
        if is_cut:
            del words[-2:]
        key = "".join(["…" if _VARIES.search(word) and "exit code" not in word else word for word in words])
        if is_cut and key not in found:
            key = next((whole for whole in islice(found, SHOWN_MAX) if whole.startswith(key)), key)
        if key not in found and len(found) < MESSAGES_MAX:
            found[key] = Similar(row, _WORDS.split(row.error.strip()))
        if similar := found.get(key):
            for at, (old, new) in enumerate(zip(similar.words, words, strict=False)):
                if old != new:
                    similar.words[at] = "…"
            similar.executors[names.get(row.executor, row.executor)] += row.stop - row.start
            similar.positions.append(position)
    return sorted(found.values(), key=lambda one: -one.executors.total())[:SHOWN_MAX]
