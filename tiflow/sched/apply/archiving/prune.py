"""Moves ended jobs from the replicated state to the archive, and restores the jobs of a lost cluster."""

from bisect import bisect_right
from collections.abc import Collection
from itertools import chain, islice
from operator import itemgetter

from msgspec.structs import replace

from tiflow.errors import AlreadyExists, FailedPrecondition
from tiflow.sched.apply.jobs import add_job, holder_of_key, with_delay
from tiflow.sched.apply.schedules import set_archived_run
from tiflow.sched.apply.submissions import parse_token
from tiflow.sched.state.commands import PruneJobs, RestoreJob
from tiflow.sched.state.draft import Draft
from tiflow.sched.state.model import (
    JOB_TERMINAL,
    ArchivedJob,
    History,
    Job,
    Project,
    Submission,
    job_state,
)
from tiflow.sched.state.quota import memory_quota
from tiflow.sched.state.tables import Tables
from tiflow.spec.model import DEFAULT_PROJECT, Millis

JOBS_KEPT_MAX = 50_000  #: jobs in the state; if there are more, ended jobs are removed before the retention time
ENDED_KEPT_MAX = 10_000  #: the same for ended jobs alone
#: Jobs per command; a full command takes about 3 ms. The other numbers say how many result rows or groups cost as
#: much as one job.
PRUNE_MAX, ROWS_PER_JOB, GROUPS_PER_JOB = 25, 2_000, 10
#: The records of the newest deletions are always kept. This lets the metadata database catch up on them if it was
#: reverted to a backup, or if a master without `[metadata] url` was the leader for a while.
DELETIONS_KEPT = 1_000


def prunable(
    state: Tables, persisted: int, wall_ms: Millis, retention_ms: Millis, pinned: Collection[int] = ()
) -> PruneJobs | None:
    """Return the command that archives the jobs that are due; None: there is nothing to do.

    Args:
        persisted: The revision of the metadata database, or of the state if there is no database.
        pinned: The uids of jobs that must stay in the state.
    """
    jobs: dict[int, int] = {}  # `mod_revision` by uid
    work = 0
    ended_kept = ENDED_KEPT_MAX
    if any(usage.memory_bytes > memory_quota(state, name) // 16 for name, usage in state.usage.items()):
        ended_kept = 0
    excess = max(len(state.jobs) - JOBS_KEPT_MAX, len(state.finished) - ended_kept)
    old = bisect_right(state.finished, wall_ms - retention_ms, key=itemgetter(0))
    overdue = bisect_right(state.kept, wall_ms, key=itemgetter(0))
    for _, uid in chain(islice(state.finished, max(old, excess)), islice(state.kept, overdue)):
        if work >= PRUNE_MAX:
            break
        if uid not in pinned and uid not in jobs:
            job = state.jobs[state.job_ids[uid]]
            jobs[uid] = job.mod_revision
            work += 1 + job.result_rows // ROWS_PER_JOB + len(state.group_names.get(uid, ())) // GROUPS_PER_JOB
            work += len(state.steps.of(uid).steps) // ROWS_PER_JOB
    droppable = _droppable_deletions(state, persisted)
    if jobs or droppable or state.unarchiving:
        return PruneJobs(droppable, tuple(jobs.items()))
    return None


def _droppable_deletions(state: Tables, persisted: int) -> int:
    """Return the revision up to which the notes of deletions can be dropped; 0: all notes must stay."""
    kept = min(DELETIONS_KEPT, state.bounds.deleted_max // 2)
    if len(state.deleted) <= kept:
        return 0
    oldest = next(iter(state.deleted.values()))
    if oldest.mod_revision > persisted:
        return 0
    newest_to_drop = next(islice(reversed(state.deleted.values()), kept, None))
    return min(persisted, newest_to_drop.mod_revision)


def prune_jobs(draft: Draft, command: PruneJobs) -> int:
    """Return the number of jobs that have moved to the archive."""
    state = draft.state
    draft.persisted = min(command.persisted, state.revision)
    draft.unarchiving = ()
    for uid, mod_revision in dict(command.jobs).items():
        job = state.job_of(uid)
        if job is None or job.mod_revision != mod_revision:
            continue
        status = job_state(job, state.groups_of(job))
        if status in JOB_TERMINAL:
            set_archived_run(draft, uid, ArchivedJob(job.id, uid, str(status), job.submitted_at_ms, job.ended_at_ms))
            draft.pruned.append(job)
    return len(draft.pruned)


def has_had_jobs(state: Tables) -> bool:
    return bool(state.job_states or state.pruned_total or state.deleted or state.persisted)


def restore_job(draft: Draft, command: RestoreJob) -> None:
    state = draft.state
    if command.spec is None:
        if state.restored_from == command.cluster_id:
            for token, job_id, uid in command.ended:
                _restore_submission(draft, token, job_id, uid)
            return
        if state.restored_from or has_had_jobs(state):
            raise FailedPrecondition(
                "this cluster has jobs; only an empty cluster can take over the jobs of another one"
            )
        draft.restored_from, draft.revision = command.cluster_id, command.revision
        draft.origin = command.origin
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
    if holder_of_key(state, spec):  # the database missed the end of one of the two jobs
        spec = replace(spec, unique="")
    if spec.project != DEFAULT_PROJECT and spec.project not in state.projects:
        # without its project, a job could neither store a large value nor start a child or a follow-up
        draft.projects[spec.project] = Project(spec.project, mod_revision=uid)
    job = Job(
        spec.id,
        uid,
        spec,
        command.token,
        submitted_at_ms=command.submitted_at_ms,
        mod_revision=uid,
        paused=command.paused,
        restore_note=command.reason,
        spec_bytes=command.spec_bytes,
        key=command.key,
        failures_reported=command.failures_reported,
    )
    add_job(draft, with_delay(job, state), "restored")
    _restore_submission(draft, job.token, job.id, uid)


def _restore_submission(draft: Draft, token: str, job_id: str, uid: int) -> None:
    """Remember a submission to the lost cluster, so that its job does not run again if the client repeats it."""
    client, number = parse_token(token, job_id)
    known = draft.submissions.get(client) or draft.state.submissions.get(client)
    if known is None or known.number <= number:
        draft.submissions[client] = Submission(client, number, job_id, uid, draft.state.now_ms)
