"""The quotas of a project, and every threshold of a project that fills. See decisions/quotas.md.

Work frees its memory only when it ends, and needs more memory to get there. So the further along work is, the more it
may use. As a project fills:

1. It drops what it does not need: ended jobs, old attempts, unused code and the ends of logs.
2. It refuses new work from outside.
3. It holds back top-level workflows that have not begun (`held_workflows`), but lets one begin if no other run
   progresses.
4. Begun work waits for room, but only if it fills the quota alone. The **backlog** does not count against begun work,
   because it may be waiting for that very work. It consists of plain jobs, and of other jobs that have not begun.

A running task cannot wait for room, so its starts may exceed the quotas by a **reserve**. The backlog and begun work
are each bounded by their highest `Level`. Once the masters' own memory is used up, both count together.
"""

from enum import IntEnum

from msgspec.structs import replace

from tiflow.base.terminal import size, span
from tiflow.errors import ResourceExhausted
from tiflow.sched.actions.lookup import find_project
from tiflow.sched.state.calls import Call, Kind
from tiflow.sched.state.cluster import Project
from tiflow.sched.state.state import State
from tiflow.spec.model import DEFAULT_PROJECT, Millis

#: The reserve of jobs and of tasks is as large as their quota, and at least this large.
RESERVE_MIN = 100
#: After this many starts of an attempt, or steps of a workflow, the starter counts as a producer. It then gets only
#: `Level.ADDED`, so that it leaves the rest of the reserve to the jobs that it has started.
RESERVED_STARTS_MAX = 32
#: A granted run has yet to record its steps. It counts as this much memory, or as this part of a small quota.
GRANTED_RUN_BYTES, GRANTED_RUN_SHARE = 64 << 10, 1 / 64
#: The ends of logs may fill these parts of the quota. Calls that wait for a retry may stay in the state for days, so
#: they leave room for the last attempts of other calls, which soon move to the archive.
RETRIED_LOGS_SHARE, LAST_LOGS_SHARE = 1 / 32, 1 / 16


class Level(IntEnum):
    """How full a project may be for each kind of operation to be allowed, in sixteenths of its memory quota."""

    UNUSED_CODE = 4  #: keep unused templates; only code counts
    AMPLE = 8  #: keep ended jobs and old attempts
    NEW = 12  #: accept jobs and calls from outside, and runs of schedules
    BEGIN = 13  #: begin new runs of workflows
    CROWDED = 14  #: begin new runs one by one, give further items of a map their rows, and repair jobs
    # From here on, the backlog counts only against new jobs that would join it.
    ADDED = 15  #: add steps, children and the submitted calls of tasks, with half the reserve of jobs and tasks
    RUNNING = 16  #: grant calls, store signals and the results that inputs receive, and check a deploy
    PLAIN = 17  #: grant plain jobs, which free their memory by running
    DONE = 18  #: record what has already happened, such as the outcome of a step, and start follow-ups
    RESERVE = 20  #: accept the jobs that running work starts, with the whole reserve of jobs and tasks


class QuotaExceeded(ResourceExhausted):
    """The project has no room now. The same request may succeed after some of its calls have ended."""


# ---- adding to a project


def check_quota(
    state: State, name: str, level: Level, memory_bytes: int, jobs: int = 0, items: int = 0, is_start: bool = False
) -> None:
    """Raise QuotaExceeded unless a project has room for more memory, unfinished jobs and waiting items.

    Args:
        is_start: Whether the memory is for a job that joins the backlog.

    Raises:
        NotFound: The project does not exist.
    """
    project = find_project(state, name)
    usage = state.index.usage[name]
    if jobs and project.jobs_max:
        _check_jobs(state, project, level, jobs, is_start)
    if items and project.tasks_max and usage.waiting + items > _with_reserve(project.tasks_max, level):
        raise QuotaExceeded(
            f"project {name}: {usage.waiting} tasks are waiting, this would add {items}, and its quota is "
            f"{project.tasks_max} tasks; wait, or raise the quota with `tiflow project set {name} --tasks N`"
        )
    used_bytes = usage.memory_bytes
    if state.index.memory_bytes >= state.bounds.memory_bytes_max:
        level = min(level, Level.DONE)
    elif level >= Level.ADDED and not is_start:
        used_bytes -= usage.backlog_bytes
    quota_bytes = memory_quota(state, project)
    allowed_bytes = quota_bytes * level // 16
    if memory_bytes > 0 and used_bytes + memory_bytes > allowed_bytes:
        remedy = memory_remedy(state, project)
        if memory_bytes > allowed_bytes:
            remedy = f"it can never fit, so {remedy}"
        else:
            remedy = f"cancel some of its jobs or wait for them to end, or {remedy}"
        raise QuotaExceeded(
            f"project {name} uses {size(usage.memory_bytes)} of the masters' memory, this needs "
            f"{size(memory_bytes)} more, and such work may fill {size(allowed_bytes)} of its quota of "
            f"{size(quota_bytes)}; {remedy}"
        )


def _check_jobs(state: State, project: Project, level: Level, jobs: int, is_start: bool) -> None:
    usage = state.index.usage[project.name]
    counted = usage.jobs
    if is_start and level is Level.RESERVE:  # children can exceed any number; see `is_only_call`
        counted -= usage.children
    if counted + jobs <= _with_reserve(project.jobs_max, level):
        return
    unfinished = "1 job has" if usage.jobs == 1 else f"{usage.jobs} jobs have"
    most = "1 job" if project.jobs_max == 1 else f"{project.jobs_max} jobs"
    raise QuotaExceeded(
        f"project {project.name}: {unfinished} not ended, and its quota is {most}; wait, or raise the quota with "
        f"`tiflow project set {project.name} --jobs N`"
    )


def _with_reserve(quota: int, level: Level) -> int:
    reserve = max(quota, RESERVE_MIN)
    if level is Level.RESERVE:
        return quota + reserve
    if level is Level.ADDED:
        return quota + reserve // 2
    return quota


def is_only_call(state: State, call: Call) -> bool:
    """Whether a new call is the only open step or child of its workflow. The quotas of jobs and tasks always admit
    such a call, because they could be filled with workflows that each need one."""
    if call.owner not in state.workflows:
        return False
    if call.request.id:
        return call.owner not in state.index.open_children
    return call.owner not in state.index.owned_calls


def level_of_start(earlier: int) -> Level:
    """Return the quota threshold for a job that a running task or workflow starts.

    `earlier` counts its previous starts or steps. Only its first starts may use the full reserve beyond the quotas.
    """
    if earlier < RESERVED_STARTS_MAX:
        return Level.RESERVE
    return Level.ADDED


def check_promise(state: State, name: str, keep_ms: Millis) -> None:
    """Raise QuotaExceeded if a project has filled its share for jobs that never expire early.

    Such jobs may fill half of the archive. A further quarter is divided evenly, so no project can use up the share
    of another.
    """
    size_bytes, result_bytes = state.promised.get(name, (0, 0))
    others_bytes = sum(one for one, _ in state.promised.values()) - size_bytes
    projects = len(state.projects) + (DEFAULT_PROJECT not in state.projects)
    archive_bytes = state.bounds.archive_bytes_max
    share_bytes = max(archive_bytes // 2 - others_bytes, archive_bytes // 4 // projects)
    raise_quota = f"the quota with `tiflow project set {name} --data-max SIZE`"
    for used_bytes, max_bytes, place, remedy in (
        (size_bytes, share_bytes, "the archive", "[archive] size-max of the masters"),
        (result_bytes, data_quota(state, name) // 4, "its data quota", raise_quota),
    ):
        if used_bytes > max_bytes:
            raise QuotaExceeded(
                f"keep = {span(keep_ms / 1_000)}: the jobs of project {name} with a `keep` above 7 days fill "
                f"{size(used_bytes)} of {place}, and their share is {size(max_bytes)}; shorten `keep`, delete some "
                f"of these jobs, or raise {remedy}"
            )


def check_code_quota(state: State, name: str, memory_bytes: int) -> None:
    """Raise QuotaExceeded unless a project may deploy more code. A project that is full of calls can deploy a fix."""
    find_project(state, name)
    if state.index.usage[name].code_bytes + memory_bytes > _bytes_at(state, name, Level.AMPLE):
        check_quota(state, name, Level.DONE, memory_bytes)


# ---- running what a project has accepted


def has_room_to_run(state: State, call: Call) -> bool:
    """Whether a call's project has enough memory left to grant the call, or to let a workflow function go on."""
    index, name = state.index, call.request.project
    usage = index.usage[name]
    quota_bytes = memory_quota(state, state.projects.get(name) or Project(name))
    begun_bytes = usage.memory_bytes - usage.backlog_bytes
    if call.kind is Kind.CALL and not call.owner:
        # Follow-ups count as begun work, so they could otherwise block themselves.
        return call.request.cause is not None or begun_bytes <= quota_bytes * Level.PLAIN // 16
    if index.memory_bytes >= state.bounds.memory_bytes_max:
        return usage.memory_bytes <= quota_bytes
    return begun_bytes <= quota_bytes


def has_room_for_run(state: State, name: str) -> bool:
    """Whether a project has enough memory left for a new run of a workflow to begin.

    A backlog beyond `Level.NEW` does not count, or else a lowered quota would let only one run at a time drain it.
    """
    usage = state.index.usage[name]
    quota_bytes = _bytes_at(state, name, Level.RUNNING)
    used_bytes = usage.memory_bytes - max(0, usage.backlog_bytes - quota_bytes * Level.NEW // 16)
    used_bytes += usage.granted_runs * min(GRANTED_RUN_BYTES, int(quota_bytes * GRANTED_RUN_SHARE))
    if used_bytes <= quota_bytes * Level.BEGIN // 16:
        return True
    if usage.working or usage.sleeps:
        return False
    # The begun runs may all be waiting for a signal from a run that is held back.
    return not is_crowded(state, name)


def allows_extra_run(state: State, name: str) -> bool:
    """Whether a project that is short of memory may still begin a workflow run. Only one such run exists at a time,
    because further runs would take the memory that the begun runs need once they wake."""
    usage = state.index.usage[name]
    return not usage.working and not usage.extra_runs


def is_crowded(state: State, name: str) -> bool:
    """Whether the work that has begun, without the backlog, has nearly filled a project's memory quota."""
    usage = state.index.usage[name]
    return usage.memory_bytes - usage.backlog_bytes >= _bytes_at(state, name, Level.CROWDED)


# ---- what a project keeps although it could do without


def is_short_of_memory(state: State, name: str) -> bool:
    """Whether a project has so little of its memory quota left that it should keep only what it needs."""
    return state.index.usage[name].memory_bytes > _bytes_at(state, name, Level.AMPLE)


def has_much_code(state: State, name: str) -> bool:
    """Whether a project's code takes so much memory that its unused templates should be deleted at once."""
    return state.index.usage[name].code_bytes > _bytes_at(state, name, Level.UNUSED_CODE)


def has_room_for_log(state: State, name: str, *, is_last_attempt: bool) -> bool:
    share = LAST_LOGS_SHARE if is_last_attempt else RETRIED_LOGS_SHARE
    return state.index.usage[name].log_bytes < share * _bytes_at(state, name, Level.RUNNING)


# ---- the sizes of the quotas


def data_quota(state: State, name: str) -> int:
    """Return a project's quota for blobs. Only the leader knows how much of it is used (`master.blobs`)."""
    project = state.projects.get(name)
    if project is None or not project.data_bytes_max:
        return state.bounds.project_data_bytes
    return project.data_bytes_max


def _bytes_at(state: State, name: str, level: Level) -> int:
    return memory_quota(state, state.projects.get(name) or Project(name)) * level // 16


def memory_remedy(state: State, project: Project) -> str:
    """Return the advice on how to give a project more memory."""
    quota_bytes = memory_quota(state, project)
    if memory_quota(state, replace(project, memory_bytes_max=quota_bytes + 1)) == quota_bytes:
        return "raise [metadata] memory-max of the masters, which all projects share"
    return f"raise the quota with `tiflow project set {project.name} --memory-max SIZE`"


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
