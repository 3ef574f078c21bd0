"""Text that several job commands print."""

from tiflow.base.text import elided
from tiflow.cli.common.output import is_wide, plural, span, when
from tiflow.errors import escape
from tiflow.spec.names import bare
from tiflow.views.records import Acknowledged, JobInfo, Progress, RunInfo

CELL_CHARS = 80
_OUTCOMES = {"succeeded": "succeeded", "failed": "failed", "canceled": "was canceled"}


def input_verdict(info: JobInfo) -> str:
    """Say which job among its arguments has kept a job from running, and what to do."""
    project = info.id.removesuffix(bare(info.id))
    source = project + info.failed_input
    return (
        f"job {info.id} did not run, because its input {source} had not succeeded; "
        f"once {source} has succeeded, run `tiflow job retry {info.id}`"
    )


def verdict(info: JobInfo) -> str:
    """Return one sentence about how a job has ended."""
    outcome = f"job {info.id} {_OUTCOMES.get(info.state, f'is {info.state}')}"
    if info.is_workflow or info.total == 1:  # steps come and go, so their number is not meaningful
        outcome += f" after {took(info)}"
        if info.state == "failed" and info.error:
            outcome += f": {info.error.strip()}"
        return outcome
    if not info.total:
        return f"{outcome}: it had no tasks"
    parts = [f"{info.succeeded} of {plural(info.total, 'task')} succeeded"]
    others = {"failed": info.failed, "canceled": info.canceled, "skipped": info.skipped}
    parts += [f"{count} {state}" for state, count in others.items() if count]
    return f"{outcome}: {', '.join(parts)} in {took(info)}"


def percent(job: JobInfo) -> str:
    """Return the share of the tasks that succeeded."""
    return f"{100 * job.succeeded // job.total}%" if job.total else "-"


def short_progress(progress: Progress) -> str:
    """Format progress, for example as ` 25% 250/1000`. Fractions are left out."""
    if progress.percent is None:
        return f"   - {progress.done:.0f}"
    return f"{progress.percent:>3}% {progress.done:.0f}/{progress.total:.0f}"


def short_reason(job: JobInfo) -> str:
    """Return in a few words what the tasks of a job wait for."""
    reasons = [one.waits_for for one in job.explanations] or job.waiting
    return "; ".join(reasons).partition("\n")[0]


def took(info: JobInfo | RunInfo) -> str:
    if info.ended_at_ms is None or not info.submitted_at_ms:
        return "-"
    return span((info.ended_at_ms - info.submitted_at_ms) / 1_000)


def cell(value: object) -> str:
    return cell_text(value if isinstance(value, str) else repr(value))


def long_cell(text: str) -> str:
    """Return a table cell that is shortened unless -o wide is given, or "-" if the text is empty."""
    return (text if is_wide() else cell_text(text)) or "-"


def item_cell(item: object) -> str:
    """Like `long_cell`, for a whole item. The paths of one job usually differ at their ends, so these stay."""
    if isinstance(item, dict):
        item = ", ".join(f"{key}={value}" for key, value in item.items())
    text = "-" if item in (None, "") else str(item)
    return text if is_wide() else elided(" ".join(text.split()), CELL_CHARS)


def cell_text(text: str) -> str:
    """Shorten text to one line of at most CELL_CHARS characters."""
    text = escape(" ".join(text.split()))
    return text if len(text) <= CELL_CHARS else f"{text[: CELL_CHARS - 1]}…"


def acknowledged_by(info: Acknowledged | None) -> str:
    return f"by {info.by}, {when(info.at_ms)}" if info else ""
