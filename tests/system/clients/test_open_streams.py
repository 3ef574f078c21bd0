"""The streams in which clients send one request after another."""

import pytest

from tests.support.cluster import Cluster, eventually
from tiflow.errors import Unauthenticated
from tiflow.rpc.duplex import Duplex
from tiflow.spec.model import Command, JobSpec, TaskSpec

pytestmark = pytest.mark.tier(2)

TASK = TaskSpec(Command(("true",)))
LOG_FAILED_READS = """
import sys
from tiflow.master.server.duplex import DuplexServer
from tiflow.rpc.api.request import STREAM_IDLE_S

async def read(*arguments, read=DuplexServer._read):
    try:
        await read(*arguments)
    finally:
        print("read has ended:", sys.exc_info()[0], file=sys.stderr, flush=True)

DuplexServer._read = read
STREAM_IDLE_S = 1
"""


def test_a_revoked_token_is_refused_in_a_stream_that_it_has_opened(monkeypatch: pytest.MonkeyPatch):
    with Cluster(masters=1, executors=0) as cluster:
        token = cluster.cli("token", "create", "leaver", "--role", "submitter", check=True).stdout.strip()
        admin, client = cluster.client(), cluster.client(token=token)
        client.start(JobSpec("first", TASK))
        admin.tokens.revoke(token)

        monkeypatch.setattr(Duplex, "is_reusable", lambda _: True)  # the master may be about to end the stream
        with pytest.raises(Unauthenticated, match="was revoked"):
            client.start(JobSpec("second", TASK))
        assert [job.id for job in admin.jobs()] == ["first"]


def test_an_idle_stream_ends_quietly_and_without_canceling_its_read():
    """grpcio never frees the memory of a canceled read."""
    with Cluster(masters=1, executors=0, patches={"m1": LOG_FAILED_READS}) as cluster:
        client = cluster.client()
        client.start(JobSpec("first", TASK))
        eventually(lambda: "read has ended" in cluster.log("m1"))

        client.start(JobSpec("second", TASK))

        assert "CancelledError" not in cluster.log("m1")
        assert "Traceback" not in cluster.log("m1")
