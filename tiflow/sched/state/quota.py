"""The quotas of a project: how much each record counts, and the single check that all new work and data must pass.

`State.commit` charges each record to the `Usage` of its project, and `recount` computes the same sums from the
tables. The constants here are a part of the format. Decision 56 has the reasons.
"""

from collections import Counter
from collections.abc import Iterable, Iterator
from enum import IntEnum

from tiflow.base.terminal import size
from tiflow.errors import ResourceExhausted
from tiflow.sched.state.model import App, Job, JobEvents, Secret, Starts
from tiflow.sched.state.room import UNLIMITED
from tiflow.sched.state.tables import Tables
from tiflow.spec.model import DEFAULT_PROJECT
from tiflow.spec.names import project_in
from tiflow.spec.steps import Need

# How much a record counts in addition to its data: roughly the memory that it needs, including its indexes
JOB_BYTES = 10 << 10  #: a job or a schedule
GROUP_BYTES = 1 << 10
LIMIT_BYTES = 1 << 10
CHUNK_BYTES = 1 << 10  #: an `Ended` row
ROW_BYTES = 300  #: a retry, an event or a secret


class Level(IntEnum):
    """How many eighths of its quota of memory a project may use after a change.

    Work that is further along may use more. So a project that is full of new jobs still has room to finish them."""

    SUBMITTED = 6  #: jobs, schedules and secrets from outside
    ADDED = 7  #: the children, steps and calls that a running job begins
    RUNNING = 8  #: signals and blobs. Beyond this level, no task is placed
    DONE = 9  #: what has happened already, such as the outcome of a step


class QuotaExceeded(ResourceExhausted):
    """The project has no room for `need` now."""

    def __init__(self, message: str, need: Need, level: Level) -> None:
        super().__init__(message)
        self.need, self.level = need, level


def check_quota(state: Tables, project: str, need: Need, level: Level, blob_bytes: int = 0) -> None:
    """Raise QuotaExceeded if there is a `shortage`."""
    if message := shortage(state, project, need, level, blob_bytes):
        raise QuotaExceeded(message, need, level)


def shortage(state: Tables, name: str, need: Need, level: Level, blob_bytes: int = 0) -> str:
    """Return which quota of a project `need` would exceed, with the usage and the remedy; "": it fits.

    Args:
        blob_bytes: The size of the blobs that the project needs, which only the leader knows.
    """
    project, usage = state.project(name), state.usage_of(name)
    jobs = usage.jobs - usage.follow_ups
    if need.jobs and 0 < project.jobs_max < jobs + need.jobs:
        unfinished = "1 job has" if jobs == 1 else f"{jobs} jobs have"
        quota = "1 job" if project.jobs_max == 1 else f"{project.jobs_max} jobs"
        return (
            f"project {name}: {unfinished} not ended, and its quota is {quota}; wait, or raise "
            f"it with `tiflow project set {name} --jobs N`"
        )
    if need.tasks and 0 < project.tasks_max < usage.waiting + need.tasks:
        return (
            f"project {name}: {usage.waiting} tasks are waiting, this would add {need.tasks}, and its quota is "
            f"{project.tasks_max} tasks; wait, or raise it with `tiflow project set {name} --tasks N`"
        )
    if need.data_bytes > 0 and blob_bytes + need.data_bytes > data_quota(state, name):
        remedy = "delete handles or ended jobs, wait for jobs to end, or raise the quota"
        if need.data_bytes > data_quota(state, name):
            remedy = "it can never fit, so raise the quota"
        return (
            f"project {name} may keep {size(data_quota(state, name))} of data in the cluster; it has "
            f"{size(blob_bytes)}, and this needs {size(need.data_bytes)} more; {remedy} with "
            f"`tiflow project set {name} --data-max SIZE`"
        )
    if need.memory_bytes > 0 and usage.memory_bytes + need.memory_bytes > memory_quota(state, name) * level // 8:
        return _memory_shortage(state, name, need.memory_bytes, level)
    return ""


def _memory_shortage(state: Tables, name: str, more_bytes: int, level: Level) -> str:
    quota_bytes = memory_quota(state, name)
    message = (
        f"project {name} uses {size(state.usage_of(name).memory_bytes)} of the masters' memory, and its quota is "
        f"{size(quota_bytes)}"
    )
    if level < Level.RUNNING:
        message += f", of which new work may fill {size(quota_bytes * level // 8)}"
    if more_bytes > 1:
        message += f"; this needs {size(more_bytes)} more"
    remedy = f"raise the quota with `tiflow project set {name} --memory-max SIZE`"
    if quota_bytes < _own_memory_quota(state, name):
        remedy = "raise [metadata] memory-max of the masters, which all projects share"
    if more_bytes > quota_bytes * level // 8:
        return f"{message}; it can never fit, so {remedy}"
    return f"{message}; cancel some of its jobs or wait for them to end, or {remedy}"


def memory_quota(state: Tables, name: str) -> int:
    """Return the quota of memory that applies to a project now.

    The quotas of all projects may add up to more memory than the masters have. So the quotas apply only within the
    first seven eighths of `memory_bytes_max`, which no single project can fill with its default quota. The last
    eighth is divided evenly, so that every project can work however much the others use, even a project that is
    created later."""
    eighth = state.bounds.memory_bytes_max // 8
    others_bytes = state.memory_bytes - state.usage_of(name).memory_bytes
    projects = len(state.projects) + (DEFAULT_PROJECT not in state.projects)
    return min(_own_memory_quota(state, name), max(7 * eighth - others_bytes, eighth // projects))


def _own_memory_quota(state: Tables, name: str) -> int:
    if given := state.project(name).memory_bytes_max:
        return given
    if name == DEFAULT_PROJECT:
        return state.bounds.memory_bytes_max // 8 * 5
    return state.bounds.project_memory_bytes


def data_quota(state: Tables, name: str) -> int:
    """Return the quota of a project for blobs."""
    return state.project(name).data_bytes_max or state.bounds.project_data_bytes


def memory_exhausted(state: Tables, name: str) -> str:
    """Return why a project has no memory for the outcomes of more steps or tasks, or "" if it has enough."""
    return shortage(state, name, _ANYTHING, Level.RUNNING)


_ANYTHING = Need(memory_bytes=1)


def why_stopped(state: Tables, name: str) -> str:
    """Return why no task of a project is placed until it has room again, or "" if its tasks can be placed."""
    return too_many_stalled(state, name, state.bounds.stalled_ceiling) or memory_exhausted(state, name)


def why_held_back(state: Tables, job: Job) -> str:
    """Return why the tasks of a job are held back while many tasks of its project wait for room, or "" if they are
    not.

    A workflow with large values keeps running, and so do its children, because its end frees room for the others."""
    reason = too_many_stalled(state, job.spec.project, state.bounds.stalled_max)
    owner: Job | None = job
    while reason and owner is not None:
        if state.steps.of(owner.uid).blobs:
            return ""
        owner = state.job_of(owner.parent[0]) if owner.parent else None
    return reason


def too_many_stalled(state: Tables, name: str, limit: int) -> str:
    """Return a reason if at least `limit` tasks of a project wait for room, and otherwise ""."""
    stalled = state.usage_of(name).stalled
    if stalled < limit:
        return ""
    return f"{stalled} tasks of project {name} are waiting for room for their values; `tiflow status` shows why"


def free_slots(state: Tables, name: str) -> int:
    """Return how many more tasks of a project may be placed."""
    if why_stopped(state, name):
        return 0
    slots_max = state.project(name).slots_max
    return max(0, slots_max - state.usage_of(name).slots) if slots_max else UNLIMITED


# ---- what records count


def job_bytes(job: Job) -> int:
    return JOB_BYTES + job.spec_bytes + job.added_bytes


def events_bytes(record: JobEvents | None) -> int:
    if record is None:
        return 0
    return sum([ROW_BYTES + len(event.detail) for event in record.events])


def starts_bytes(starts: Starts | None) -> int:
    if starts is None:
        return 0
    return 2 * ROW_BYTES + 40 * len(starts.times_ms)


def secret_bytes(secrets: Iterable[Secret]) -> Counter[str]:
    """Return the bytes of secrets by project."""
    sums = Counter[str]()
    for secret in secrets:
        sums[secret.name.partition("/")[0]] += ROW_BYTES + len(secret.sealed)
    return sums


def app_bytes(app: App | None) -> int:
    """Return what the versions of an app count. Their records take several times their encoded size."""
    if app is None:
        return 0
    return sum(JOB_BYTES + 4 * release.spec_bytes for release in app.releases)


def recount(state: Tables) -> Iterator[tuple[str, int]]:
    """Yield a project and bytes in memory for all records, without using the accounts. O(n)."""
    rows = Counter[int]()
    for uid, size_bytes in state.results.sizes():
        rows[uid] += size_bytes
    for (uid, _), retries in state.retries.items():
        rows[uid] += ROW_BYTES * len(retries)
    for uid, _ in state.groups:
        rows[uid] += GROUP_BYTES
    for uid, _, _ in state.ended:
        rows[uid] += CHUNK_BYTES
    for uid, steps in state.steps.jobs.items():
        rows[uid] += steps.size_bytes
    for job in state.jobs.values():
        yield job.spec.project, job_bytes(job) + rows[job.uid] + events_bytes(state.events.get(job.uid))
    for uid, size_bytes in rows.items():
        if deferred := state.deferred.job(uid):  # it can have signals and canceled tasks; `commit` counts its row
            yield deferred.spec.project, size_bytes
    for schedule in state.schedules.values():
        yield schedule.spec.project, JOB_BYTES + schedule.spec_bytes
    for limit in state.limits:
        yield project_in(limit), LIMIT_BYTES
    for (limit, _), starts in state.starts.items():
        yield project_in(limit), starts_bytes(starts)
    for app in state.apps.values():
        yield app.project, app_bytes(app)
    for project, size_bytes in secret_bytes(state.access.secrets.values()).items():
        yield project, size_bytes
