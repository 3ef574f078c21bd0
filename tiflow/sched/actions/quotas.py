"""The quotas of a project, and the one check that all new work must pass. Decision 56 has the reasons.

As an account fills, new work is refused first, and outcomes last. Accepted work waits for room, and never fails.
"""

from enum import IntEnum

from msgspec.structs import replace

from tiflow.base.terminal import size
from tiflow.errors import ResourceExhausted
from tiflow.sched.actions.lookup import find_project
from tiflow.sched.state.cluster import Project
from tiflow.sched.state.state import State
from tiflow.spec.model import DEFAULT_PROJECT


class Level(IntEnum):
    """How many eighths of its memory quota a project may use after a change.

    Work that is further along may use more, so a project that is full of new jobs still has room to finish them.
    """

    NEW = 6  #: jobs and calls from clients
    ADDED = 7  #: the steps and the children that a running workflow begins
    #: signals, the results that inputs receive, and the check of a deploy. Beyond this level, no call is granted
    RUNNING = 8
    DONE = 9  #: what has already happened, such as the outcome of a step


class QuotaExceeded(ResourceExhausted):
    """The project has no room now. The same request may succeed after some of its calls have ended."""


def check_quota(state: State, name: str, level: Level, memory_bytes: int, jobs: int = 0, items: int = 0) -> None:
    """Raise QuotaExceeded unless a project has room for more memory, unfinished jobs and waiting items.

    Raises:
        NotFound: The project does not exist.
    """
    project = find_project(state, name)
    usage = state.index.usage[name]
    if jobs and 0 < project.jobs_max < usage.jobs + jobs:
        unfinished = "1 job has" if usage.jobs == 1 else f"{usage.jobs} jobs have"
        most = "1 job" if project.jobs_max == 1 else f"{project.jobs_max} jobs"
        raise QuotaExceeded(
            f"project {name}: {unfinished} not ended, and its quota is {most}; wait, or raise the quota with "
            f"`tiflow project set {name} --jobs N`"
        )
    if items and 0 < project.tasks_max < usage.waiting + items:
        raise QuotaExceeded(
            f"project {name}: {usage.waiting} tasks are waiting, this would add {items}, and its quota is "
            f"{project.tasks_max} tasks; wait, or raise the quota with `tiflow project set {name} --tasks N`"
        )
    quota_bytes = memory_quota(state, project)
    allowed_bytes = quota_bytes * level // 8
    if memory_bytes > 0 and usage.memory_bytes + memory_bytes > allowed_bytes:
        remedy = f"raise the quota with `tiflow project set {name} --memory-max SIZE`"
        if memory_quota(state, replace(project, memory_bytes_max=quota_bytes + 1)) == quota_bytes:  # that cannot help
            remedy = "raise [metadata] memory-max of the masters, which all projects share"
        if memory_bytes > allowed_bytes:
            remedy = f"it can never fit, so {remedy}"
        else:
            remedy = f"cancel some of its jobs or wait for them to end, or {remedy}"
        raise QuotaExceeded(
            f"project {name} uses {size(usage.memory_bytes)} of the masters' memory, this needs "
            f"{size(memory_bytes)} more, and such work may fill {size(allowed_bytes)} of its quota of "
            f"{size(quota_bytes)}; {remedy}"
        )


def check_code_quota(state: State, name: str, memory_bytes: int) -> None:
    """Raise QuotaExceeded unless a project may deploy more code. A project that is full of calls can deploy a fix."""
    quota_bytes = memory_quota(state, find_project(state, name))
    if state.index.usage[name].code_bytes + memory_bytes > quota_bytes // 2:
        check_quota(state, name, Level.DONE, memory_bytes)


def data_quota(state: State, name: str) -> int:
    """Return a project's quota for blobs. Only the leader knows how much of it is used (`master.blobs`)."""
    project = state.projects.get(name)
    if project is None or not project.data_bytes_max:
        return state.bounds.project_data_bytes
    return project.data_bytes_max


def is_short_of_memory(state: State, name: str) -> bool:
    """Whether a project uses more than half of its quota, and so should keep nothing that it does not need."""
    project = state.projects.get(name) or Project(name)
    return state.index.usage[name].memory_bytes > memory_quota(state, project) // 2


def has_much_code(state: State, name: str) -> bool:
    """Whether templates and releases take more than a quarter of a project's quota."""
    project = state.projects.get(name) or Project(name)
    return state.index.usage[name].code_bytes > memory_quota(state, project) // 4


def memory_quota(state: State, project: Project) -> int:
    """Return the memory quota that applies to a project now.

    The quotas of all projects may add up to more memory than the masters have, so they apply only within the first
    seven eighths of that memory. The last eighth is divided evenly, so every project can work whatever the others
    use.
    """
    eighth = state.bounds.memory_bytes_max // 8
    others_bytes = state.index.memory_bytes - state.index.usage[project.name].memory_bytes
    projects = len(state.projects) + (DEFAULT_PROJECT not in state.projects)
    available_bytes = max(7 * eighth - others_bytes, eighth // projects)
    if project.memory_bytes_max:
        return min(project.memory_bytes_max, available_bytes)
    if project.name == DEFAULT_PROJECT:
        return min(5 * eighth, available_bytes)
    return min(state.bounds.project_memory_bytes, available_bytes)
