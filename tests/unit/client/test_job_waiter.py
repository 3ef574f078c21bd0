"""What it costs to wait for many jobs that end one after another."""

import threading
from collections import Counter
from concurrent.futures import wait
from typing import Any

import pytest

from tiflow.client.cluster import job_waiter
from tiflow.client.cluster.job_waiter import JobWaiter
from tiflow.rpc.api.jobs import ENDED_JOBS_MAX, GetResults, WaitJobs
from tiflow.views.records import JobInfo

JOBS = 1_000


class Masters:
    """Job N ends after N times `gap_s`. This also replaces the module `time`, and only waits advance its clock."""

    outage = None

    def __init__(self, gap_s: float) -> None:
        self.gap_s, self.now_s = gap_s, 0.0
        self.calls = Counter[str]()
        self.has_all_jobs = threading.Event()

    def monotonic(self) -> float:
        return self.now_s

    def sleep(self, seconds: float) -> None:
        self.calls["sleep"] += 1
        self.now_s += seconds

    def call(self, request: WaitJobs | GetResults, wait: object) -> Any:
        self.has_all_jobs.wait()
        self.calls[type(request).__name__] += 1
        if isinstance(request, GetResults):
            return dict.fromkeys(request.uids, b"known")
        self.now_s = max(self.now_s, min(request.uids) * self.gap_s)
        ended = [uid for uid in request.uids if uid * self.gap_s <= self.now_s]
        return [JobInfo(uid=uid, state="succeeded") for uid in ended[:ENDED_JOBS_MAX]]


def wait_for_all(masters: Any, monkeypatch: pytest.MonkeyPatch) -> list[bytes | None]:
    """Return what each job was given as its result. With None, a job needs its own request."""
    monkeypatch.setattr(job_waiter, "time", masters)
    waiter = JobWaiter(masters)
    futures = [waiter.add(uid, lambda encoded, _: encoded) for uid in range(1, JOBS + 1)]
    masters.has_all_jobs.set()
    assert not wait(futures, 60).not_done
    return [future.result() for future in futures]


def test_jobs_that_end_one_after_another_share_requests(monkeypatch: pytest.MonkeyPatch):
    masters = Masters(gap_s=0.002)

    results = wait_for_all(masters, monkeypatch)

    assert masters.calls["WaitJobs"] < JOBS / 5
    assert results.count(None) < JOBS / 5
    assert masters.now_s < JOBS * masters.gap_s + 0.001  # the last job is not late


def test_a_full_reply_is_followed_by_no_pause(monkeypatch: pytest.MonkeyPatch):
    masters = Masters(gap_s=0)

    wait_for_all(masters, monkeypatch)

    assert masters.calls["sleep"] <= 1  # the first request may have named only a few jobs
