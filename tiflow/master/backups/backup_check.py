"""Finds the jobs and schedules of a backup that could not continue after a restore, or would lack data. No I/O."""

from collections.abc import Container, Iterable, Iterator

from msgspec import Struct

from tiflow.base import terminal
from tiflow.master.translation import blobs, payloads
from tiflow.master.views.results import ranges_only_on_executor, results_from
from tiflow.meta.archive_file import ArchivePage
from tiflow.sched.actions.lookup import options_of
from tiflow.sched.machine import rows_of_job
from tiflow.sched.state.access import AccessToken
from tiflow.sched.state.calls import Call, Kind
from tiflow.sched.state.state import State
from tiflow.security.principal import JOIN
from tiflow.security.tls import fingerprints
from tiflow.spec.data.blobs import Key, Use
from tiflow.spec.model import DAY_MS, Blob

_KEYS_REMEDY = "restore with --keys DIR, where DIR/secret-keys and DIR/tls are copies from an old master"


class BackupProblem(Struct, frozen=True):
    """Something that a restored cluster would lack."""

    kind: str  #: job, schedule, app, secret, token or cluster
    project: str
    name: str
    reason: str
    remedy: str
    #: whether a restore loses it, and so requires --allow-loss; if not, no backup ever contains it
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


class Needs(Struct, frozen=True):
    """What an unfinished job, a schedule or an app needs besides its rows."""

    kind: str
    project: str
    name: str
    blobs: set[Key] = set()
    secrets: set[str] = set()


def needs_of(state: State) -> Iterator[Needs]:
    """Yield the needs of all apps, schedules and unfinished jobs. This reads every row."""
    for app in state.apps.values():
        needs = Needs("app", app.project, app.name)
        for version in app.versions:
            release = state.releases[app.name, version]
            templates = [state.templates[function, version] for function in release.functions]
            code = blobs.of_code({"releases": [release], "templates": templates})
            needs.blobs.update(Key(app.project, blob) for blob in code)
            needs.secrets.update(name for row in templates if row.is_current for name in row.options.secrets)
        yield needs
    for schedule in state.schedules.values():
        if not schedule.app:
            needs = Needs("schedule", schedule.project, schedule.name)
            run = payloads.call_of_request(state, schedule.request)
            needs.blobs.update(Key(schedule.project, blob) for blob in blobs.of_request(run.request))
            _add_code(state, run, needs)
            yield needs
    for uid in state.index.jobs.values():
        job = state.calls[uid]
        if job.outcome is None:
            needs = Needs("job", job.request.project, job.request.id)
            _add_call(state, job, needs)
            yield needs


def _add_call(state: State, call: Call, needs: Needs) -> None:
    rows = rows_of_job(state, call.uid)
    uses = blobs.uses_of_rows(rows, Use.ACTIVE) | dict.fromkeys(blobs.of_code(rows), Use.ACTIVE)
    needs.blobs.update(Key(needs.project, blob) for blob, use in uses.items() if use is Use.ACTIVE)
    _add_code(state, call, needs)
    for _, _, uid in state.index.owned.with_prefix((call.uid,)):
        owned = state.calls[uid]
        if not owned.request.id and owned.kind is not Kind.ITEMS and owned.outcome is None:
            _add_call(state, owned, needs)


def _add_code(state: State, call: Call, needs: Needs) -> None:
    needs.blobs.update(blobs.needed_by_code(state, call))
    options = options_of(state, call)
    needs.secrets.update(options.secrets)
    for follow_up in (options.on_failure, options.on_success):
        if follow_up is not None and follow_up.function in state.index.current:
            needs.secrets.update(state.index.current[follow_up.function].options.secrets)


def problems(state: State, available: Available) -> Iterator[BackupProblem]:
    """Yield the problems of the unfinished jobs, the schedules, the apps and the secrets."""
    key_ids = available.key_ids
    locked = {name: one.key_id for name, one in state.secrets.items() if one.key_id not in (key_ids or ())}
    for needs in needs_of(state):
        yield from _of_needs(needs, locked, available)
    for uid in state.maps:
        job = state.calls[uid]
        if job.request.id and job.outcome is None:
            yield from _of_map(state, job)
    destinations = {one.secret_name: one.name for one in state.destinations.values()}
    for name, key_id in sorted(locked.items()):
        reason = f"is encrypted with the key secret-keys/{key_id}, which is in no backup"
        if key_ids is not None:
            reason += ", and not among the given keys"
        command = f"`tiflow secret put {name}`"
        if name in destinations:
            command = f"`tiflow alert remove {destinations[name]}` and `tiflow alert add`"
        remedy = f"{_KEYS_REMEDY}, or run {command} after the restore"
        yield BackupProblem("secret", "", name, reason, remedy, is_loss=key_ids is not None)


def ended_jobs(state: State, archive: Iterable[ArchivePage]) -> list[tuple[str, dict[Key, Use]]]:
    """Return the id of each ended job that refers to blobs, with these blobs, including the blobs of its code."""
    by_uid: dict[int, tuple[str, dict[Key, Use]]] = {}
    code: dict[str, tuple[Blob, ...]] = {}  # by digest

    def replace_job(uid: int, job_id: str, project: str, uses: dict[Blob, Use]) -> None:
        by_uid.pop(uid, None)
        if uses:
            by_uid[uid] = job_id, {Key(project, blob): use for blob, use in uses.items()}

    for page in archive:
        for _, record in page.changes:
            if record.code is not None:
                code[record.code.digest] = record.code.blobs
            row = record.job
            if row is None:
                by_uid.pop(record.uid, None)
            else:
                of_code = dict.fromkeys(code.get(row.code, ()), row.use_of_code)
                replace_job(record.uid, row.id, row.project, of_code | dict(record.blobs))
    for job_id, uid in state.index.jobs.items():
        job, uses = state.calls[uid], {}
        if job.outcome is not None:
            rows, use = rows_of_job(state, uid), blobs.use_of(job)
            uses = dict.fromkeys(blobs.of_code(rows), use) | blobs.uses_of_rows(rows, use)
        replace_job(uid, job_id, job.request.project, uses)
    return list(by_uid.values())


def of_ended_jobs(state: State, archive: Iterable[ArchivePage], missing: set[Key]) -> Iterator[BackupProblem]:
    """Yield a problem for each ended job that refers to blobs which are `missing` from the backup."""
    if not missing:
        return
    remedy = (
        "back up again while the machines with its data are running (--executor-dir reads stopped executors), or add "
        "the backups of other masters; if the data is gone for good, delete the job, or restore with --allow-loss"
    )
    for job_id, uses in ended_jobs(state, archive):
        keys = missing.intersection(uses)
        if keys:
            size = terminal.size(sum(key.blob.size_bytes for key in keys))
            reason = f"has ended, and {size} of its results, arguments and code are not in the backup"
            yield BackupProblem("job", min(keys).project, job_id, reason, remedy)


def of_authority(cluster_id: str, expected: bytes, found: bytes | None) -> Iterator[BackupProblem]:
    """Compare the CA certificates that the masters created with the certificates that were found. Empty bytes mean
    that there are no certificates, and None means that no key directory was specified."""
    from tiflow.security.certificates import predecessors_in  # a master without TLS never loads this module

    known = {*fingerprints(found or b""), *predecessors_in(found or b"")}
    # During a rotation, the backup also has the previous CA. A later CA is as good as the backup's own.
    if known.issuperset(fingerprints(expected)[:1]):
        return
    reason = "its masters had their own CA, without which no executor or token is accepted, and "
    reason += "tls/ca.pem is another CA" if found else "that CA is in no backup"
    remedy = f"{_KEYS_REMEDY}, or let executors join again and create new tokens"
    yield BackupProblem("cluster", "", cluster_id, reason, remedy, is_loss=found is not None)


def of_tokens(state: State, authority: bytes | None) -> Iterator[BackupProblem]:
    """Yield the valid tokens whose clients would not trust masters with these CA certificates."""
    if not authority:
        return
    accepted = ("", *fingerprints(authority))
    for token in filter(is_lasting, state.tokens.values()):
        has_expired = 0 < token.expires_at_ms < state.clock.wall_ms
        if token.authority not in accepted and not token.revoked_at_ms and not has_expired:
            reason = "names an earlier CA, so its clients cannot connect"
            create = f"tiflow token create {token.name} --role {token.role}"
            create += "".join(f" --project {project}" for project in token.projects)
            remedy = f"run `tiflow token revoke {token.id}` and `{create}` after the restore"
            yield BackupProblem("token", "", token.name, reason, remedy, is_loss=False)


def is_lasting(token: AccessToken) -> bool:
    """Whether a token is of the kind that a web server keeps, and that someone would have to replace by hand."""
    if token.is_login or token.is_in_file or token.role == JOIN:
        return False
    return not token.expires_at_ms or token.expires_at_ms - token.created_at_ms > DAY_MS


def _of_needs(needs: Needs, locked: Container[str], available: Available) -> Iterator[BackupProblem]:
    """Yield the problems with blobs and secrets. `locked` has the names of the secrets whose keys are missing."""
    subject = needs.kind, needs.project, needs.name
    missing = [key for key in needs.blobs if key not in available.blobs]
    if missing:
        size = terminal.size(sum(key.blob.size_bytes for key in missing))
        again = "submit the job again" if needs.kind == "job" else "deploy it again"
        remedy = (
            "back up again while the executors are running (--executor-dir reads stopped ones), or add "
            f"other backups; after a restore without the data, start an executor that has it, or {again}"
        )
        yield BackupProblem(*subject, f"{size} of its code and data are not in the backup", remedy)
    names = sorted(name for name in needs.secrets if name in locked)
    if names and available.key_ids is not None:
        reason = f"needs the secret {', '.join(names)}, whose key is in no backup"
        remedy = f"{_KEYS_REMEDY}, or store the secret again"
        yield BackupProblem(*subject, reason, remedy)


def _of_map(state: State, job: Call) -> Iterator[BackupProblem]:
    subject = "job", job.request.project, job.request.id
    if job.kind is Kind.SUBMISSIONS:
        reason = "consists of a program's calls, and continues only if that program reaches the restored masters"
        yield BackupProblem(*subject, reason, "otherwise cancel the job, and run the program again", is_loss=False)
    elif count := _tasks_with_data_on_executors(state, job):
        reason = f"the large results or output files of {count} finished tasks are only on their executors"
        remedy = "keep these executors, or the tasks must run again when their results are needed"
        yield BackupProblem(*subject, reason, remedy, is_loss=False)


def _tasks_with_data_on_executors(state: State, job: Call) -> int:
    if payloads.task_spec_of(state, job).outputs:
        return state.maps[job.uid].succeeded
    rows = results_from(state, job.uid, 0)
    return sum(len(ranges_only_on_executor(state, job, result, row)) for row, result in rows)
