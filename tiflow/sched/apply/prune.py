"""Removes ended jobs from the replicated state when the metadata database has them, and restores jobs of a lost
cluster from the database."""

from collections.abc import Collection

from msgspec.structs import replace

from tiflow.errors import AlreadyExists, FailedPrecondition
from tiflow.sched.apply.jobs import add_job, with_deadlines
from tiflow.sched.apply.schedules import set_archived_run
from tiflow.sched.state.checkpoint_table import CheckpointChange
from tiflow.sched.state.commands import PruneJobs, RestoreJob
from tiflow.sched.state.draft import Draft
from tiflow.sched.state.model import (
    JOB_TERMINAL,
    MASTERS,
    WHOLE_ARCHIVE_FORMAT,
    ArchivedJob,
    History,
    Job,
    ResultRow,
    Storage,
    job_state,
)
from tiflow.sched.state.result_table import ResultTable, RowKey
from tiflow.sched.state.tables import Tables
from tiflow.spec.follow_ups import all_groups
from tiflow.spec.model import Call, Command, Framework, GroupSpec, JobSpec, Millis, Python

JOBS_KEPT_MAX = 50_000  #: jobs in the state; if there are more, ended jobs are removed before the retention time
ENDED_KEPT_MAX = 10_000  #: the same for ended jobs alone
#: Jobs per command, which takes about 3 ms. So many result rows, checkpoints or groups take as long as a job.
PRUNE_MAX, ROWS_PER_JOB, CHECKPOINTS_PER_JOB, GROUPS_PER_JOB = 25, 2_000, 50, 10
#: Limits of an archived job before WHOLE_ARCHIVE_FORMAT: result rows; their results and errors; specs of added
#: groups, beyond which they are kept without arguments
ARCHIVE_ROWS_MAX, ARCHIVE_BYTES_MAX, ARCHIVE_SPECS_BYTES_MAX = 20_000, 4 << 20, 4 << 20


def prunable(
    state: Tables, persisted: int, wall_ms: Millis, retention_ms: Millis, without: Collection[int] = ()
) -> PruneJobs | None:
    """Return the command that removes what the database has at revision `persisted`; None: nothing can be removed.
    `without`: uids of jobs that are not completely in the database."""
    jobs: list[tuple[int, int]] = []
    work = 0
    excess = len(state.jobs) - JOBS_KEPT_MAX
    if state.format >= WHOLE_ARCHIVE_FORMAT:
        is_large = state.spec_bytes > state.limits.specs_bytes_max // 8
        excess = max(excess, len(state.finished) - (0 if is_large else ENDED_KEPT_MAX))
    for uid in state.finished:
        job = state.jobs[state.job_ids[uid]]
        kept = wall_ms - job.ended_at_ms < retention_ms and len(jobs) >= excess
        if kept and job.ended_at_ms > wall_ms:  # by a clock that was ahead; it must not hold up later jobs
            continue
        if kept or job.mod_revision > persisted or work >= PRUNE_MAX:
            break
        if uid not in without:
            jobs.append((uid, job.mod_revision))
            work += 1 + job.result_rows // ROWS_PER_JOB + len(state.group_names.get(uid, ())) // GROUPS_PER_JOB
            work += len(state.steps.of(uid).steps) // ROWS_PER_JOB
            work += len(state.checkpoints.of(uid).values) // CHECKPOINTS_PER_JOB
    events = None if state.storage.place == MASTERS else next(iter(state.events.values()), None)
    gone = next(iter(state.deleted.values()), None)
    idle = (events is None or events.events[-1].revision > persisted) and (
        gone is None or gone.mod_revision > persisted
    )
    return PruneJobs(persisted, tuple(jobs)) if jobs or state.unarchiving or not idle else None


def prune_jobs(draft: Draft, command: PruneJobs) -> int:
    """Remove jobs that are in the metadata database. Return their number."""
    state = draft.state
    draft.persisted = min(command.persisted, state.revision)
    draft.unarchiving = ()
    for uid, mod_revision in dict(command.jobs).items():
        job = state.job_of(uid)
        if job is None or job.mod_revision != mod_revision or mod_revision > draft.persisted:
            continue
        status = job_state(job, state.groups_of(job))
        if status in JOB_TERMINAL:
            set_archived_run(draft, uid, ArchivedJob(job.id, uid, str(status), job.submitted_at_ms, job.ended_at_ms))
            draft.pruned.append(job)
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
        draft.histories = History(command.cluster_id), History("", command.revision)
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
    add_job(draft, with_deadlines(job, state.now_ms), "restored")


def spec_size(spec: JobSpec) -> int:
    """Return the approximate size of a spec in bytes: only the fields that can be large."""
    return sum(map(group_size, all_groups(spec)))


def group_size(spec: GroupSpec) -> int:
    """Return the approximate size of a spec in bytes: only the fields that can be large."""
    size = sum(map(len, spec.items))
    match spec.work:
        case Command(argv, env):
            size += sum(map(len, argv)) + sum(len(name) + len(value) for name, value in env.items())
        case Python(pickled=pickled, main=main, code=code):
            size += len(pickled) + len(main) + len(code)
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


def archive_of(state: Tables, job: Job) -> Tables:
    """Return a state that contains only this job, for the archive. O(groups, chunks and blocks of rows)."""
    archive = state.copy_of(job)
    if state.format < WHOLE_ARCHIVE_FORMAT:
        _shorten(archive, job)
    elif state.storage.place == MASTERS:
        archive.storage = Storage(MASTERS)
        archive.checkpoints.write(CheckpointChange(job.uid, fences=dict(state.checkpoints.of(job.uid).fences)))
    return archive


def is_whole(archive: Tables) -> bool:
    """Whether an archive certainly has all of its job."""
    (job,) = archive.jobs.values()
    has_rows = not job.result_rows or (job.uid, job.result_rows - 1) in archive.results
    return archive.format >= WHOLE_ARCHIVE_FORMAT or (has_rows and job.added_bytes <= ARCHIVE_SPECS_BYTES_MAX)


def _shorten(archive: Tables, job: Job) -> None:
    """Apply the limits of older releases, which store an archive in a single row."""
    room = ARCHIVE_SPECS_BYTES_MAX
    for key, group in archive.groups.items():
        if group.spec is not None and (room := room - group_size(group.spec)) < 0:
            archive.groups[key] = replace(group, spec=_without_arguments(group.spec))
    kept: dict[RowKey, ResultRow] = {}
    size = stop = 0
    for number, row in archive.results.between(job.uid, 0, job.result_rows):
        size += len(row.results) + len(row.error.encode())
        if size > ARCHIVE_BYTES_MAX or len(kept) == ARCHIVE_ROWS_MAX:
            stop = job.result_rows
            break
        kept[job.uid, number], stop = row, number + 1  # no reader waits for the rows of dropped groups after the last
    archive.jobs[job.id], archive.results = replace(job, result_rows=stop), ResultTable()
    archive.results.write(kept)
