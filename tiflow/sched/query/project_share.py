"""The part of the masters' room for jobs, specs and schedules that one project can fill."""

from tiflow.errors import ResourceExhausted
from tiflow.sched.state.tables import Tables
from tiflow.spec.model import DEFAULT_PROJECT


def check_share(state: Tables, project: str, share: float, *, is_job: bool, is_schedule: bool = False) -> None:
    """Raise ResourceExhausted if a project has no room for another spec, which may be that of a job or schedule."""
    limits = state.limits
    used = [("bytes of specs", state.spec_bytes_of.get(project, 0), limits.specs_bytes_max)]
    if is_schedule:
        schedules = sum(one.spec.project == project for one in state.schedules.values())
        used.append(("schedules", schedules, limits.schedules_max))
    elif is_job and project in state.summary_of:
        used.append(("jobs that are not archived", len(state.summary_of[project].states), limits.jobs_max))
    for what, amount, most in used:
        if amount >= most * share:
            raise ResourceExhausted(
                f"project {project}: has {amount} {what}, and its share is {most * share:.0f}; wait, delete some, or "
                "raise [security] project-share of the masters"
            )


def check_share_without_caller(state: Tables, project: str, share: float, *, is_job: bool) -> None:
    """Check the share for work that a schedule or a job master adds. Its author may be limited to the project, so
    the share applies unless the cluster has no other project."""
    if project != DEFAULT_PROJECT or any(name != project for name in state.projects):
        check_share(state, project, share, is_job=is_job)
