"""The streams in which clients send one request after another."""

import pytest
from h2.connection import H2Connection

from tests.support.cluster import Cluster, eventually
from tiflow.errors import Unauthenticated
from tiflow.rpc import api
from tiflow.spec.model import Command, GroupSpec, JobSpec

pytestmark = pytest.mark.tier(2)

GROUP = GroupSpec("main", Command(("true",)))
NEVER_IDLE = """
from tiflow.master.server import grpc_server
grpc_server.NEXT_REQUEST_S = 600
"""
LOG_FAILED_READS = """
import sys
from tiflow.rpc import server

async def read_request(context, read=server.read_request):
    try:
        return await read(context)
    except BaseException as error:
        print("read has ended:", type(error).__name__, file=sys.stderr, flush=True)
        raise

server.read_request = read_request
"""


def test_a_revoked_token_is_refused_in_a_stream_that_it_has_opened(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("tiflow.rpc.channel.IDLE_S_MAX", 600)
    with Cluster(masters=1, executors=0, patches={"m1": NEVER_IDLE}) as cluster:
        token = cluster.cli("token", "create", "leaver", "--role", "submitter", check=True).stdout.strip()
        admin, masters = cluster.client(), cluster.client(token=token)._masters
        request = api.AddGroups(admin.start(JobSpec("pool", (), open=True)).uid, 1, (GROUP,))
        masters.call(request)
        admin.tokens.revoke(token)

        with monkeypatch.context() as patch:
            patch.delattr(H2Connection, "send_headers")  # so that no other stream can be opened
            with pytest.raises(Unauthenticated, match="was revoked"):
                masters.call(request)


def test_an_idle_stream_ends_quietly_and_without_canceling_its_read():
    """grpcio never frees the memory of a canceled read."""
    with Cluster(masters=1, executors=0, patches={"m1": LOG_FAILED_READS}) as cluster:
        client = cluster.client()
        client.start(JobSpec("first", (GROUP,)))
        eventually(lambda: "read has ended" in cluster.log("m1"))

        client.start(JobSpec("second", (GROUP,)))

        assert "CancelledError" not in cluster.log("m1")
        assert "Traceback" not in cluster.log("m1")
