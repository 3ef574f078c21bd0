"""Errors as HTTP responses."""

from contextvars import ContextVar

from msgspec import UNSET, Struct, UnsetType, json
from starlette.responses import Response

from tiflow.errors import InvalidArgument, NotLeader, TiflowError

request_id: ContextVar[str] = ContextVar("request_id", default="")
MESSAGE_CHARS_MAX = 2_000


class Error(Struct, frozen=True):
    """The body of every response with a status of 400 or more."""

    code: str
    message: str
    request_id: str
    job_id: str | UnsetType = UNSET  #: set if the request may have started this job


class TooLarge(InvalidArgument):
    http_status = 413


class NotJson(InvalidArgument):
    http_status = 415


class Gone(TiflowError):
    code, http_status = "GONE", 410


class Unimplemented(TiflowError):
    code, http_status = "UNIMPLEMENTED", 501


class WrongMethod(Unimplemented):
    http_status = 405


def error_response(error: TiflowError) -> Response:
    message = str(error)[:MESSAGE_CHARS_MAX].encode(errors="replace").decode()
    if isinstance(error, NotLeader) and not error.leader:
        message += "; GET /api/v1/raft shows the cause, and most reads work with consistency=stale"
    body = Error(error.code, message, request_id.get(), error.job_id or UNSET)
    headers = {"retry-after": "1"} if error.http_status in (429, 503) else {}
    if error.http_status == 401:
        headers["www-authenticate"] = "Bearer"
    return Response(json.encode(body), error.http_status, headers, "application/json")
