"""Progress of a long-running job on stderr, from the status of its job master."""

import sys
import time
from collections.abc import Iterable
from contextlib import nullcontext

from tiflow.client.display.progress import LINE_EVERY_S, counts
from tiflow.client.display.progress_bar import ProgressBar
from tiflow.errors import escape
from tiflow.views.job_status import JobStatus
from tiflow.views.records import JobInfo

LINE_EVERY_S_MAX = 60.0  #: the pause between lines grows to this, because the job may run for months
FORGET_S = 60.0  #: a message that was gone for this long is new again; a retry hides one only briefly


def follow_members(updates: Iterable[JobInfo], *, retries: bool = True) -> JobInfo:
    """Show updates from `Client.get` until they end. Return the last one. `retries`: show errors of members."""
    began_s = due_from_s = time.monotonic()
    seen_s: dict[str, float] = {}
    info = None
    with ProgressBar() if sys.stderr.isatty() else nullcontext() as bar:
        say = bar.say if bar else lambda line: sys.stderr.write(f"{escape(line)}\n")
        for info in updates:
            if info.ended:
                continue
            now_s, status = time.monotonic(), JobStatus.of(info)
            messages = [*(_retries(info) if retries else ()), *(f"waiting: {text}" for text in status.waiting)]
            pause_s = min(LINE_EVERY_S_MAX, max(LINE_EVERY_S, (now_s - began_s) / 10))
            if is_due := now_s - due_from_s >= pause_s:
                due_from_s = now_s
                # most reasons of the scheduler last only for a moment
                messages += [reason for reason in info.waiting if reason not in status.waiting][:1]
            seen_s = {text: at_s for text, at_s in seen_s.items() if now_s - at_s < FORGET_S + pause_s}
            for text in messages:
                if text not in seen_s:
                    for line in text.replace("\n", "\n  ").expandtabs().split("\n"):
                        say(line)
                seen_s[text] = now_s
            if bar and (progress := status.progress):
                parts = (progress.estimate, status.summary) if status.summary else (str(progress),)
                bar.show(progress.done, progress.total, "; ".join(filter(None, parts)))
            elif bar:
                bar.show(0, None, _line(info, status))
            elif is_due:
                say(_line(info, status))
    assert info is not None, "a watch begins with the job as it is"
    return info


def _line(info: JobInfo, status: JobStatus) -> str:
    text = "; ".join(str(part) for part in (status.progress, status.summary) if part)
    return f"{info.state}: {text or counts(info)}"


def _retries(info: JobInfo) -> list[str]:
    failed = (one for one in info.members if one.error and one.attempt and one.state != "stuck")
    return [f"{one.name} is retried (attempt {one.attempt}): {one.error.strip()}" for one in failed]
