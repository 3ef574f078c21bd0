"""Shows a job in a notebook: a progress bar that moves, and its errors."""

import threading
import time
from collections.abc import Callable
from html import escape
from importlib import import_module

from tiflow import terminal
from tiflow.errors import Rejected, TiflowError
from tiflow.spec.views import JobInfo

REFRESH_S = 0.5


def show(id: str, info: Callable[[], JobInfo]) -> None:
    """Display a job, and update it in the background until it has ended."""
    output = import_module("IPython.display").display(_view(f"job {id}"), raw=True, display_id=True)

    def follow() -> None:
        shown, ended = None, False
        while not ended:
            try:
                job = info()
                view, ended = _job_view(job), job.ended
            except TiflowError as error:
                view, ended = _view(f"job {id}: {error}"), isinstance(error, Rejected)
            if view != shown:
                output.update(shown := view, raw=True)
            time.sleep(REFRESH_S)

    threading.Thread(target=follow, name="tiflow-notebook", daemon=True).start()


def _job_view(job: JobInfo) -> dict[str, str]:
    ended = job.succeeded + job.failed + job.canceled + job.skipped
    title = f"job {job.id}: {job.state}, {job.succeeded} of {job.total} tasks succeeded, {job.failed} failed"
    return _view(title, *job.waiting, job.error, bar=f'<progress value="{ended}" max="{job.total}"></progress>')


def _view(*lines: str, bar: str = "") -> dict[str, str]:
    text = "\n".join(terminal.escape(line) for line in lines if line)
    return {"text/plain": text, "text/html": f"{bar}<pre>{escape(text)}</pre>"}
