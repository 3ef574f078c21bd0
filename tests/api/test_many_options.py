"""Calls whose job options all differ, so that each call needs its own job."""

import threading
from collections.abc import Iterator
from typing import Any

import pytest

import tiflow
from tests.support.cluster import SLOWDOWN, Cluster, eventually
from tiflow.client.calls import job, link, queue, runner
from tiflow.rpc import api

pytestmark = pytest.mark.tier(2)

LONG_S = 60 * SLOWDOWN
absolute = tiflow.task("builtins:abs")


@pytest.fixture
def client(cluster: Cluster) -> Iterator[tiflow.Client]:
    with tiflow.connect(cluster.master_addrs) as client:
        yield client
        client.close(cancel=True)


def test_a_finished_job_is_closed_before_further_jobs_are_created(client: tiflow.Client, monkeypatch):
    monkeypatch.setattr(link, "SENDERS_MAX", 1)
    monkeypatch.setattr(queue, "LANES_MAX", 1)
    step, submitted, open_jobs = job.CallsJob.step, threading.Event(), []

    def step_and_wait(self: job.CallsJob) -> None:
        assert submitted.wait(LONG_S)
        step(self)
        eventually(lambda: not self.has_calls(), within_s=60)
        open_jobs.append(sum(not one._is_sealed for one in self._link.live_jobs()))

    monkeypatch.setattr(job.CallsJob, "step", step_and_wait)
    futures = [absolute.options(labels={"n": str(number)}).submit(-number) for number in range(5)]
    submitted.set()

    assert tiflow.gather(futures, LONG_S) == list(range(5))
    assert max(open_jobs) == 1


def test_many_jobs_keep_their_leases_with_few_requests_and_say_why_they_wait(client, monkeypatch, capsys):
    call, renewals = link.Link.call, []

    def record(self: link.Link, request: Any) -> Any:
        reply = call(self, request)
        if isinstance(request, api.RenewClient):
            renewals.append(request)
        return reply

    monkeypatch.setattr(link.Link, "call", record)
    monkeypatch.setattr(link, "SENDERS_MAX", 1)
    monkeypatch.setattr(job, "RENEWED_ALONE_MAX", 1)
    monkeypatch.setattr(runner, "CLIENT_TTL_S", 5 * SLOWDOWN)
    absolute.submit(0).result(LONG_S)  # the oldest job is idle
    waiting = absolute.options(selectors=["no=where"])
    futures = [waiting.options(labels={"n": str(number)}).submit(number) for number in range(5)]

    # A lease lasts for four renewals.
    eventually(lambda: sum(len(request.others) == 6 for request in renewals) > 5, within_s=60)
    assert not any(future.done() for future in futures)
    assert "no=where" in capsys.readouterr().err
