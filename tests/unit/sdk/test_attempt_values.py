"""The values and checkpoints of an attempt on their way to the masters."""

import os
from contextlib import ExitStack
from queue import Queue
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from tiflow.client import connect
from tiflow.errors import Unavailable
from tiflow.exec.agent.actions import Assignment
from tiflow.exec.data import layout
from tiflow.exec.reports.progress import ProgressReader
from tiflow.python import progress, running
from tiflow.rpc.api.published import Publish
from tiflow.rpc.request_timeouts import UNLIMITED, Wait
from tiflow.sdk import attempt_values
from tiflow.sdk.current import CurrentAttempt
from tiflow.spec.model import Python, TaskSpec
from tiflow.spec.published import Author, ValueBatch

AUTHOR = Author("job", 1, "key", 1)


def test_values_and_checkpoints_outlast_an_outage(monkeypatch: pytest.MonkeyPatch):
    """The attempt does nothing after `publish`, as if it waited for a reaction to its value."""
    taken = Queue[ValueBatch]()

    def call(request: Publish, wait: Wait) -> None:
        assert wait is UNLIMITED
        taken.put(request.batch)

    masters = SimpleNamespace(call=call)
    monkeypatch.setattr(
        connect, "client_of_worker", lambda: SimpleNamespace(services=SimpleNamespace(masters=masters))
    )
    monkeypatch.setattr(attempt_values, "PAUSE_S", 0)
    monkeypatch.setattr(running, "attempt_pid", os.getpid())
    with ExitStack() as at_end:
        monkeypatch.setattr(running, "at_end_of_task", lambda: at_end)
        attempt_values.publish(AUTHOR, "link", b"value")
        published = taken.get(timeout=60)
        attempt_values.save(AUTHOR, b"checkpoint")
        saved = taken.get_nowait()

    assert (published.values, saved.checkpoint) == ((("link", b"value"),), b"checkpoint")

    masters.call = Mock(side_effect=Unavailable("no master answered"))
    with pytest.raises(Unavailable, match="needs a network"):
        attempt_values.save(AUTHOR, b"checkpoint")


@pytest.mark.parametrize("is_child", [False, True])
def test_an_attempt_counts_as_alive_only_while_it_waits_for_the_masters(monkeypatch, tmp_path, is_child: bool):
    """A child process may be terminated while it waits, so its heartbeat must not last."""
    sandbox, reader, ages = SimpleNamespace(path=str(tmp_path), uid=None), ProgressReader(), []
    spec = TaskSpec(Python("m:f"), heartbeat_ms=1)
    assignments = {AUTHOR.fence: Assignment(AUTHOR.fence, "job", 1, spec, 0, 1, 1)}

    def note_age(_: object = None, **_options: object) -> None:
        (beat_at,) = reader.beats(sandbox, assignments, now=0.0).values()
        ages.append(-beat_at)

    monkeypatch.setenv(progress.FILE_VARIABLE, layout.progress_path(sandbox.path))
    monkeypatch.setattr(progress, "writer", progress.Writer())
    monkeypatch.setattr(running, "task_spec", spec)
    monkeypatch.setattr(running, "attempt_pid", os.getppid() if is_child else os.getpid())
    monkeypatch.setattr(running, "at_end_of_task", ExitStack)
    monkeypatch.setattr(
        connect,
        "client_of_worker",
        lambda: SimpleNamespace(services=SimpleNamespace(masters=SimpleNamespace(call=note_age))),
    )
    attempt_values.save(AUTHOR, b"checkpoint")
    note_age()

    assert [age > 0 for age in ages] == [is_child, True]


def test_a_thread_that_belongs_to_no_call_of_a_shared_process_is_told_how_to_save(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(running, "is_shared", True)

    with pytest.raises(RuntimeError, match=r"start it with asyncio\.to_thread"):
        CurrentAttempt("job", 1, "key", 1).save(1)
