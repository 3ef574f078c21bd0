"""Projects: the quotas and the weight that a set of jobs shares."""

from tiflow.errors import FailedPrecondition, NotFound, ResourceExhausted
from tiflow.sched.state.commands import DeleteProject, SetProject
from tiflow.sched.state.draft import Draft
from tiflow.sched.state.model import Project
from tiflow.sched.state.tables import Tables
from tiflow.spec.follow_ups import all_specs
from tiflow.spec.model import DEFAULT_PROJECT, JobSpec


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


def check_quotas(state: Tables, spec: JobSpec) -> None:
    """Raise ResourceExhausted, with quota and usage, if the job would exceed a quota of its project, and NotFound if
    the project does not exist."""
    name = spec.project
    if name not in state.projects and name != DEFAULT_PROJECT:
        raise NotFound(f"project {name[:140]} not found; `tiflow project set {name[:140]}` creates it")
    project, usage = state.project(name), state.usage_of(name)
    if project.jobs_max and (jobs := usage.jobs - usage.follow_ups) >= project.jobs_max:
        raise ResourceExhausted(
            f"project {name}: {jobs} jobs have not ended, and its quota is {project.jobs_max} jobs; wait, or "
            f"raise it with `tiflow project set {name} --jobs N`"
        )
    # follow-ups are not checked when they start
    check_tasks_quota(state, name, max(sum(group.count for group in one.groups) for one in all_specs(spec)))


def check_tasks_quota(state: Tables, name: str, tasks: int, owner: str = "the job") -> None:
    """Raise ResourceExhausted, with quota and usage, if `tasks` more waiting tasks would exceed the quota."""
    project, usage = state.project(name), state.usage_of(name)
    if project.tasks_max and usage.waiting + tasks > project.tasks_max:
        raise ResourceExhausted(
            f"project {name}: {usage.waiting} tasks wait, {owner} has {tasks}, and its quota is {project.tasks_max} "
            f"tasks; wait, or raise it with `tiflow project set {name} --tasks N`"
        )
