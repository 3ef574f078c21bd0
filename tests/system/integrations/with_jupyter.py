"""Cells in a real Jupyter kernel."""

import os
import queue
import re
import signal
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest
from jupyter_client.manager import start_new_kernel

from tests.support.cluster import SLOWDOWN, Cluster, eventually
from tiflow.client.display.notebook import LIVE_MAX

FIRST_CELL = """
import gc, os, threading, time, weakref
import tiflow

@tiflow.task
def gated(text):
    while not os.path.exists("open"):
        time.sleep(0.01)
    return int(text)

def updaters():
    return sum(thread.name == "tiflow-notebook" for thread in threading.enumerate())

cluster = tiflow.connect()
"""


class Notebook:
    def __init__(self, directory: Path, master_addrs: str) -> None:
        environment = os.environ | {"TIFLOW_MASTER_ADDRS": master_addrs, "IPYTHONDIR": str(directory / ".ipython")}
        self.manager, self.client = start_new_kernel(cwd=str(directory), env=environment)
        self.displays: dict[str, dict[str, str]] = {}  #: id → newest content
        self.gate = directory / "open"

    def run(self, cell: str) -> str:
        """Run a cell, and return the id of its last display, or else its value as text."""
        shown = [""]

        def take(message: dict) -> None:
            self._take(message)
            content = message["content"]
            if message["msg_type"] in ("display_data", "execute_result"):
                shown.append(content.get("transient", {}).get("display_id") or content["data"]["text/plain"])

        request = self.client.execute(cell)
        while True:
            take(message := self.client.get_iopub_msg(timeout=30 * SLOWDOWN))
            if message["parent_header"].get("msg_id") == request and "idle" in message["content"].values():
                return shown[-1]

    def _take(self, message: dict) -> None:
        assert message["msg_type"] != "error", "\n".join(message["content"]["traceback"])
        assert "Traceback" not in message["content"].get("text", "")
        if id := message["content"].get("transient", {}).get("display_id"):
            self.displays[id] = message["content"]["data"]

    def wait_for(self, display: str, pattern: str) -> None:
        """Wait until a display matches, without running a cell."""

        def matches() -> bool:
            with suppress(queue.Empty):
                while True:
                    self._take(self.client.get_iopub_msg(timeout=0))
            assert re.search(pattern, self.displays[display]["text/plain"]), self.displays[display]["text/plain"]
            return True

        eventually(matches, within_s=30)


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with Cluster(masters=1, executors=1) as cluster:
        yield cluster


@pytest.fixture
def notebook(tmp_path: Path, cluster: Cluster) -> Iterator[Notebook]:
    notebook = Notebook(tmp_path, cluster.master_addrs)
    try:
        notebook.run(FIRST_CELL)
        yield notebook
    finally:
        notebook.client.stop_channels()
        notebook.manager.shutdown_kernel(now=True)


def test_tables_follow_the_calls_and_their_threads_end(notebook: Notebook):
    connection = notebook.run("cluster")
    futures = notebook.run("futures = gated.map(['1', '<script>', '3']); futures[2].cancel(force=True); futures")
    future = notebook.run("futures[0]")
    pool = notebook.run("pool = cluster.executor(); pool.submit(abs, futures[0]); pool")
    notebook.wait_for(future, "gated: 0 of 1 ended, 1 running")
    notebook.wait_for(pool, "abs: 0 of 1 ended, 1 waiting")

    notebook.gate.touch()

    counts = "gated: 3 of 3 ended, 1 succeeded, 1 failed, 1 canceled"
    notebook.wait_for(futures, f"{counts}\ngated: ValueError: .*<script>")
    notebook.wait_for(connection, f"{counts}\nabs: 1 of 1 ended")
    assert "&lt;script&gt;" in notebook.displays[futures]["text/html"]
    assert "<script>" not in notebook.displays[futures]["text/html"]
    assert notebook.run("len(cluster._calls.unread.take_lines())") == "1", (
        "a table does not count as reading the error"
    )
    notebook.run("cluster.close()")
    notebook.wait_for(connection, "^cluster .*, closed")
    notebook.wait_for(pool, "^executor, closed\nabs: 1 of 1 ended, 1 succeeded$")
    eventually(lambda: notebook.run("updaters()") == "0")


def test_progress_is_complete_when_the_cell_ends_and_keeps_no_result(notebook: Notebook):
    notebook.gate.touch()

    bar = notebook.run("""
futures = gated.map('123')
first = weakref.ref(futures[0])
assert tiflow.gather(futures, progress=True) == [1, 2, 3]
""")

    assert '<progress value="3" max="3">' in notebook.displays[bar]["text/html"]
    eventually(lambda: notebook.run("futures = None; gc.collect(); first() is None") == "True")
    assert notebook.run("gated.map([])") == "[]"


def test_cells_redefine_tasks_their_helpers_and_classes(notebook: Notebook):
    notebook.run("class Box:\n    size = 1\ndef helper(): return 10")
    notebook.run("@tiflow.task\ndef f(box): return box.size + helper(), box")
    assert notebook.run("f.submit(Box()).result()[0]") == "11"
    notebook.run("def helper(): return 20")
    assert notebook.run("f.submit(Box()).result()[0]") == "21"
    notebook.run("class Box:\n    size = 2")
    assert notebook.run("n, box = f.submit(Box()).result(); n, type(box) is Box") == "(22, True)"
    notebook.run("@tiflow.task\nasync def f(boxes): return type(boxes).__name__")
    assert notebook.run("await f.submit(f.map([1]))") == "'list'"


def test_no_cell_waits_for_a_cluster_that_is_down_and_threads_are_limited(notebook: Notebook, cluster: Cluster):
    notebook.run("future = gated.submit('1'); job = tiflow.command(['sleep', '600']).start()")
    cluster.signal("m1", signal.SIGSTOP)
    try:
        job, future, connection = map(notebook.run, ("job", "future", "cluster"))
        notebook.wait_for(future, "no master answers")
        notebook.wait_for(connection, "no master answers")
    finally:
        cluster.signal("m1", signal.SIGCONT)
    notebook.wait_for(job, "^job .*\n.*: 0 of 1 ended")

    notebook.run(f"for _ in range({LIVE_MAX}): display(cluster)")

    notebook.wait_for(job, "no longer updated")
    eventually(lambda: notebook.run("updaters()") == str(LIVE_MAX))
    notebook.run("job.cancel(); cluster.close(cancel=True)")
    eventually(lambda: notebook.run("updaters()") == "0")
    notebook.run("tiflow.client.display.notebook.SILENCE_S_MAX = 0")
    gone = notebook.run("tiflow.Job(tiflow.connect('127.0.0.1:1', timeout=0.1), 'gone', 1)")
    notebook.wait_for(gone, "^job gone\nUnavailable: .*\nno longer updated")
