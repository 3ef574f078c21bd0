"""Starts the functions of apps with JSON arguments, and reads their JSON results."""

from typing import Any

from msgspec import Raw
from msgspec.structs import asdict

from tiflow.base.values import parse_duration_ms
from tiflow.rpc import api
from tiflow.views.records import JobInfo
from tiflow.web import jobs
from tiflow.web.engine import Job, job_view
from tiflow.web.errors import Unimplemented
from tiflow.web.results import single_result
from tiflow.web.route import Call, Parameters


class Start(Parameters, frozen=True, kw_only=False):
    """`args` is an array and `kwargs` an object. `options` are those of any call, such as `id` or `retries`."""

    args: Raw = Raw(b"[]")  # as text, so that no number is rounded
    kwargs: Raw = Raw(b"{}")
    options: dict[str, Any] = {}


class JobWithResult(Job, frozen=True):
    """A job with its result. `result` counts only if `state` is succeeded and `result_error` is empty."""

    result: Any = None
    result_error: str = ""


async def start_call(call: Call, function: str, start: Start) -> JobInfo:
    raise Unimplemented("functions cannot be started by name yet")


async def get_result(call: Call) -> JobWithResult:
    await jobs.wait_for_end(call, call.path["id"], 0, _wait_ms(call))
    return await _with_result(call, await call.ask(api.GetJob(call.path["id"])))


def _wait_ms(call: Call) -> int:
    return parse_duration_ms(call.query.wait, "wait", 0, jobs.WAIT_MS_MAX)


async def _with_result(call: Call, job: JobInfo) -> JobWithResult:
    value, problem = await single_result(call, job)
    return JobWithResult(**asdict(job_view(job)), result=value, result_error=problem)
