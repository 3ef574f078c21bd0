"""Request handlers for projects."""

import asyncio
from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import partial

from tiflow.daemon.tasks import Scope
from tiflow.errors import FailedPrecondition, NotFound, TiflowError, Unavailable
from tiflow.master.api.jobs import JobService
from tiflow.master.archive.archive import Archive
from tiflow.master.archive.mirror import Mirror
from tiflow.master.blobs.replicator import BlobReplicator
from tiflow.master.context import Context
from tiflow.meta.queries import History
from tiflow.rpc import api
from tiflow.sched.state.commands import DeleteProject, SetProject
from tiflow.sched.state.commit import State
from tiflow.sched.state.quota import data_quota, memory_quota
from tiflow.security.principal import Caller
from tiflow.spec import names
from tiflow.spec.model import DEFAULT_PROJECT
from tiflow.views.records import ProjectInfo


class ProjectService:
    def __init__(self, context: Context, jobs: JobService) -> None:
        self._context = context
        self._proposer = context.proposer
        self._jobs = jobs
        self._scope = Scope("deletions of projects")
        self._deletions: dict[str, asyncio.Task[None]] = {}  #: by project, while its jobs are being deleted

    async def set_project(self, request: api.SetProject, caller: Caller) -> ProjectInfo:
        leader = self._context.leader
        await self._proposer.propose(changed(await self._context.read(), request))
        leader.wake()
        return project_info(self._context.state, request.name, leader.blobs)

    async def list_projects(self, request: api.ListProjects, caller: Caller) -> Sequence[ProjectInfo]:
        state, leader = await self._context.read(), self._context.reading_leader
        blobs = leader.blobs if leader else None
        return [one for one in list_projects(state, blobs) if caller.principal.sees(one.name)]

    async def delete_project(self, request: api.DeleteProject, caller: Caller) -> None:
        name, leader = request.name, self._context.leader
        self._check_no_configured_token(name)
        await self._proposer.propose(DeleteProject(name))
        if name == DEFAULT_PROJECT:
            return
        leader.dispatcher.send_access()
        self._context.authenticator.end_invalid()
        leader.blobs.end_leases(name)
        # deleting many jobs can outlast the caller's timeout, so a repeated request joins the running deletion
        if name not in self._deletions:
            deletion = self._scope.spawn_contained(self._delete_jobs(name, caller), expected=(TiflowError,))
            deletion.add_done_callback(lambda _: self._deletions.pop(name))
            self._deletions[name] = deletion
        await asyncio.shield(self._deletions[name])

    def _check_no_configured_token(self, project: str) -> None:
        """Commands cannot change a token in the settings, so it would stay valid for a new project with this name."""
        for token in self._context.identity.configured:
            is_valid = not self._context.authenticator.tokens[token.id].revoked_at_ms
            if is_valid and project in token.projects and project != DEFAULT_PROJECT:
                raise FailedPrecondition(
                    f"project {project}: the token {token.name} in the masters' settings refers to it; remove the "
                    f"project from that token, or run `tiflow token revoke {token.id}`"
                )

    async def _delete_jobs(self, project: str, caller: Caller) -> None:
        """Delete the ended jobs of a deleted project, and free its name. Jobs move from the state to the archive and
        then to the metadata database, so this order misses none."""
        state, archive = self._context.state, self._context.archive
        if archive is None:
            raise Unavailable("this master is no longer the leader; try again")
        in_state = [(job.id, job.uid) for job in state.jobs.values() if job.spec.project == project]
        await self._delete(in_state, caller)
        if archive.has_jobs:
            await self._delete_stored(archive, project, caller)
        if archive.mirror_of_expired is not None:
            await self._delete_stored(archive.mirror_of_expired, project, caller)
        # the state reserves the ids of archived jobs, even if the archive has lost them
        reserved = self._context.state.archived_jobs.uids
        await self._delete([(id, 0) for id in reserved if names.project_in(id) == project], caller)
        await self._proposer.propose(DeleteProject(project, has_no_jobs=True))
        if project in self._context.state.access.deleting_projects:
            raise Unavailable(f"a job of project {project} was changed during its deletion; try again")

    async def _delete_stored(self, store: Archive | Mirror, project: str, caller: Caller) -> None:
        last = ("", 0)
        while jobs := await store.read(partial(History.ended_in, project=project, after=last)):
            await self._delete(jobs, caller)
            last = jobs[-1]

    async def _delete(self, jobs: Iterable[tuple[str, int]], caller: Caller) -> None:
        for id, uid in jobs:
            with suppress(NotFound):
                await self._jobs.delete_job(api.DeleteJob(id, uid), caller)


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
        jobs=usage.jobs - usage.follow_ups,
        data_bytes_max=project.data_bytes_max,
        data_quota_bytes=data_quota(state, name),
        data_bytes=blob_bytes,
        memory_bytes_max=project.memory_bytes_max,
        memory_quota_bytes=memory_quota(state, name),
        memory_bytes=usage.memory_bytes,
    )


def list_projects(state: State, blobs: BlobReplicator | None) -> tuple[ProjectInfo, ...]:
    """Return the default project, the configured projects, and deleted projects that still have tasks, by name."""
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
