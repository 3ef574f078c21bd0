"""Checks the object of a request, which the table of rights names, against the caller."""

from operator import attrgetter
from typing import Any

from msgspec.structs import replace

from tiflow.errors import InvalidArgument, NotFound, PermissionDenied
from tiflow.framework.port import MASTER
from tiflow.master.schedules import find_schedule
from tiflow.master.state_reader import StateReader
from tiflow.rpc import api
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.sched.model import Job
from tiflow.sched.state import State
from tiflow.security.principal import EXECUTOR, Principal
from tiflow.security.rights import Right
from tiflow.spec.model import DEFAULT_PROJECT, MASTER_GROUP, JobSpec


async def check_projects(reader: StateReader, principal: Principal, right: Right, request: Any) -> tuple[Any, int]:
    """Check the request of a caller that is limited to some projects. Raises PermissionDenied and NotFound.

    Returns:
        The request with the caller's default project, and the uid of its job (0: it has none).
    """
    uid = 0
    if right.job or right.uid:
        job = await find_job(reader, field(request, right.job, ""), field(request, right.uid, 0))
        principal.check_sees(job.spec.project, f"job {field(request, right.job, '') or job.uid}")
        uid = job.uid
    if right.schedule:
        state, name = await reader.read(), field(request, right.schedule, "")
        if name in state.schedules or not right.spec:
            principal.check_sees(find_schedule(state, name).spec.project, f"schedule {name}")
    if right.spec:
        request = replace(request, **{right.spec: _in_own_project(principal, getattr(request, right.spec))})
    if waiter := getattr(request, "waiter", None):  # it would get the priority of that job, and free its slot
        waiting = reader.state.job_of(waiter.job_uid)
        if waiting is None or not principal.sees(waiting.spec.project):
            request = replace(request, waiter=None)
    return request, uid


async def find_job(reader: StateReader, id: str, uid: int) -> Job:
    """Return a job by its uid or, if that is 0, by its id. Raises NotFound."""
    if job := reader.state.job_of(uid) if uid else reader.state.jobs.get(id):
        return job
    state = await reader.read()
    if id or not uid:
        return (await reader.find(state, id, uid))[1]
    if job := state.job_of(uid) or (await reader.archived("", uid) or state).job_of(uid):
        return job
    raise NotFound(f"job with uid {uid} not found: it was deleted")


def check_placed(state: State, executor: Principal, request: Any) -> None:
    """Raise PermissionDenied unless the attempt for which an executor calls is placed on it now."""
    holder = getattr(request, "holder", None) or api.Holder("", request.uid, MASTER, request.attempt)
    for row in state.placements_on(state.names.get(executor.name, "")):
        if (row.uid, row.attempt) == (holder.uid, holder.attempt):
            left = (index for index in range(row.start, row.stop) if row.left >> (index - row.start) & 1)
            names = (MASTER if row.group == MASTER_GROUP else f"{row.group}/{index}" for index in left)
            if holder.name in names:
                return
    raise PermissionDenied(
        f"attempt {holder.attempt} of {holder.name[:128] or 'the job master'} of the job with uid {holder.uid} is "
        f"not placed on {executor}"
    )


def check_hello(state: State, executor: Principal, hello: pb.Hello) -> None:
    """Raise PermissionDenied if an executor claims to be another one. With the local key, each could be any."""
    if executor.kind != EXECUTOR or executor.proof != "certificate":
        return
    if hello.name != executor.name:
        raise PermissionDenied(f"name = {hello.name[:128]}: must be the name in the certificate, {executor.name}")
    if (known := state.executors.get(hello.uid)) is not None and known.name != hello.name:
        raise PermissionDenied(
            f"uid {hello.uid} belongs to executor {known.name}; use that name, or an empty data directory"
        )


def field(request: Any, path: str, default: Any) -> Any:
    return attrgetter(path)(request) if path else default


def _in_own_project(principal: Principal, spec: JobSpec) -> JobSpec:
    if spec.project == DEFAULT_PROJECT and not principal.sees(DEFAULT_PROJECT):
        if len(principal.projects) > 1:
            raise InvalidArgument(f"project: is missing; set it to one of {', '.join(principal.projects)}")
        return replace(spec, project=principal.projects[0])
    principal.check_sees(spec.project, f"project = {spec.project[:128]}")
    return spec
