"""HTTP requests are forwarded to the right member, without the headers that concern only this connection."""

from collections.abc import Sequence
from typing import Any

import grpc
import pytest
from msgspec import json
from starlette.requests import Request
from starlette.responses import Response

from tests.unit.sched.support import Cluster
from tiflow.framework.port import BODY_BYTES_MAX
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.sched.state.commands import Place, PlaceTasks, StartWorkers, SubmitJob
from tiflow.sched.state.model import Placement
from tiflow.spec.model import MASTER_GROUP, Framework, GroupSpec, JobSpec
from tiflow.web.members import MemberRoutes


class Executors:
    """A fake of the channels to executors that records requests."""

    def __init__(self, reply: pb.AskMemberReply | Exception) -> None:
        self.reply = reply
        self.asked: list[tuple[str, pb.AskMemberRequest]] = []

    def executor(self, address: str) -> Any:
        executors = self

        class Stub:
            async def AskMember(self, request: pb.AskMemberRequest, timeout: float) -> pb.AskMemberReply:
                executors.asked.append((address, request))
                if isinstance(executors.reply, Exception):
                    raise executors.reply
                return executors.reply

        return Stub()


class Unreachable(grpc.RpcError):
    def code(self) -> grpc.StatusCode:
        return grpc.StatusCode.UNAVAILABLE

    def details(self) -> str:
        return "failed to connect to all addresses"

    def trailing_metadata(self) -> Sequence[tuple[str, str]]:
        return ()


@pytest.fixture
def cluster() -> Cluster:
    """Job j: the job master runs on a, and the workers many/0 to many/2 on b. The worker `one` waits."""
    cluster = Cluster()
    a, b = cluster.register("a", slots=9), cluster.register("b", slots=9)
    master = GroupSpec(MASTER_GROUP, Framework("t"))
    job = cluster.apply(SubmitJob(JobSpec("j", (master,), open=True), "token", cluster.now_ms))
    cluster.submit("plain")

    def place(group: str, start: int, stop: int, executor: Any) -> Placement:
        found: tuple[Placement, ...] = cluster.apply(
            PlaceTasks((Place(job.uid, group, start, stop, 1, executor.uid, executor.incarnation),))
        )
        return found[0]

    place(MASTER_GROUP, 0, 1, a)
    for name in ("placed", "one"):
        cluster.apply(StartWorkers(job.uid, 1, GroupSpec(name, Framework("t", "w"), 1, (b"\x91\x80",))))
    place("placed", 0, 1, b)
    return cluster


async def ask(
    cluster: Cluster,
    path: str,
    *,
    id: str = "j",
    method: str = "GET",
    query: str = "",
    headers: dict[str, str] | None = None,
    body: bytes = b"",
    executors: Executors | None = None,
) -> tuple[Response, Executors]:
    executors = executors or Executors(pb.AskMemberReply(status=200, body=b"answer"))
    routes = MemberRoutes(lambda: cluster.state, executors)  # type: ignore[arg-type]
    scope = {
        "type": "http",
        "method": method,
        "path": path,
        "query_string": query.encode(),
        "headers": [(key.encode(), value.encode()) for key, value in (headers or {}).items()],
        "path_params": {"id": id, "path": path},
        "server": ("m", 1),
        "scheme": "http",
    }
    sent = [body[at : at + (1 << 20)] for at in range(0, len(body), 1 << 20)] or [b""]

    async def receive() -> dict[str, Any]:
        part = sent.pop(0)
        return {"type": "http.request", "body": part, "more_body": bool(sent)}

    return await routes(Request(scope, receive)), executors


@pytest.mark.parametrize(
    ("path", "address", "to", "below"),
    [
        ("progress", "a:1", "", "/progress"),
        ("", "a:1", "", "/"),
        ("a/b/c", "a:1", "", "/a/b/c"),
        ("workers", "a:1", "", "/workers"),
        ("master/tasks/1", "a:1", "", "/tasks/1"),
        ("master", "a:1", "", "/"),
        ("workers/placed/show/all", "b:1", "placed", "/show/all"),
        ("workers/placed", "b:1", "placed", "/"),
    ],
)
async def test_a_path_selects_its_member(cluster: Cluster, path: str, address: str, to: str, below: str):
    response, executors = await ask(cluster, path, query="x=1", method="POST", body=b"body")

    ((asked, request),) = executors.asked
    assert (asked, request.to, request.path, request.query) == (address, to, below, "x=1")
    assert (request.method, request.body) == ("POST", b"body")
    assert (response.status_code, bytes(response.body)) == (200, b"answer")


@pytest.mark.parametrize(
    ("id", "path", "status", "text"),
    [
        ("nothing", "x", 404, "job nothing not found"),
        ("plain", "x", 404, "path 'x' of job plain not found: it is not a route"),
        ("j", "workers/unknown/x", 404, "worker unknown of job j not found"),
        ("j", "tasks/1", 404, "the job master serves /api/v1/jobs/j/master/tasks/1"),
        ("j", "workers/master/x", 404, "worker master of job j not found"),
        ("j", "workers/one/x", 503, "worker one of job j is not running"),
    ],
)
async def test_the_error_for_a_missing_member_names_it(cluster: Cluster, id: str, path: str, status: int, text: str):
    response, executors = await ask(cluster, path, id=id)

    assert not executors.asked
    assert response.status_code == status
    assert text in json.decode(bytes(response.body))["message"]


async def test_connection_headers_and_secrets_are_not_forwarded(cluster: Cluster):
    reply = pb.AskMemberReply(status=201, headers={"content-type": "x/y", "Connection": "close", "server": "mine"})
    headers = {"accept": "x/y", "authorization": "secret", "cookie": "secret", "host": "m", "x-own": "1"}

    response, executors = await ask(cluster, "x", headers=headers, executors=Executors(reply))

    assert dict(executors.asked[0][1].headers) == {"accept": "x/y", "x-own": "1"}
    assert response.status_code == 201
    assert response.headers["content-type"] == "x/y"
    assert not {"connection", "server"} & set(response.headers)


async def test_a_body_that_is_too_large_is_refused(cluster: Cluster):
    response, executors = await ask(cluster, "x", method="PUT", body=bytes(BODY_BYTES_MAX + 1))

    assert response.status_code == 413
    assert not executors.asked


async def test_an_unreachable_executor_results_in_a_503(cluster: Cluster):
    response, _ = await ask(cluster, "x", executors=Executors(Unreachable()))

    assert response.status_code == 503
