"""Views and changes of projects."""

from tiflow.master.blobs.replicator import Keeper
from tiflow.rpc import api
from tiflow.sched.state.commands import SetProject
from tiflow.sched.state.commit import State
from tiflow.spec.model import DEFAULT_PROJECT
from tiflow.spec.views import ProjectInfo


def project_info(state: State, name: str, blobs: Keeper | None) -> ProjectInfo:
    """Return the quotas of a project and its usage. `blobs` is None on a follower."""
    project, usage = state.project(name), state.usage_of(name)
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
        data_quota_bytes=blobs.quota_bytes(name) if blobs else None,
        data_bytes=blobs.census.project_bytes(name) if blobs else None,
    )


def list_projects(state: State, blobs: Keeper | None) -> tuple[ProjectInfo, ...]:
    """Return projects by name: the default one, those that were set, and deleted ones that still have tasks."""
    return tuple(
        project_info(state, name, blobs) for name in sorted({DEFAULT_PROJECT: None, **state.projects, **state.usage})
    )


def changed(state: State, request: api.SetProject) -> SetProject:
    """Return the command for a request. Fields that the request does not set keep their values."""
    known = state.project(request.name)
    fields = ("slots_max", "tasks_max", "jobs_max", "weight", "data_bytes_max")
    given = {name: getattr(request, name) for name in fields}
    return SetProject(
        request.name, **{name: getattr(known, name) if value is None else value for name, value in given.items()}
    )
