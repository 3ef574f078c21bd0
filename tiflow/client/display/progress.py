"""The progress of a job on stderr: a bar on a terminal, and otherwise a line now and then."""

import time
from collections.abc import Iterable, Iterator

from tiflow.client.display.progress_bar import ProgressBar
from tiflow.errors import escape
from tiflow.views.records import JobInfo

LINE_EVERY_S = 3.0
LINE_EVERY_S_MAX = 60.0  #: the pause between lines grows to this, because a job may run for months
FORGET_S = 60.0  #: a message is printed again after being absent this long; a retry hides a message only briefly


def follow(updates: Iterable[JobInfo]) -> JobInfo:
    """Show one or more results of `Job.info` until they end, and return the last one."""
    began_s = due_from_s = time.monotonic()
    seen_s: dict[str, float] = {}
    info = None
    with ProgressBar() as bar:
        for info in updates:
            done, total, text = _measure(info)
            bar.show(done, total, text)
            if info.ended:
                continue
            now_s = time.monotonic()
            pause_s = min(LINE_EVERY_S_MAX, max(LINE_EVERY_S, (now_s - began_s) / 10))
            is_due = now_s - due_from_s >= pause_s
            # Most reasons for waiting last only a moment, so they are shown only when a line is due.
            is_idle = is_due and not _is_busy(info)
            seen_s = {message: at_s for message, at_s in seen_s.items() if now_s - at_s < FORGET_S + pause_s}
            for message in _messages(info, is_idle):
                if message not in seen_s:
                    bar.say(message)
                seen_s[message] = now_s
            if is_due:
                due_from_s = now_s
                if not bar.is_drawn:
                    bar.say(text)
    assert info is not None, "there is at least one update"
    return info


def counts(info: JobInfo) -> str:
    """Format the tasks by state, for example `120 succeeded, 3 failed, 8 running`. Zeros are left out."""
    if info.is_workflow:  # the function of a workflow is a task, even while it sleeps
        return _step_counts(info)
    named = {
        "succeeded": info.succeeded,
        "failed": info.failed,
        "canceled": info.canceled,
        "skipped": info.skipped,
        "running": info.running,
        "waiting": info.total - _ended(info) - info.running,
    }
    return ", ".join(f"{number:,} {name}" for name, number in named.items() if number) or "no tasks yet"


def _step_counts(info: JobInfo) -> str:
    steps = info.step_counts
    if info.ended:
        return "all steps have ended"
    if steps is None or not steps.total:
        return "no steps yet"
    named = {"running": steps.running, "retrying": steps.retrying, "waiting": steps.waiting}
    unfinished = [f"{number:,} {name}" for name, number in named.items() if number]
    return ", ".join([f"{steps.ended:,} of {steps.total:,} steps ended", *unfinished])


def _is_busy(info: JobInfo) -> bool:
    return info.running > 0 or (info.step_counts is not None and info.step_counts.running > 0)


def how_far(info: JobInfo) -> str:
    """Return a note on the job's progress, for the end of a timeout message."""
    if info.is_workflow:
        return f" ({info.waiting[0]})" if info.waiting else ""
    return f" ({_ended(info)} of {info.total} tasks have ended)"


def _measure(info: JobInfo) -> tuple[float, float | None, str]:
    """Return how much is done, the total if there is one, and a description."""
    text = f"{info.shown_state}: {info.progress or counts(info)}"
    if info.progress:
        return info.progress.done, info.progress.total, text
    if info.explanations and not _is_busy(info):
        text += f"; waits for {info.explanations[0].waits_for}"
    if info.step_counts is not None and info.step_counts.total:
        return info.step_counts.ended, info.step_counts.total, text
    if info.is_workflow:
        return 0, None, text
    return _ended(info), info.total, text


def _messages(info: JobInfo, is_idle: bool) -> Iterator[str]:
    yield from info.preparing
    if info.retrying is not None and info.state == "retrying" and not info.is_map:
        yield f"retrying: {escape(info.retrying.error.strip())}"
    if is_idle and info.waiting and not info.preparing:
        yield f"waiting: {info.waiting[0]}"


def _ended(info: JobInfo) -> int:
    return info.succeeded + info.failed + info.canceled + info.skipped
