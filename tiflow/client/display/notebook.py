"""Shows jobs, connections, executors and futures in a notebook, as tables that update themselves.

A table is plain HTML without colors or scripts, so it needs no extension and works with any theme. Cells never wait
for the cluster: only the table of a job queries the masters, and it does so in its own thread.
"""

import threading
import time
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future
from html import escape
from importlib import import_module
from typing import Any, NamedTuple

from tiflow import errors
from tiflow.base.startup import if_imported
from tiflow.base.threads import OwnThread
from tiflow.client.display.tally import ROWS_MAX, Row, Tally
from tiflow.errors import OutcomeUnknown, Unavailable
from tiflow.spec.failures import describe
from tiflow.views.records import JobInfo

REFRESH_S = 0.5
LIVE_MAX = 16  #: only this many of the newest tables keep updating, each in its own thread
SILENCE_S_MAX = 300.0  #: time without an answer after which the table of a job is no longer updated
STOPPED = "no longer updated; show it again"
TEXT_MAX = 300  #: characters of a name or a note
COLUMNS = ("", "ended", "", "waiting", "running", "succeeded", "failed", "canceled")


class NotebookTable(NamedTuple):
    title: str
    rows: Sequence[Row] = ()
    notes: Sequence[str] = ()
    is_final: bool = False


def is_active() -> bool:
    """Whether this process is the kernel of a notebook."""
    get_ipython = if_imported("IPython", "get_ipython")
    return get_ipython is not None and hasattr(get_ipython(), "kernel")


def show_job(id: str, info: Callable[[], JobInfo]) -> None:
    last, answered_s = NotebookTable(f"job {id}"), time.monotonic()

    def read() -> NotebookTable:
        nonlocal last, answered_s
        try:
            last, answered_s = _job_table(info()), time.monotonic()
        except (Unavailable, OutcomeUnknown) as error:
            if time.monotonic() > answered_s + SILENCE_S_MAX:
                raise
            return last._replace(notes=[str(error)])
        return last

    _Display(read, last)


def show_calls(title: str, tally: Tally, is_silent: Callable[[], bool], is_closed: Callable[[], bool]) -> "_Display":
    def read() -> NotebookTable:
        was_closed, rows = is_closed(), tally.rows()
        notes = ["no master answers"] if is_silent() else []
        if not was_closed or any(row.ended < row.total for row in rows):
            return NotebookTable(title, rows, notes)
        return NotebookTable(title and f"{title}, closed", rows, notes, is_final=True)

    return _Display(read, read())


def show_futures(futures: Iterable[Future[Any]]) -> "_Display":
    futures = list(futures)
    queues = {one.queue for one in futures if hasattr(one, "queue")}

    def is_silent() -> bool:
        return any(queue.is_silent() for queue in queues)

    return show_calls("", Tally(futures), is_silent, lambda: True)


def _job_table(job: JobInfo) -> NotebookTable:
    rows = [Row("tasks", job.total, job.running, job.succeeded, job.failed, job.canceled + job.skipped)]
    return NotebookTable(f"job {job.id}: {job.shown_state}", rows, [*job.waiting[:ROWS_MAX], job.error], job.ended)


def render(table: NotebookTable) -> dict[str, str]:
    """Return the table as HTML and as text, by MIME type."""
    title = _line(table.title)
    notes = [_line(note) for note in (*table.notes, *(f"{r.name}: {r.error}" for r in table.rows if r.error)) if note]
    lines, body = [title], ""
    for row in table.rows:
        name, ended = _line(row.name), f"{row.ended:,} of {row.total:,}"
        counts = (row.total - row.ended - row.running, row.running, row.succeeded, row.failed, row.canceled)
        states = (f", {count:,} {state}" for count, state in zip(counts, COLUMNS[3:], strict=True) if count)
        lines.append(f"{name}: {ended} ended{''.join(states)}")
        bar = f'<progress value="{row.ended}" max="{row.total}"></progress>'
        body += _cells("td", [escape(name), ended, bar, *(f"{count:,}" for count in counts)])
    html = f"<b>{escape(title)}</b>" if title else ""
    if body:
        html += f'<table style="margin-left: 0">{_cells("th", COLUMNS)}{body}</table>'
    html += "".join(f"<pre>{escape(note)}</pre>" for note in notes)
    html = f'<div class="tex2jax_ignore mathjax_ignore">{html}</div>'  # text between two $ signs is not a formula
    return {"text/plain": "\n".join(filter(None, lines + notes)), "text/html": html}


def _cells(tag: str, cells: Iterable[str]) -> str:
    return "<tr>" + "".join(f"<{tag}>{cell}</{tag}>" for cell in cells) + "</tr>"


def _line(text: str) -> str:
    return errors.escape(text[:TEXT_MAX]) + "…" * (len(text) > TEXT_MAX)


_live: list["_Display"] = []  #: oldest first


class _Display:
    """The output of a cell, which a thread updates until its table is final."""

    def __init__(self, read: Callable[[], NotebookTable], first: NotebookTable) -> None:
        self._read, self._shown, self._lock = read, first, threading.Lock()
        self._output = import_module("IPython.display").display(render(first), raw=True, display_id=True)
        if not first.is_final:
            _live.append(self)
            OwnThread(target=self._follow, name="tiflow-notebook", daemon=True).start()

    def update(self) -> None:
        with self._lock:
            if self._shown.is_final:
                return
            try:
                table = self._read()
            except Exception as error:  # noqa: BLE001  for example, the job was deleted
                table = self._shown._replace(notes=[describe(error), STOPPED], is_final=True)
            if not table.is_final and self not in _live[-LIVE_MAX:]:
                table = table._replace(notes=[*table.notes, STOPPED], is_final=True)
            if table != self._shown:
                self._shown = table
                self._output.update(render(table), raw=True)

    def _follow(self) -> None:
        try:
            while not self._shown.is_final:
                began_s = time.thread_time()
                self.update()
                time.sleep(REFRESH_S + 20 * (time.thread_time() - began_s))  # counting many futures is slow
        finally:
            _live.remove(self)
