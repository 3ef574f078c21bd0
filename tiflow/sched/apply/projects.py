"""Projects: the quotas and the weight that a set of jobs shares."""

from msgspec.structs import replace

from tiflow.errors import FailedPrecondition, NotFound, ResourceExhausted
from tiflow.sched.state.commands import DeleteProject, SetProject
from tiflow.sched.state.draft import Draft
from tiflow.sched.state.model import AccessToken, Job, Project
from tiflow.sched.state.quota import CHUNK_BYTES, ROW_BYTES, Level, check_quota
from tiflow.sched.state.tables import Tables
from tiflow.spec.follow_ups import all_specs
from tiflow.spec.model import DEFAULT_PROJECT, JobSpec, Millis
from tiflow.spec.names import project_in
from tiflow.spec.steps import Need


def set_project(draft: Draft, command: SetProject) -> Project:
    """Create or change a project, and return it."""
    if command.name in draft.state.access.deleting_projects:
        raise FailedPrecondition(
            f"project {command.name} was deleted, but some of its jobs are left; finish the deletion with "
            f"`tiflow project delete {command.name}`"
        )
    if command.name not in draft.state.projects and len(draft.state.projects) >= draft.state.bounds.projects_max:
        raise ResourceExhausted(f"at most {draft.state.bounds.projects_max} projects can exist; delete some")
    project = Project(
        command.name,
        command.slots_max,
        command.tasks_max,
        command.jobs_max,
        command.weight,
        mod_revision=draft.state.revision,
        data_bytes_max=command.data_bytes_max,
        memory_bytes_max=command.memory_bytes_max,
    )
    draft.projects[command.name] = project
    return project


def delete_project(draft: Draft, command: DeleteProject) -> None:
    state, name = draft.state, command.name
    if name == DEFAULT_PROJECT:
        draft.projects[name] = None
    elif name in state.access.deleting_projects:
        if command.has_no_jobs and name not in state.summary_of:
            others = tuple(one for one in state.access.deleting_projects if one != name)
            draft.access = replace(draft.access, deleting_projects=others)
    elif name not in state.projects:
        raise NotFound(f"project {name[:140]} not found; `tiflow project list` lists the projects")
    elif not command.has_no_jobs:  # otherwise the command is a late repeat, and this is a new project
        _begin_deletion(draft, name)


def _begin_deletion(draft: Draft, name: str) -> None:
    state, access = draft.state, draft.access
    if live := state.usage_of(name).jobs:
        raise FailedPrecondition(
            f"project {name} has {live} unfinished jobs; cancel them first with "
            f"`tiflow job cancel --all --project {name}` (add `--type notification` for notifications)"
        )
    if name not in access.deleted_projects and len(access.deleted_projects) >= state.bounds.revoked_names_max:
        raise ResourceExhausted(f"at most {state.bounds.revoked_names_max} project names can be deleted")
    draft.projects[name] = None
    draft.schedules.update((key, None) for key, one in state.schedules.items() if one.spec.project == name)
    draft.deleted_schedules.update((key, None) for key in state.deleted_schedules if project_in(key) == name)
    draft.limits.update((id, None) for id, limit in state.limits.items() if limit.project == name)
    draft.starts.update((bucket, None) for bucket in state.starts if bucket[0] in draft.limits)
    draft.apps.update((key, None) for key, app in state.apps.items() if app.project == name)
    draft.submissions.update((client, None) for client in state.submissions if project_in(client) == name)
    draft.joins.update((job_id, None) for job_id in state.joins if project_in(job_id) == name)
    draft.acknowledgements[("project", name, "")] = None
    draft.acknowledgements.update((key, None) for key in state.acknowledgements if project_in(key[1]) == name)
    draft.access = replace(
        access,
        tokens=tuple(_without_project(token, name, state.wall_ms) for token in access.tokens),
        secrets={key: secret for key, secret in access.secrets.items() if not key.startswith(f"{name}/")},
        revoked_revision=state.revision,
        deleted_projects=access.deleted_projects | {name: state.wall_ms},
        deleting_projects=(*access.deleting_projects, name),
    )


def _without_project(token: AccessToken, project: str, wall_ms: Millis) -> AccessToken:
    if project not in token.projects:
        return token
    if others := tuple(one for one in token.projects if one != project):
        return replace(token, projects=others)
    # the token keeps its project, because a token without projects has access to all projects
    return replace(token, revoked_at_ms=token.revoked_at_ms or wall_ms, is_deleted=True)


def check_not_deleted(state: Tables, project: str) -> None:
    """Raise NotFound for a deleted project. A request that was in flight during the deletion must not leave records
    behind for the next project with this name."""
    if project in state.access.deleted_projects and project not in state.projects:
        raise NotFound(f"project {project} not found, because it was deleted")


def check_rows_fit(draft: Draft, job: Job) -> None:
    """Raise QuotaExceeded if the project has no room for the `Ended` and `Retry` rows that this request adds."""
    chunks = sum(key not in draft.state.ended for key in draft.ended)
    retries = sum(-1 if row is None else 1 for row in draft.retries.values())
    check_quota(draft.state, job.spec.project, Need(CHUNK_BYTES * chunks + ROW_BYTES * retries), Level.DONE)


def check_project_exists(state: Tables, name: str) -> None:
    if name not in state.projects and name != DEFAULT_PROJECT:
        raise NotFound(f"project {name[:140]} not found; `tiflow project set {name[:140]}` creates it")


def check_job_fits(state: Tables, spec: JobSpec, memory_bytes: int = 0, level: Level = Level.SUBMITTED) -> None:
    """Raise QuotaExceeded if the project has no room to run this job, and NotFound if the project does not exist."""
    name = spec.project
    check_project_exists(state, name)
    # the tasks of follow-ups are not checked when they start
    tasks = max(sum(group.count for group in one.groups) for one in all_specs(spec))
    check_quota(state, name, Need(memory_bytes, jobs=1, tasks=tasks), level)
