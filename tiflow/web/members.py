"""Forwards HTTP requests to job masters and workers: /api/v1/jobs/{id}/master/… and
/api/v1/jobs/{id}/workers/{name}/…

Requests to /api/v1/jobs/{id}/… go to the job master too, except for reserved names.

Any master can serve these requests, because its own copy of the state records the executor of each member. If a
member has just moved, the response is 503 for a moment, as if the member were not running.
"""

from collections.abc import Callable
from typing import Final

import grpc
from starlette.requests import Request
from starlette.responses import Response

from tiflow.errors import NotFound, TiflowError, Unavailable
from tiflow.framework.port import BODY_BYTES_MAX, MASTER, MASTER_GROUP, RESERVED_ROUTES
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.rpc.status import from_rpc_error
from tiflow.rpc.to_peers import Channels
from tiflow.sched.state.commit import State
from tiflow.sched.state.model import Job
from tiflow.web.errors import error_response
from tiflow.web.route import read_body

ANSWER_TIMEOUT_S: Final = 30.0
HEADERS_MAX: Final = 64
METHODS: Final = ["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE"]
#: Headers that are not forwarded, because they concern a single connection (RFC 9110, 7.6.1), are set again, are
#: secret, or would grant access to other sites.
_SKIP = frozenset(
    {
        "access-control-allow-origin",
        "authorization",
        "connection",
        "content-length",
        "cookie",
        "date",
        "host",
        "keep-alive",
        "proxy-authorization",
        "server",
        "set-cookie",
        "te",
        "trailer",
        "transfer-encoding",
        "upgrade",
    }
)


class MemberRoutes:
    """Forwards requests to members."""

    def __init__(self, state: Callable[[], State], channels: Channels) -> None:
        self._state = state
        self._channels = channels

    async def __call__(self, request: Request) -> Response:
        try:
            return await self._forward(request)
        except TiflowError as error:
            return error_response(error)

    async def _forward(self, request: Request) -> Response:
        message = pb.AskMemberRequest(
            method=request.method,
            query=request.url.query,
            headers=dict([(key, value) for key, value in request.headers.items() if key not in _SKIP][:HEADERS_MAX]),
        )
        address = route_to_member(self._state(), request.path_params["id"], request.path_params["path"], message)
        message.body = await read_body(request, BODY_BYTES_MAX)
        reply = await ask_member(self._channels, address, message)
        headers = {key: value for key, value in reply.headers.items() if key.lower() not in _SKIP}
        return Response(reply.body, reply.status or 200, headers)


def route_to_member(state: State, job_id: str, path: str, message: pb.AskMemberRequest) -> str:
    """Set the receiver and path of a message. Return the address of its executor. Raises NotFound, Unavailable."""
    job = state.jobs.get(job_id)
    if job is None or not job.spec.framework:
        raise NotFound(
            f"path {path[:128]!r} of job {job_id[:128]} not found: it is not a route in /openapi.json, and there is "
            "no job master that could serve it"
        )
    message.job_uid = job.uid
    message.to, message.path = _target(state, job, path)
    for placement in state.placements_of(job.uid):
        if placement.group == (message.to or MASTER_GROUP):
            return state.executors[placement.executor].address
    member = f"worker {message.to}" if message.to else "the job master"
    raise Unavailable(f"{member} of job {job.id} is not running")


async def ask_member(channels: Channels, address: str, message: pb.AskMemberRequest) -> pb.AskMemberReply:
    try:
        reply: pb.AskMemberReply = await channels.executor(address).AskMember(message, timeout=ANSWER_TIMEOUT_S)
    except grpc.RpcError as failure:
        raise from_rpc_error(failure, write=message.method not in ("GET", "HEAD")) from None
    return reply


def _target(state: State, job: Job, path: str) -> tuple[str, str]:
    """Return the name of the requested member, and the path below it."""
    first, _, rest = path.partition("/")
    if first == "master":
        return MASTER, f"/{rest}"
    if first in RESERVED_ROUTES:
        raise NotFound(f"route {first} not found; the job master serves /api/v1/jobs/{job.id}/master/{path[:128]}")
    if first != "workers" or not rest:
        return MASTER, f"/{path}"
    group, _, rest = rest.partition("/")
    if (job.uid, group) not in state.groups or group == MASTER_GROUP:
        raise NotFound(f"worker {group[:128]} of job {job.id} not found")
    return group, f"/{rest}"
