"""Projects: the quotas and the weight that a set of jobs shares."""

from tiflow.errors import FailedPrecondition, NotFound, ResourceExhausted
from tiflow.sched.state.commands import DeleteProject, SetProject
from tiflow.sched.state.draft import Draft
from tiflow.sched.state.model import Job, Project
from tiflow.sched.state.quota import CHUNK_BYTES, ROW_BYTES, Level, check_quota
from tiflow.sched.state.tables import Tables
from tiflow.spec.follow_ups import all_specs
from tiflow.spec.model import DEFAULT_PROJECT, JobSpec
from tiflow.spec.steps import Need


def set_project(draft: Draft, command: SetProject) -> Project:
    """Create or change a project, and return it."""
    if command.name not in draft.state.projects and len(draft.state.projects) >= draft.state.limits.projects_max:
        raise ResourceExhausted(f"at most {draft.state.limits.projects_max} projects can exist; delete some")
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
    state = draft.state
    live = state.usage_of(command.name).jobs
    if live and command.name != DEFAULT_PROJECT:
        raise FailedPrecondition(f"project {command.name} has {live} jobs that have not ended; cancel them first")
    if command.name not in state.projects and command.name != DEFAULT_PROJECT:
        raise NotFound(f"project {command.name[:140]} not found; `tiflow project list` lists the projects")
    draft.projects[command.name] = None


def check_rows_fit(draft: Draft, job: Job) -> None:
    """Raise QuotaExceeded if there is no room for the rows with which a request has marked some tasks of a job."""
    chunks = sum(key not in draft.state.ended for key in draft.ended)
    retries = sum(-1 if row is None else 1 for row in draft.retries.values())
    check_quota(draft.state, job.spec.project, Need(CHUNK_BYTES * chunks + ROW_BYTES * retries), Level.DONE)


def check_job_fits(state: Tables, spec: JobSpec, memory_bytes: int = 0, level: Level = Level.SUBMITTED) -> None:
    """Raise QuotaExceeded if the project has no room to run this job, and NotFound if the project does not exist."""
    name = spec.project
    if name not in state.projects and name != DEFAULT_PROJECT:
        raise NotFound(f"project {name[:140]} not found; `tiflow project set {name[:140]}` creates it")
    # the tasks of follow-ups are not checked when they start
    tasks = max(sum(group.count for group in one.groups) for one in all_specs(spec))
    check_quota(state, name, Need(memory_bytes, jobs=1, tasks=tasks), level)
