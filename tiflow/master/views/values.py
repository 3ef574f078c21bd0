"""Finds the texts for the arguments and the results of jobs and tasks; see `tiflow.python.texts`."""

from collections.abc import Sequence
from contextlib import suppress

from msgspec import Raw, msgpack
from msgspec.structs import replace

from tiflow.base.counting import has_more_values
from tiflow.base.masking import masked_text
from tiflow.python import texts
from tiflow.sched.state.model import Group, Job, ResultRow, group_spec
from tiflow.sched.state.tables import Tables
from tiflow.spec.data.items import item_text, items_slice
from tiflow.spec.model import (
    TEXT_CHARS_MAX,
    Command,
    GroupSpec,
    JobSpec,
    Python,
    Result,
    Work,
    decode_exception,
    decode_results,
)
from tiflow.views.records import JobInfo
from tiflow.views.steps import step_result

_decode_items = msgpack.Decoder(list[Raw]).decode


def command_of(spec: JobSpec) -> str:
    """Return `JobInfo.command`."""
    if not spec.groups:
        return ""
    work = spec.groups[0].work
    if isinstance(work, Command):
        return texts.command_text(work.argv)
    return ""


def work_text(work: Work, words: int | None = None) -> str:
    """Return the name of a function, or a command. `words` limits the words of the command."""
    if isinstance(work, Command):
        return texts.command_text(work.argv[:words])
    return (work.deployed or work.function)[:TEXT_CHARS_MAX]


def job_arguments(spec: JobSpec) -> str:
    """Return `JobInfo.arguments`. A deploy may have turned the texts off since the call was made."""
    text = ", ".join(filter(None, (spec.arguments, spec.scheduled_arguments)))
    return text[:TEXT_CHARS_MAX] if text and spec.groups[0].show_values else ""


def with_arguments(info: JobInfo, job: Job) -> JobInfo:
    """Add the arguments to the view of a job. Views lack them by default, because viewers must not see them."""
    return replace(info, arguments=job_arguments(job.spec))


def with_outcome(state: Tables, job: Job, info: JobInfo) -> JobInfo:
    """Add the result or the traceback to the view of a job that makes one call."""
    if not (info.ended and info.function) or info.is_map or job.expired:
        return info
    spec = job.spec.groups[0]
    rows = [row for _, row in state.results.of_group(job.uid, spec.name)]
    if rows and info.state == "succeeded" and rows[-1].results:
        return replace(info, result=task_result(spec, decode_results(rows[-1].results), 0))
    if rows and info.state == "failed" and rows[-1].exception:
        return replace(info, traceback=texts.traceback_text(decode_exception(rows[-1].exception)))
    return info


def task_result(spec: GroupSpec, results: Sequence[Result], position: int) -> str:
    """Describe one of the results of a row."""
    if not spec.show_values or not isinstance(spec.work, Python) or position >= len(results):
        return ""
    return texts.result_text(results[position])


class TaskValues:
    """The texts for the tasks of one group. It decodes each row of results only once."""

    def __init__(self, state: Tables, job: Job, group: Group) -> None:
        self._job, self._group, self._spec = job, group, group_spec(job, group)
        self._steps = state.steps.of(job.uid).steps
        self._results: dict[bytes, Sequence[Result]] = {}

    def items(self, start: int, stop: int) -> list[str]:
        """Return `TaskInfo.item` for the tasks [start, stop), unless their items are in pages."""
        job, spec = self._job.spec, self._spec
        if self._group.steps:
            steps = map(self._steps.get, self._group.steps[start:stop])
            return [step.spec.arguments or "" if step else "" for step in steps]
        if job.is_call or job.durable or not spec.items:
            return [job_arguments(job)] * (stop - start)
        return [shown_item(job, spec, item) for item in _decode_items(items_slice(spec.items, start, stop))]

    def result(self, index: int, row: ResultRow | None) -> str:
        """Return `TaskInfo.result` for a task that has succeeded."""
        if self._group.steps:
            step = self._steps.get(self._group.steps[index])
            return step_result(step, show_values=True) if step else ""
        if row is None or not row.results:
            return ""
        if row.results not in self._results:
            self._results[row.results] = decode_results(row.results)
        return task_result(self._spec, self._results[row.results], index - row.start)


def shown_item(job: JobSpec, spec: GroupSpec, item: Raw) -> str:
    """Describe the item of a task of a map or of a command."""
    if job.is_call or job.durable:
        return job_arguments(job)
    if not spec.show_values:
        return ""
    if isinstance(spec.work, Python):
        return texts.item_text(job.parameters, item)
    if isinstance(spec.work, Command) and not has_more_values(item):
        with suppress(ValueError):
            return masked_text(item_text(item)[: texts.SEARCHED_CHARS])[:TEXT_CHARS_MAX]
    return ""
