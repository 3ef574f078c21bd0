"""Progress of a job on stderr."""

from types import SimpleNamespace
from typing import Any

import pytest

from tiflow.client.display import progress
from tiflow.views.job_status import JobStatus
from tiflow.views.records import GroupProgress, JobInfo, MemberInfo


def running(status: dict[str, Any], *workers: MemberInfo, state: str = "running") -> JobInfo:
    members = (MemberInfo("master", state, 1, status=status), *workers)
    groups = (GroupProgress("g", total=2, running=1, waiting=1),)
    reported = JobStatus.parse(status).progress if state == "running" else None
    return JobInfo("j", state="running", type="replicate", groups=groups, members=members, progress=reported)


def test_messages_are_printed_once_and_lines_become_rare(capsys, monkeypatch: pytest.MonkeyPatch):
    now_s = 0
    monkeypatch.setattr(progress, "time", SimpleNamespace(monotonic=lambda: now_s))
    copying = {"summary": "2 tables", "progress": {"done": 250, "total": 1_000, "unit": "rows", "left_s": 80.2}}
    waits = {"waiting": ["stopped at\nDROP \x1b[2J"]}

    def updates():
        nonlocal now_s
        yield from (running(waits), running({}), running(waits))
        yield from [running({}, MemberInfo("part", "waiting", 4, error="KeyError: 'x'"))] * 2
        now_s = 5
        yield running(copying)
        now_s = 10
        yield running(copying | waits, state="waiting")
        while (now_s := now_s + 1) < 3_600:
            yield running({"summary": "following"})
        yield running(waits)

    progress.follow(updates())

    lines = capsys.readouterr().err.splitlines()
    assert lines[:5] == [
        "waiting: stopped at",
        r"  DROP \u001b[2J",
        "part is retried (attempt 4): KeyError: 'x'",
        "running: 250 of 1,000 rows (25%), about 1m20s left; 2 tables",
        "running: 1 running, 1 waiting",
    ]
    assert 60 < lines.count("running: following") < 100
    assert lines.count("waiting: stopped at") == 2


@pytest.mark.parametrize(
    "status",
    [
        {"summary": 7, "progress": "half", "waiting": "text"},
        {"summary": b"x", "progress": {"done": 1}, "waiting": [None]},
        {"progress": {"done": float("nan"), "total": 1}, "waiting": [" "]},
        {"progress": {"done": 1, "total": 2, "left_s": float("inf")}, "waiting": 3},
        {"progress": {"done": -1, "total": 2}},
        {"progress": {1: 2}},
    ],
)
def test_values_of_another_shape_are_ignored(status: dict[str, Any]):
    assert JobStatus.parse(status) == JobStatus()
