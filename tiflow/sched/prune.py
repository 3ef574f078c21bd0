"""Removes ended jobs from the replicated state when the metadata database has them, and restores jobs of a lost
cluster from the database."""

from collections.abc import Collection
from heapq import merge
from itertools import islice

from msgspec.structs import replace

from tiflow.errors import AlreadyExists, FailedPrecondition
from tiflow.sched.commands import PruneJobs, RestoreJob
from tiflow.sched.draft import Draft
from tiflow.sched.jobs import add_job, with_deadlines
from tiflow.sched.model import CHUNK_TASKS, JOB_TERMINAL, MASTERS, Job, Pruned, job_state
from tiflow.sched.state import State
from tiflow.spec.model import Call, Command, Framework, GroupSpec, JobSpec, Millis, Python

JOBS_KEPT_MAX = 50_000  #: jobs in the state; if there are more, ended jobs are removed before the retention time
ARCHIVE_ROWS_MAX = 20_000  #: result rows of an archived job
ARCHIVE_BYTES_MAX = 4 << 20  #: results and errors in these rows
ARCHIVE_SPECS_BYTES_MAX = 4 << 20  #: specs of added groups in an archived job; others are kept without arguments
ROWS_PER_JOB = 200  #: a job takes as long to archive as this many result rows
PRUNE_MAX = 1_000  #: jobs per command


def prunable(
    state: State, persisted: int, wall_ms: Millis, retention_ms: Millis, without: Collection[int] = ()
) -> PruneJobs | None:
    """Return the command that removes what the database has at revision `persisted`; None: nothing can be removed.
    `without`: uids of jobs that are not completely in the database."""
    jobs: list[tuple[int, int]] = []
    rows = 0
    excess = len(state.jobs) - JOBS_KEPT_MAX
    for uid in state.finished:
        job = state.jobs[state.job_ids[uid]]
        kept = wall_ms - job.ended_at_ms < retention_ms and len(jobs) >= excess
        if kept and job.ended_at_ms > wall_ms:  # by a clock that was ahead; it must not hold up later jobs
            continue
        if kept or job.mod_revision > persisted or len(jobs) == PRUNE_MAX or rows >= ARCHIVE_ROWS_MAX:
            break
        if uid not in without:
            jobs.append((uid, job.mod_revision))
            if state.storage.place == MASTERS:  # `apply` copies them
                rows += ROWS_PER_JOB + job.result_rows + len(state.checkpoints.of(uid).values)
    events = None if state.storage.place == MASTERS else next(iter(state.events.values()), None)
    gone = next(iter(state.deleted.values()), None)
    idle = (events is None or events.events[-1].revision > persisted) and (
        gone is None or gone.mod_revision > persisted
    )
    return PruneJobs(persisted, tuple(jobs)) if jobs or not idle else None


def prune_jobs(draft: Draft, command: PruneJobs) -> int:
    """Remove jobs that are in the metadata database. Return their number."""
    state = draft.state
    draft.persisted = min(command.persisted, state.revision)
    notes, limits = 0, state.limits
    window_ms = limits.submit_window_ms + limits.clock_slack_ms
    for uid, mod_revision in dict(command.jobs).items():
        job = state.job_of(uid)
        if job is None or job.mod_revision != mod_revision or mod_revision > draft.persisted:
            continue
        status = job_state(job, state.groups_of(job))
        # format 1 compared log time with the wall clock
        recent = (state.wall_ms if state.format > 1 else state.now_ms) - job.submitted_at_ms <= window_ms
        if status not in JOB_TERMINAL or (recent and len(state.pruned) + notes >= limits.pruned_max):
            continue
        note = Pruned(job.token, job.id, job.uid, state.now_ms, str(status)) if recent and job.token else None
        notes += note is not None
        draft.pruned.append((job, note))
    return len(draft.pruned)


def restore_job(draft: Draft, command: RestoreJob) -> None:
    state = draft.state
    if command.spec is None:
        if state.restored_from == command.cluster_id:
            return
        if state.restored_from or state.jobs or state.persisted or state.deleted:
            raise FailedPrecondition(
                "this cluster has jobs; only an empty cluster can take over the jobs of another one"
            )
        draft.restored_from, draft.revision = command.cluster_id, command.revision
        return
    if state.restored_from != command.cluster_id:
        raise FailedPrecondition(f"this cluster is not taking over the jobs of cluster {command.cluster_id}")
    existing = state.jobs.get(command.spec.id)
    if existing is not None:
        if existing.token == command.token:
            return
        raise AlreadyExists(f"job {command.spec.id} already exists")
    spec, uid = command.spec, state.revision
    job = Job(
        spec.id,
        uid,
        spec,
        command.token,
        submitted_at_ms=command.submitted_at_ms,
        mod_revision=uid,
        paused=command.paused,
        spec_bytes=command.spec_bytes,
    )
    add_job(draft, with_deadlines(job, state.now_ms))


def spec_size(spec: JobSpec) -> int:
    """Return the approximate size of a spec in bytes: only the fields that can be large."""
    return sum(map(group_size, spec.groups))


def group_size(spec: GroupSpec) -> int:
    """Return the approximate size of a spec in bytes: only the fields that can be large."""
    size = sum(map(len, spec.items))
    match spec.work:
        case Command(argv, env):
            size += sum(map(len, argv)) + sum(len(name) + len(value) for name, value in env.items())
        case Python(pickled=pickled, main=main):
            size += len(pickled) + len(main)
        case Call(functions, main=main, initializer=initializer):
            size += sum(map(len, functions)) + len(main) + len(initializer)
        case Framework(config=config):
            size += len(config)
    return size


def _without_arguments(spec: GroupSpec) -> GroupSpec:
    match work := spec.work:
        case Command():
            work = Command(())
        case Python():
            work = replace(work, pickled=b"", main=b"")
        case Call():
            work = replace(work, functions=(), main=b"", initializer=b"")
        case Framework():
            work = replace(work, config=b"")
    return replace(spec, work=work, items=())


def archive_of(state: State, job: Job) -> State:
    """Return a state that contains only this job, for the archive. Result rows and specs of added groups beyond the
    ARCHIVE limits are omitted. O(rows and chunks of the job)."""
    archive = State()
    archive.format, archive.revision = state.format, job.mod_revision  # the same at any time
    rows: list[list[int]] = []
    room = ARCHIVE_SPECS_BYTES_MAX
    for group in state.groups_of(job):
        key = (job.uid, group.name)
        rows.append(state.rows_of.get(key, []))
        if group.spec is not None:
            room -= group_size(group.spec)
            group = group if room >= 0 else replace(group, spec=_without_arguments(group.spec))
        archive.groups[key] = group
        for chunk in range((group.count - 1) // CHUNK_TASKS + 1):
            if (ended := state.ended.get((*key, chunk))) is not None:
                archive.ended[*key, chunk] = ended
    if (story := state.stories.get(job.uid)) is not None:
        archive.stories[job.uid] = story
    # up to the last existing row: no reader waits for the rows of dropped groups
    archive.jobs[job.id] = replace(job, result_rows=max((numbers[-1] + 1 for numbers in rows if numbers), default=0))
    size = 0
    for row in islice(merge(*rows), ARCHIVE_ROWS_MAX):
        result = state.results[job.uid, row]
        size += len(result.results) + len(result.error.encode())
        if size > ARCHIVE_BYTES_MAX:
            break
        archive.results[job.uid, row] = result
    return archive
