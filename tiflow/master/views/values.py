"""Finds the texts for the arguments and the results of jobs and tasks; see `tiflow.python.previews`."""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Any

from msgspec import Raw, msgpack
from msgspec.structs import replace

from tiflow.base.counting import has_more_values
from tiflow.base.secret_patterns import masked_text
from tiflow.master.translation import payloads, steps
from tiflow.master.translation.outcomes import decode_result
from tiflow.master.views.task_states import last_pages, rows_between
from tiflow.python import previews
from tiflow.sched.actions.data import results
from tiflow.sched.state.calls import Call, Code, Kind
from tiflow.sched.state.parts import Page, ResultRange
from tiflow.sched.state.state import State
from tiflow.spec.arguments import Arguments
from tiflow.spec.data.items import item_text, items_slice
from tiflow.spec.model import ITEMS_PER_BLOCK, TEXT_CHARS_MAX, Command, Python, Work
from tiflow.views.records import JobInfo
from tiflow.views.steps import step_result

ITEMS_BYTES_MAX = 256 << 10  #: a reply with whole items ends here

_decode_items = msgpack.Decoder(list[Raw]).decode


def work_text(work: Work, words: int | None = None) -> str:
    """Return the name of a function, or a command. `words` limits the words of the command."""
    if isinstance(work, Command):
        return previews.command_text(work.argv[:words])
    return (work.deployed or work.function)[:TEXT_CHARS_MAX]


def with_outcome(state: State, job: Call, info: JobInfo) -> JobInfo:
    """Add the result or the traceback to the view of a job that makes one call."""
    outcome = job.outcome
    if outcome is None or not outcome.values or not info.function or info.is_map or state.is_expired:
        return info
    value = decode_result(outcome.values[0])
    if info.state == "failed":
        return replace(info, traceback=previews.traceback_text(value))
    if info.state == "succeeded" and payloads.task_spec_of(state, job).show_values:
        return replace(info, result=previews.result_text(value))
    return info


class TaskValues:
    """The texts for the tasks of one job. The arguments are decoded only once."""

    def __init__(self, state: State, job: Call) -> None:
        self._state = state
        self._job = job
        self._spec = payloads.task_spec_of(state, job)
        self.arguments = payloads.arguments_of(state, job) if job.kind is Kind.MAP else Arguments()
        self._block_number = -1
        self._block: list[Raw] = []
        self._failure_pages: list[Page] | None = None

    def item(self, index: int) -> str:
        """Return a preview of a task's arguments; "" if the items are in blobs, which `item_pages` reads."""
        job = self._job
        if job.kind is Kind.WORKFLOW and index:
            step = self._state.steps.get((job.uid, index))
            return "" if step is None else step.spec.arguments or ""
        if job.kind is Kind.SUBMISSIONS:
            return self._submitted_item(index)
        if job.kind is not Kind.MAP or not self.arguments.items:
            return payloads.preview_of(self._state, job)
        return self.shown(self._encoded(index))

    def encoded(self, indexes: Iterable[int]) -> Iterator[tuple[int, Raw]]:
        """Yield the indexes with their items, if the job is a map whose items are not in blobs."""
        return (
            (index, self._encoded(index)) for index in indexes if self.arguments.items and index < self._job.count
        )

    def _encoded(self, index: int) -> Raw:
        number, offset = divmod(index, ITEMS_PER_BLOCK)
        if number != self._block_number:
            start = number * ITEMS_PER_BLOCK
            stop = min(self._job.count, start + ITEMS_PER_BLOCK)
            self._block_number, self._block = number, _decode_items(items_slice(self.arguments.items, start, stop))
        return self._block[offset]

    def whole(self, items: Iterable[tuple[int, Raw]]) -> dict[int, Any]:
        """Convert the first of these items as in `Result.item`. This does not read the state."""
        found, size_bytes = {}, 0
        for index, item in items if self._spec.show_values else ():
            found[index] = previews.whole_item(self.arguments.parameters, item, self.shown)
            size_bytes += len(item)
            if size_bytes > ITEMS_BYTES_MAX:
                break
        return found

    def _submitted_item(self, index: int) -> str:
        """Return a preview of a submitted call's arguments; "" once its client has read it, unless it failed."""
        for row in rows_between(self._state, self._job.uid, index, index + 1):
            if row.position <= index < row.position + row.count:
                blocks, offset = payloads.arguments_of(self._state, row).items, index - row.position
                return self.shown(_decode_items(items_slice(blocks, offset, offset + 1))[0]) if blocks else ""
        if self._failure_pages is None:
            self._failure_pages = last_pages(self._state, self._job.uid, self._state.maps[self._job.uid].pages)
        for page in self._failure_pages:
            if not page.start <= index < page.stop:
                continue
            for result in map(results.decode_result, page.results):
                if result.items and result.position <= index < result.position + result.count:
                    return self.shown(_decode_items(result.items)[index - result.position])
        return ""

    def shown(self, item: Raw) -> str:
        """Describe an encoded item of a map."""
        if not self._spec.show_values:
            return ""
        if isinstance(self._spec.work, Python):
            return previews.item_text(self.arguments.parameters, item)
        if not has_more_values(item):
            with suppress(ValueError):
                text = masked_text(item_text(item)[: previews.SEARCHED_CHARS])
                return text if len(text) <= TEXT_CHARS_MAX else f"{text[: TEXT_CHARS_MAX - 1]}…"
        return ""

    def result(self, index: int, result: ResultRange) -> str:
        """Return a preview of a task's result; "" if it has no result, or its values are hidden."""
        if result.outcome.code is not Code.SUCCEEDED or not result.outcome.values or self._state.is_expired:
            return ""
        if self._job.kind is Kind.WORKFLOW and index:
            step = self._state.steps.get((self._job.uid, index))
            return "" if step is None else step_result(steps.step_of(self._state, step), show_values=True)
        if not self._spec.show_values or not isinstance(self._spec.work, Python):
            return ""
        return previews.result_text(decode_result(results.outcome_of_item(result, index).values[0]))
