"""Serves the public gRPC API (tiflow/v1/tiflow.proto), with the standard services for health checks and reflection.

The methods only convert messages. They call the handlers of the REST API, which send ordinary requests through the
`RequestRouter`. So rights, projects, rate limits, the audit log and forwarding are the same in all APIs.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import aclosing, asynccontextmanager
from typing import Any

import grpc
import structlog
from google.protobuf.message import DecodeError
from grpc_health.v1 import health_pb2
from grpc_reflection.v1alpha import reflection, reflection_pb2
from msgspec import Raw, json

from tiflow.daemon.connections import GRPC_AGE_S, HANDSHAKE_S
from tiflow.daemon.tasks import at_most
from tiflow.errors import Internal, InvalidArgument, NotFound, PermissionDenied, Throttled, TiflowError, Unavailable
from tiflow.master.auth.gate import GrpcGate
from tiflow.master.server.metrics import MasterMonitoring
from tiflow.master.server.requests import RequestRouter
from tiflow.rpc import status
from tiflow.rpc.api.cluster import RaftStatus
from tiflow.rpc.api.executors import ListExecutors
from tiflow.rpc.api.jobs import NO_ROWS, CancelJob, GetJob, ListJobs, WatchJob
from tiflow.rpc.api.request import Count
from tiflow.rpc.server import read_request
from tiflow.security import rights
from tiflow.security.principal import Caller
from tiflow.v1 import tiflow_pb2 as v1
from tiflow.views.job_filter import JobFilter, parse_states
from tiflow.views.records import JobInfo
from tiflow.web.handlers import functions, jobs, results
from tiflow.web.route import BODY_BYTES_MAX, Paging, RouteRequest, convert, json_object

HEALTH, REFLECTION = "grpc.health.v1.Health", reflection.SERVICE_NAME
SERVICES = (*(service.full_name for service in v1.DESCRIPTOR.services_by_name.values()), HEALTH, REFLECTION)
JOB_ID_KEY = "tiflow-job-id"  #: key in the trailing metadata for `TiflowError.job_id`
HEALTH_WATCHES_MAX = 1_000
HEALTH_POLL_S = 0.5

log = structlog.get_logger()


class PublicServer(grpc.GenericRpcHandler):  # type: ignore[misc]
    """Serves the public gRPC API, as streams, because gRPC buffers a unary request before its caller is known."""

    def __init__(self, requests: RequestRouter, gate: GrpcGate, monitoring: MasterMonitoring) -> None:
        self._requests = requests
        self._gate = gate
        self._monitoring = monitoring
        self._reflection = reflection.aio.ReflectionServicer(SERVICES)
        self._health_watches = 0
        handlers: dict[str, Callable[[Any, Any], Awaitable[None]]] = {
            "tiflow.v1.Jobs/StartJob": self._method("Jobs/StartJob", v1.StartJobRequest, _start_job),
            "tiflow.v1.Jobs/GetJob": self._method("Jobs/GetJob", v1.GetJobRequest, _get_job),
            "tiflow.v1.Jobs/ListJobs": self._method("Jobs/ListJobs", v1.ListJobsRequest, _list_jobs),
            "tiflow.v1.Jobs/WatchJob": self._method("Jobs/WatchJob", v1.WatchJobRequest, _watch_job),
            "tiflow.v1.Jobs/CancelJob": self._method("Jobs/CancelJob", v1.CancelJobRequest, _cancel_job),
            "tiflow.v1.Cluster/ListExecutors": self._method(
                "Cluster/ListExecutors", v1.ListExecutorsRequest, _list_executors
            ),
            "tiflow.v1.Cluster/ListMasters": self._method(
                "Cluster/ListMasters", v1.ListMastersRequest, _list_masters
            ),
            f"{HEALTH}/Check": self._check_health,
            f"{HEALTH}/Watch": self._watch_health,
            f"{REFLECTION}/ServerReflectionInfo": self._reflect,
        }
        self._handlers = {f"/{path}": grpc.stream_stream_rpc_method_handler(one) for path, one in handlers.items()}

    def service(self, call: Any) -> Any:
        return self._handlers.get(call.method)

    def _method(
        self, name: str, kind: Any, replies: Callable[[RouteRequest, Any], AsyncGenerator[Any, None]]
    ) -> Callable[[Any, Any], Awaitable[None]]:
        async def serve(_: Any, context: Any) -> None:
            async with self._answering(name, context), self._admitted(name, context) as caller:
                request = _parse(kind, await self._requests.limits.of(caller.principal).uploads.read(context))
                call = RouteRequest(self._requests, caller, f"{name}/{caller.project}", {}, None, None, {})
                async with aclosing(replies(call, request)) as parts:
                    async for reply in parts:
                        await context.write(reply.SerializeToString())

        return serve

    @asynccontextmanager
    async def _answering(self, name: str, context: Any) -> AsyncIterator[None]:
        """Count a call, and turn its error into a status."""
        code = "CANCELLED"
        try:
            yield
            code = "OK"
        except TiflowError as error:
            code = error.code
            await status.abort(context, error, [(JOB_ID_KEY, error.job_id)] if error.job_id else [])
        except (grpc.aio.BaseError, asyncio.InvalidStateError):
            pass  # the caller has left
        except Exception as bug:
            code = Internal.code
            log.exception("request_failed", throttle=(name, type(bug)), method=name)
            await status.abort(context, Internal(f"{type(bug).__name__}: {bug}; see the master's log"))
        finally:
            self._monitoring.grpc.requests[name, code] += 1

    @asynccontextmanager
    async def _admitted(self, name: str, context: Any) -> AsyncIterator[Caller]:
        caller = await self._gate.caller(name, context)
        try:
            rights.check(caller.principal, name, rights.right_of(name))
        except PermissionDenied as error:
            self._gate.audit.record(caller.principal, caller.peer, name, error.code)
            raise
        async with self._gate.authenticator.while_valid(caller.principal):
            yield caller

    async def _reflect(self, messages: AsyncIterator[bytes], context: Any) -> None:
        name = "ServerReflection/ServerReflectionInfo"
        async with self._answering(name, context), self._admitted(name, context):
            requests = (_parse(reflection_pb2.ServerReflectionRequest, data) async for data in messages)
            async for reply in self._reflection.ServerReflectionInfo(requests, context):
                await context.write(reply.SerializeToString())

    # ---- health checks, which are open to strangers, like /readyz

    async def _check_health(self, _: Any, context: Any) -> None:
        async with self._answering("Health/Check", context):
            service = await self._health_request(context)
            if service not in ("", *SERVICES):
                raise NotFound(f"service {service[:100]!r} not found; use an empty name")
            await context.write(self._health(service))

    async def _watch_health(self, _: Any, context: Any) -> None:
        async with self._answering("Health/Watch", context):
            service, sent = await self._health_request(context), None
            if self._health_watches >= HEALTH_WATCHES_MAX:
                raise Throttled(f"{HEALTH_WATCHES_MAX} callers are already watching this master's health; use Check")
            self._health_watches += 1
            try:
                async with at_most(GRPC_AGE_S):  # strangers must not keep a connection open forever
                    while True:
                        health = self._health(service)
                        if health != sent:
                            sent = health
                            await context.write(health)
                        await asyncio.sleep(HEALTH_POLL_S)
            finally:
                self._health_watches -= 1
            raise Unavailable(f"a watch ends after {GRPC_AGE_S:.0f} s; call it again")

    async def _health_request(self, context: Any) -> str:
        try:
            async with asyncio.timeout(HANDSHAKE_S):
                data = await read_request(context)
        except TimeoutError:
            raise InvalidArgument("the call has no request") from None
        return str(_parse(health_pb2.HealthCheckRequest, data).service)[:200]

    def _health(self, service: str) -> bytes:
        state = "SERVING" if self._monitoring.readiness()["ready"] else "NOT_SERVING"
        if service not in ("", *SERVICES):
            state = "SERVICE_UNKNOWN"
        return bytes(health_pb2.HealthCheckResponse(status=state).SerializeToString())


def _parse(kind: Any, data: bytes) -> Any:
    # only a start has arguments; parsing many labels would hold the GIL
    bytes_max = BODY_BYTES_MAX if kind is v1.StartJobRequest else 64 << 10
    if len(data) > bytes_max:
        raise InvalidArgument(f"{kind.__name__}: must have at most {bytes_max} bytes, got {len(data)}")
    try:
        return kind.FromString(data)
    except DecodeError as error:
        raise InvalidArgument(f"{kind.__name__}: cannot be parsed ({error})") from None


def _json_value(text: str, name: str) -> Raw:
    try:
        return json.decode(text.encode(), type=Raw)
    except (ValueError, RecursionError) as error:
        raise InvalidArgument(f"{name}: must be valid JSON ({error})") from None


async def _start_job(call: RouteRequest, request: v1.StartJobRequest) -> AsyncGenerator[v1.Job, None]:
    call.headers = {"idempotency-key": request.idempotency_key}
    match request.WhichOneof("work"):
        case "call":
            given = request.call
            call.url_path += f"/{given.function}"  # as in REST, each function has its own idempotency keys
            args = _json_value(given.args_json or "[]", "args_json")
            kwargs = _json_value(given.kwargs_json or "{}", "kwargs_json")
            options = json_object(given.options_json.encode(), "options_json")
            job = await functions.start_call(call, given.function, functions.RawArguments(args, kwargs), options)
        case "job_json":
            job = await jobs.start_tree(call, json_object(request.job_json.encode(), "job_json"), "job_json")
        case _:
            raise InvalidArgument("StartJobRequest: must have call or job_json")
    message = _job(job)
    if job.state == "succeeded":  # the request was repeated
        message.result_error = "read it with GetJob"
    yield message


async def _get_job(call: RouteRequest, request: v1.GetJobRequest) -> AsyncGenerator[v1.Job, None]:
    yield await _with_result(call, await call.ask(GetJob(request.id)))


async def _list_jobs(call: RouteRequest, request: v1.ListJobsRequest) -> AsyncGenerator[v1.ListJobsResponse, None]:
    given = {
        "state": parse_states(request.states, "states"),
        "function": request.function,
        "project": [request.project] if request.project else [],
        "label": [f"{key}={value}" for key, value in request.labels.items()],
    }
    call.query = Paging(page_size=request.page_size, page_token=request.page_token)
    page = await call.ask(ListJobs(call.query.size, call.position(Count, 0), convert(given, JobFilter)))
    token = call.page_token(page.next) if page.next else ""
    yield v1.ListJobsResponse(jobs=map(_job, page.jobs), next_page_token=token, warning=page.warning)


async def _watch_job(call: RouteRequest, request: v1.WatchJobRequest) -> AsyncGenerator[v1.Job, None]:
    job, sent = await call.ask(GetJob(request.id)), None
    while not job.ended:  # wait again if the job is retried immediately
        async with aclosing(call.master.stream(WatchJob(job.id, job.uid, NO_ROWS), call.by)) as updates:
            async for update in updates:
                message = _job(update.job)
                if message != sent and not update.job.ended:
                    sent = message
                    yield message
        job = await call.ask(GetJob(job.id, uid=job.uid))
    yield await _with_result(call, job)


async def _cancel_job(call: RouteRequest, request: v1.CancelJobRequest) -> AsyncGenerator[v1.Job, None]:
    yield _job(await call.ask(CancelJob(request.id, request.reason)))


async def _list_executors(call: RouteRequest, _: Any) -> AsyncGenerator[v1.ListExecutorsResponse, None]:
    executors = await call.ask(ListExecutors())
    yield v1.ListExecutorsResponse(executors=[_same_fields(v1.Executor, one) for one in executors])


async def _list_masters(call: RouteRequest, _: Any) -> AsyncGenerator[v1.ListMastersResponse, None]:
    masters = await call.ask(RaftStatus(all=True))
    yield v1.ListMastersResponse(masters=[_same_fields(v1.Master, one) for one in masters])


async def _with_result(call: RouteRequest, job: JobInfo) -> v1.Job:
    message = _job(job)
    value, message.result_error = await results.single_result(call, job)
    if value is not None:
        message.result_json = bytes(value).decode()
    return message


def _job(job: JobInfo) -> v1.Job:
    progress = _same_fields(v1.Progress, job.progress) if job.progress else None
    tasks = _same_fields(v1.TaskCounts, job)
    message: v1.Job = _same_fields(v1.Job, job, tasks=tasks, progress=progress, result_json="", result_error="")
    return message


def _same_fields(kind: Any, record: object, **others: object) -> Any:
    """Return a message whose fields, except for `others`, are the attributes of a record with the same names."""
    names = kind.DESCRIPTOR.fields_by_name
    return kind(**{name: getattr(record, name) for name in names if name not in others}, **others)
