"""Calls whose job options all differ, so that each call needs its own job."""

from collections.abc import Iterator
from typing import Any

import pytest

import tiflow
from tests.support.cluster import SLOWDOWN, Cluster, eventually
from tiflow.client.calls import link, queue, runner
from tiflow.rpc import api

pytestmark = pytest.mark.tier(2)

LONG_S = 60 * SLOWDOWN
absolute = tiflow.task("builtins:abs")


@pytest.fixture
def client(cluster: Cluster) -> Iterator[tiflow.Client]:
    with tiflow.connect(cluster.master_addrs) as client:
        yield client
        client.close(cancel=True)


def test_the_jobs_of_lanes_that_were_pushed_out_end(client: tiflow.Client, monkeypatch):
    monkeypatch.setattr(queue, "LANES_MAX", 1)

    futures: list[Any] = [absolute.options(labels={"n": str(number)}).submit(-number) for number in range(5)]

    assert tiflow.gather(futures, LONG_S) == list(range(5))
    eventually(lambda: [client.job(future.job.id).info().ended for future in futures] == [True] * 4 + [False])


def test_many_jobs_keep_their_lease_with_few_messages_and_say_why_they_wait(client, monkeypatch, capsys):
    send, renewals = link.Link._send, []

    def record(self: link.Link, stream: Any, message: api.SubmitCalls) -> None:
        if message == api.SubmitCalls():
            renewals.append(message)
        send(self, stream, message)

    monkeypatch.setattr(link.Link, "_send", record)
    monkeypatch.setattr(runner, "CLIENT_TTL_S", 5 * SLOWDOWN)
    absolute.submit(0).result(LONG_S)  # the oldest job is idle
    waiting = absolute.options(selectors=["no=where"])
    futures = [waiting.options(labels={"n": str(number)}).submit(number) for number in range(5)]

    # These renewals take longer than one lease.
    eventually(lambda: len(renewals) > max(5, 3 * SLOWDOWN), within_s=60 * SLOWDOWN)
    assert not any(future.done() for future in futures)
    assert "no=where" in capsys.readouterr().err
