"""Finds the jobs and schedules of a backup that could not continue after a restore, and lost results. No I/O."""

from collections.abc import Collection, Container, Iterable, Iterator
from itertools import chain

from msgspec import Struct

from tiflow.base import terminal
from tiflow.meta.archive_file import Page
from tiflow.raft.backup import Backup
from tiflow.sched.query.blobs import Use, deployed, deployed_blobs, job_blobs
from tiflow.sched.state.commit import State
from tiflow.sched.state.model import App, Job, Schedule, group_spec
from tiflow.spec.data.blobs import Key
from tiflow.spec.follow_ups import all_groups
from tiflow.spec.model import KeptResult, Result, decode_results

_KEYS_REMEDY = "restore with --keys DIR, where DIR/secret-keys and DIR/tls are copies from an old master"


class Problem(Struct, frozen=True):
    """Something that a restored cluster would lack."""

    kind: str  #: job, schedule, secret or cluster
    project: str
    name: str
    reason: str
    remedy: str
    #: whether a restore loses it, and so requires --allow-loss; if not, the outcome depends on more than the backup
    is_loss: bool = True

    def __str__(self) -> str:
        subject = f"{self.kind} {self.name}"
        if self.project:
            subject += f" of project {self.project}"
        return f"{subject}: {self.reason}; {self.remedy}"


class Available(Struct, frozen=True):
    """The data and keys that are available to a restore, apart from the state."""

    blobs: Container[Key]
    key_ids: Container[str] | None  #: ids of the keys that encrypt secrets, or None if no key directory was specified


def problems(state: State, available: Available) -> Iterator[Problem]:
    """Yield the problems of the unfinished jobs, the schedules, the apps and the secrets."""
    key_ids = available.key_ids
    locked = {name: one.key_id for name, one in state.access.secrets.items() if one.key_id not in (key_ids or ())}
    for owner in deployed(state):
        yield from _of_owner(state, owner, deployed_blobs(owner), locked, available)
    for job in chain(state.jobs.values(), state.deferred.written_after(0)):
        if job.ended_at_ms:
            continue
        needed = [key for key, use in job_blobs(state, job).items() if use == Use.ACTIVE]
        yield from _of_owner(state, job, needed, locked, available)
        yield from _of_job(state, job, available)
    for name, key_id in sorted(locked.items()):
        reason = f"is encrypted with the key secret-keys/{key_id}, which is in no backup"
        if key_ids is not None:
            reason += ", and not among the given keys"
        remedy = f"{_KEYS_REMEDY}, or run `tiflow secret put {name}` after the restore"
        yield Problem("secret", "", name, reason, remedy, is_loss=key_ids is not None)


def ended_results(state: State, archive: Iterable[Page]) -> list[tuple[str, list[Key]]]:
    """Return the id of each ended job that has durable results in blobs, with these blobs."""
    by_uid: dict[int, tuple[str, list[Key]]] = {}

    def replace_job(uid: int, job_id: str, blobs: Iterable[tuple[Key, Use]]) -> None:
        by_uid.pop(uid, None)
        keys = [key for key, use in blobs if use == Use.RESULT]
        if keys:
            by_uid[uid] = job_id, keys

    for page in archive:
        for _, record in page.changes:
            if record.deleted:
                by_uid.pop(record.uid, None)
            elif record.job is not None:
                replace_job(record.uid, record.job.id, record.blobs)
    for job in state.jobs.values():
        replace_job(job.uid, job.id, job_blobs(state, job).items())
    return list(by_uid.values())


def of_results(made: Backup, results: Iterable[tuple[str, list[Key]]], blobs: Container[Key]) -> Iterator[Problem]:
    """Yield the problems with the `ended_results` that are not among `blobs`.

    An offline backup promises to lose nothing. An online backup omits these results by design, so its restore must
    not need --allow-loss, which would also accept every other loss.
    """
    missing = [(job_id, keys[0].project) for job_id, keys in results if not all(key in blobs for key in keys)]
    if not made.online:
        remedy = (
            "restore it together with the backups of all other masters, or back up again while the executors are "
            "running (--executor-dir reads stopped ones); if the old cluster had already dropped it, use --allow-loss"
        )
        for job_id, project in missing:
            yield Problem("job", project, job_id, "has ended, and its large result is not in the backup", remedy)
    elif missing:
        reason = f"online backups omit the large results of ended jobs ({len(missing):,}, such as {missing[0][0]})"
        remedy = "only the copies on executors survive a restore; to keep all results, back up with --offline"
        yield Problem("cluster", "", made.cluster_id, reason, remedy, is_loss=False)


def of_authority(cluster_id: str, expected: bytes, found: bytes | None) -> Iterator[Problem]:
    """Compare the CA certificates that the masters created with the certificates that were found. Empty bytes mean
    that there are no certificates, and None means that no key directory was specified."""
    own, _, _ = expected.partition(b"-----END")  # during a rotation, the file also has the previous CA
    if own in (found or b""):
        return
    reason = "its masters had their own CA, without which no executor or token is accepted, and "
    reason += "tls/ca.pem is another CA" if found else "that CA is in no backup"
    remedy = f"{_KEYS_REMEDY}, or let executors join again and create new tokens"
    yield Problem("cluster", "", cluster_id, reason, remedy, is_loss=found is not None)


def _of_owner(
    state: State, owner: Job | Schedule | App, blobs: Iterable[Key], locked: Container[str], available: Available
) -> Iterator[Problem]:
    """Yield the problems with blobs and secrets. `locked` has the names of the secrets whose keys are missing."""
    missing = [key for key in blobs if key not in available.blobs]
    if missing:
        yield _without_blobs(owner, missing)
    names = sorted(name for name in _secrets(state, owner) if name in locked)
    if names:
        reason = f"needs the secret {', '.join(names)}, whose key is in no backup"
        remedy = f"{_KEYS_REMEDY}, or store the secret again"
        yield _about(owner, reason, remedy, is_loss=available.key_ids is not None)


def _about(owner: Job | Schedule | App, reason: str, remedy: str, *, is_loss: bool = True) -> Problem:
    if isinstance(owner, Job):
        return Problem("job", owner.spec.project, owner.id, reason, remedy, is_loss)
    if isinstance(owner, App):
        return Problem("app", owner.project, owner.name, reason, remedy, is_loss)
    return Problem("schedule", owner.spec.project, owner.name, reason, remedy, is_loss)


def _without_blobs(owner: Job | Schedule | App, missing: Collection[Key]) -> Problem:
    size = terminal.size(sum(key.blob.size_bytes for key in missing))
    again = "submit the job again" if isinstance(owner, Job) else "deploy it again"
    remedy = (
        "back up again while the executors are running (--executor-dir reads stopped ones), or add "
        f"other backups; after a restore without the data, start an executor that has it, or {again}"
    )
    return _about(owner, f"{size} of its code and data are not in the backup", remedy)


def _secrets(state: State, owner: Job | Schedule | App) -> set[str]:
    if isinstance(owner, App):
        return {name for group in owner.current.version.groups() for name in group.secrets.values()}
    groups = list(all_groups(owner.spec))
    if isinstance(owner, Job):
        groups += [group.spec for group in state.groups_of(owner) if group.spec is not None]
    return {name for group in groups for name in group.secrets.values()}


def _of_job(state: State, job: Job, available: Available) -> Iterator[Problem]:
    if job.spec.is_pool:
        reason = "consists of a program's calls, and continues only if that program reaches the restored masters"
        yield _about(job, reason, "otherwise cancel the job, and run the program again", is_loss=False)
    elif not job.spec.durable and (count := _tasks_with_data_on_executors(state, job)):  # steps are in the state
        reason = f"the large results or output files of {count} finished tasks are only on their executors"
        remedy = "keep these executors, or the tasks must run again when their results are needed"
        yield _about(job, reason, remedy, is_loss=False)


def _tasks_with_data_on_executors(state: State, job: Job) -> int:
    count = 0
    for group in state.groups_of(job):
        if group_spec(job, group).outputs:
            count += group.succeeded
            continue
        for _, row in state.results.of_group(job.uid, group.name):
            if row.outcome == "succeeded" and row.results:
                results = decode_results(row.results)
                kept = sum(1 << at for at, one in enumerate(results) if _is_only_on_executor(one))
                count += (kept & ~row.rerun_bits).bit_count()
    return count


def _is_only_on_executor(result: Result) -> bool:
    return isinstance(result, KeptResult) and not (result.url or result.is_blob)
