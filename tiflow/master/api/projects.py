"""The handlers of the requests about projects."""

from collections.abc import Sequence

from tiflow.master.blobs.replicator import BlobReplicator
from tiflow.master.context import Context
from tiflow.rpc import api
from tiflow.sched.state.commands import DeleteProject, SetProject
from tiflow.sched.state.commit import State
from tiflow.sched.state.quota import data_quota, memory_quota
from tiflow.security.principal import Caller
from tiflow.spec.model import DEFAULT_PROJECT
from tiflow.spec.views import ProjectInfo


class ProjectService:
    def __init__(self, context: Context) -> None:
        self._context = context
        self._proposer = context.proposer

    async def set_project(self, request: api.SetProject, caller: Caller) -> ProjectInfo:
        leader = self._context.leader
        await self._proposer.propose(changed(await self._context.read(), request))
        leader.wake()
        return project_info(self._context.state, request.name, leader.blobs)

    async def list_projects(self, request: api.ListProjects, caller: Caller) -> Sequence[ProjectInfo]:
        state, leader = await self._context.read(), self._context.reading_leader
        return [
            one for one in list_projects(state, leader.blobs if leader else None) if caller.principal.sees(one.name)
        ]

    async def delete_project(self, request: api.DeleteProject, caller: Caller) -> None:
        await self._proposer.propose(DeleteProject(request.name))


def project_info(state: State, name: str, blobs: BlobReplicator | None) -> ProjectInfo:
    """Return the quotas of a project and its usage. `blobs` is None on a follower."""
    project, usage = state.project(name), state.usage_of(name)
    blob_bytes = blobs.census.project_bytes(name) if blobs else None
    return ProjectInfo(
        name=name,
        slots_max=project.slots_max,
        tasks_max=project.tasks_max,
        jobs_max=project.jobs_max,
        weight=project.weight,
        running=usage.running,
        waiting=usage.waiting,
        jobs=usage.jobs,
        data_bytes_max=project.data_bytes_max,
        data_quota_bytes=data_quota(state, name),
        data_bytes=None if blob_bytes is None else blob_bytes + usage.file_bytes,
        memory_bytes_max=project.memory_bytes_max,
        memory_quota_bytes=memory_quota(state, name),
        memory_bytes=usage.memory_bytes,
    )


def list_projects(state: State, blobs: BlobReplicator | None) -> tuple[ProjectInfo, ...]:
    """Return projects by name: the default one, those that were set, and deleted ones that still have tasks."""
    active = (name for name, usage in state.usage.items() if usage.jobs)
    return tuple(project_info(state, name, blobs) for name in sorted({DEFAULT_PROJECT, *state.projects, *active}))


def changed(state: State, request: api.SetProject) -> SetProject:
    """Return the command for a request. Fields that the request does not set keep their values."""
    known = state.project(request.name)
    fields = ("slots_max", "tasks_max", "jobs_max", "weight", "data_bytes_max", "memory_bytes_max")
    given = {name: getattr(request, name) for name in fields}
    return SetProject(
        request.name, **{name: getattr(known, name) if value is None else value for name, value in given.items()}
    )
