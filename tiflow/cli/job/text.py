"""Text that several job commands print."""

from typing import TYPE_CHECKING

from tiflow.cli.common.output import span
from tiflow.errors import escape

if TYPE_CHECKING:
    from tiflow.cli.common.tasks import Task
    from tiflow.client.results import Result
    from tiflow.views.attempts import Attempt, ErrorGroup
    from tiflow.views.records import JobInfo, TaskInfo

CELL_CHARS = 80


def verdict(info: "JobInfo") -> str:
    if info.long_running:  # its workers come and go, so their number says nothing
        error = f": {info.error.strip()}" if info.state == "failed" and info.error else ""
        return f"job {info.id} is {info.state} after {took(info)}{error}"
    if info.durable:
        return f"job {info.id} is {info.state} after {took(info)}" + f": {info.error.strip()}" * bool(info.error)
    if not info.total:
        return f"job {info.id} is {info.state}: it had no tasks"
    parts = [f"{info.succeeded} of {info.total} tasks succeeded"]
    parts += [f"{info.failed} failed"] if info.failed else []
    parts += [f"{info.canceled} canceled"] if info.canceled else []
    parts += [f"{info.skipped} skipped"] if info.skipped else []
    return f"job {info.id} is {info.state}: {', '.join(parts)} in {took(info)}"


def percent(job: "JobInfo") -> str:
    """Return the share of the tasks that succeeded."""
    total = job.total - job.skipped * (job.state == "succeeded")  # without groups that only run after a failure
    return f"{100 * job.succeeded // total}%" if total else "-"


def short_reason(job: "JobInfo") -> str:
    """Return in a few words what the tasks of a job wait for."""
    reasons = [one.waits_for for one in job.explanations] or job.waiting
    return "; ".join(reasons).partition("\n")[0]


def took(info: "JobInfo") -> str:
    if info.ended_at_ms is None or not info.submitted_at_ms:
        return "-"
    return span((info.ended_at_ms - info.submitted_at_ms) / 1_000)


def task_name(task: "Attempt | ErrorGroup | Result | Task | TaskInfo") -> str:
    return f"{task.group}/{task.index}"


def cell(value: object) -> str:
    return cell_text(value if isinstance(value, str) else repr(value))


def cell_text(text: str) -> str:
    """Shorten text to one line of at most CELL_CHARS characters."""
    text = escape(" ".join(text.split()))
    return text if len(text) <= CELL_CHARS else f"{text[: CELL_CHARS - 1]}…"
