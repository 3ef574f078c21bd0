"""Progress of a job on stderr."""

from types import SimpleNamespace

import pytest

from tiflow.client.display import progress
from tiflow.views.records import JobInfo, Progress, TaskCounts


def running(reported: Progress | None = None, *preparing: str) -> JobInfo:
    tasks = TaskCounts(total=2, running=1, waiting=1)
    return JobInfo("j", state="running", type="python", tasks=tasks, progress=reported, preparing=preparing)


def test_messages_are_printed_once_and_lines_become_rare(capsys, monkeypatch: pytest.MonkeyPatch):
    now_s = 0
    monkeypatch.setattr(progress, "time", SimpleNamespace(monotonic=lambda: now_s))
    preparing = running(None, "builds the environment\nDROP \x1b[2J")

    def updates():
        nonlocal now_s
        yield from (preparing, running(), preparing)
        now_s = 5
        yield running(Progress(250, 1_000, "2 tables"))
        now_s = 10
        yield running()
        while (now_s := now_s + 1) < 3_600:
            yield running(Progress(7, None))
        yield preparing

    progress.follow(updates())

    lines = capsys.readouterr().err.splitlines()
    assert lines[:4] == [
        "builds the environment",
        r"  DROP \u001b[2J",
        "running: 250 of 1,000 (25%), 2 tables",
        "running: 1 running, 1 waiting",
    ]
    assert 60 < lines.count("running: 7") < 100
    assert lines.count("builds the environment") == 2
