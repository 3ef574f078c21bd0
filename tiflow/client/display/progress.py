"""Progress of a job on stderr: a bar on a terminal, otherwise a line every few seconds."""

import sys
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING

from tiflow.client.display.progress_bar import ProgressBar
from tiflow.errors import escape

if TYPE_CHECKING:
    from tiflow.views.records import JobInfo

LINE_EVERY_S = 4.9  #: a little less than the time between two updates of a job that does not change
IDLE_S = 3.0  #: time without a running task after which the reason is shown
PREPARING_S = 0.1  #: minimum time before and between questions about what executors prepare
RATE_OVER_S = 3.0


def follow(updates: "Iterable[JobInfo]", reasons: Callable[[], Sequence[str]]) -> "JobInfo":
    """Show updates until they end. Return the last one.

    Args:
        reasons: Returns why tasks wait. It is called when none has run for a while.
    """
    return _bar(updates, reasons) if sys.stderr.isatty() else _lines(updates, reasons)


class Rate:
    """Rate at which tasks end, averaged over the last few seconds."""

    def __init__(self) -> None:
        self._points: deque[tuple[float, int]] = deque()

    def add(self, now_s: float, ended: int) -> float:
        self._points.append((now_s, ended))
        while now_s - self._points[0][0] > RATE_OVER_S and len(self._points) > 2:
            self._points.popleft()
        first_s, first = self._points[0]
        return (ended - first) / (now_s - first_s) if now_s > first_s else 0.0


def counts(info: "JobInfo") -> str:
    """Format the tasks by state, for example `120 ok, 3 failed, 8 running`. Zeros are left out."""
    if info.durable:  # its function is one task, also while it sleeps
        return f"{info.running} running" if info.running else "no step is running"
    waiting = info.total - _ended(info) - info.running
    named = {
        "ok": info.succeeded,
        "failed": info.failed,
        "canceled": info.canceled,
        "skipped": info.skipped,
        "running": info.running,
        "waiting": waiting,
    }
    return ", ".join(f"{number} {name}" for name, number in named.items() if number) or "no tasks yet"


def how_far(info: "JobInfo") -> str:
    """Return the end of a message about a job that has not ended in time."""
    if info.durable:
        return f" ({info.waiting[0]})" if info.waiting else ""
    return f" ({_ended(info)} of {info.total} tasks have ended)"


def _ended(info: "JobInfo") -> int:
    return info.succeeded + info.failed + info.canceled + info.skipped


def _may_prepare(info: "JobInfo") -> bool:
    """Tasks count as running while their executor prepares them."""
    return bool(info.running) and not (_ended(info) or info.has_members)


class _Idle:
    """Finds out why tasks wait, once none has run for IDLE_S. The tasks of a durable job say nothing about that, so
    it asks about such a job every IDLE_S."""

    def __init__(self, reasons: Callable[[], Sequence[str]]) -> None:
        self._reasons = reasons
        self._since_s = self._asked_s = time.monotonic()
        self._of_members = self._preparation = ""

    def reason(self, info: "JobInfo") -> str:
        now_s = time.monotonic()
        if info.has_members and not info.ended:
            if now_s - self._since_s >= IDLE_S:
                self._since_s, self._of_members = now_s, next(iter(self._reasons()), "")
            return self._of_members
        if info.running or info.ended or _ended(info) == info.total:
            self._since_s = now_s
        if _may_prepare(info):
            if now_s - self._asked_s >= PREPARING_S:
                self._preparation = next((one for one in self._reasons() if one.startswith("executor ")), "")
                self._asked_s = time.monotonic()
            return self._preparation
        return next(iter(self._reasons()), "") if now_s - self._since_s >= IDLE_S else ""


def _lines(updates: "Iterable[JobInfo]", reasons: Callable[[], Sequence[str]]) -> "JobInfo":
    printed_s, idle, info, said = time.monotonic(), _Idle(reasons), None, ""
    for info in updates:
        is_due = time.monotonic() - printed_s >= LINE_EVERY_S
        reason = idle.reason(info) if is_due or (_may_prepare(info) and not said) else ""
        if is_due or reason:
            printed_s, said = time.monotonic(), said or reason
            sys.stderr.write(f"{info.state}: {escape(reason) or counts(info)}\n")
    assert info is not None, "a watch begins with the job as it is"
    return info


def _bar(updates: "Iterable[JobInfo]", reasons: Callable[[], Sequence[str]]) -> "JobInfo":
    rate, idle, info, said = Rate(), _Idle(reasons), None, ""
    with ProgressBar() as bar:
        for info in updates:
            speed = rate.add(time.monotonic(), _ended(info))
            per_s = f", {speed:,.0f}/s" if speed >= 10 else f", {speed:.1f}/s" if speed else ""
            reason = idle.reason(info)
            text = reason if reason and _may_prepare(info) else f"{counts(info)}{per_s}"
            bar.show(_ended(info), info.total, f"{info.state}: {text}")
            if reason not in ("", said):
                bar.say(said := reason)
    assert info is not None, "a watch begins with the job as it is"
    return info
