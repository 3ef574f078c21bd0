"""What the masters must store, derived from the committed commands without the rules for archives and files."""

from collections import defaultdict

from msgspec import Struct
from msgspec.structs import replace

from tests.sim.raft.ledger import Violation
from tests.support.entries import encode_entry
from tiflow.errors import Internal
from tiflow.sched.apply.checkpoints import COPIED
from tiflow.sched.apply.machine import Machine
from tiflow.sched.state.commands import (
    DeleteArchived,
    DeleteJob,
    ExpireArchived,
    PruneJobs,
    UnarchiveJob,
    WriteCheckpoints,
    decode_entry,
)
from tiflow.sched.state.model import Saved

KEYS = "ab"
GONE = ("expired", "deleted")  #: the places of jobs that have left the masters


class ModelJob(Struct):
    id: str
    source: int  #: uid of the job that it continues
    source_version: int  #: of that job, when this one was submitted
    place: str = "state"  #: or "archive", "expired" or "deleted"
    was_archived: bool = False
    mod_revision: int = 0
    has_expired: bool = False
    #: whether the database was reverted when the masters had, or were about to have, no means to write the job again
    may_be_outdated: bool = False
    versions: list[dict[str, Saved]] = []  #: its checkpoints after each write
    fences: dict[str, int] = {}
    events: set[tuple[int, str]] = set()


class Model:
    """A command takes effect when the first master applies it."""

    def __init__(self, masters, database):
        self.jobs = {}  #: by uid
        self.written = set()  #: values of all committed writes
        self._masters = masters
        self._database = database
        self._machine = Machine()  # for the life cycle of jobs
        self.state = self._machine.state
        self._digests = {}
        self._contents = {}
        self._holders = defaultdict(set)  # by file: the masters that have stored it
        self._removed = {}

    def applied(self, name, entry, state):
        if state.revision > self.state.revision:
            decoded = decode_entry(entry)
            for command in decoded.commands:
                (reply,) = self._machine.apply(encode_entry(replace(decoded, commands=(command,))))
                if isinstance(reply.error, Internal):
                    raise Violation(str(reply.error))
                if reply.error is None:
                    self._follow(command)
            self._digests[self.state.revision] = self.state.digest
        if state.digest != self._digests.get(state.revision):
            raise Violation(f"{name} has another state at revision {state.revision}")

    def _follow(self, command):
        for job in self.state.jobs.values():
            if job.uid not in self.jobs:
                version = self.version(job.from_uid) if job.from_uid else 0
                self.jobs[job.uid] = ModelJob(job.id, job.from_uid, version, versions=[{}])
            self.jobs[job.uid].mod_revision = job.mod_revision
            self.jobs[job.uid].events |= self._events_in_state(job.uid)
        match command:
            case WriteCheckpoints():
                self._write(self.jobs[command.uid], command)
                if self.state.checkpoints.of(command.uid).values != self.jobs[command.uid].versions[-1]:
                    raise Violation(f"the state has wrong checkpoints after {command}")
            case PruneJobs():
                self._move([uid for uid, _ in command.jobs if uid not in self.state.job_ids], "state", "archive")
            case DeleteJob():
                self._move([command.uid], "state", "deleted")
            case DeleteArchived():
                self._move([command.job.uid], "archive", "deleted")
                self._move([command.job.uid], "expired", "deleted")
            case ExpireArchived() if self.state.expired_total > sum(job.has_expired for job in self.jobs.values()):
                for uid in [job.uid for job in command.jobs if self.jobs[job.uid].place == "archive"]:
                    self._expire(uid)
            case UnarchiveJob(uid=uid) if uid in self.state.job_ids:
                job = self.jobs[uid]
                if job.place in GONE or self.state.checkpoints.of(uid).values != job.versions[-1]:
                    raise Violation(f"an outdated version of job {uid} has returned from the archive")
                job.place, job.was_archived = "state", True

    def _expire(self, uid):
        job = self.jobs[uid]
        job.place, job.has_expired = "expired", True
        if self._database is not None and not job.may_be_outdated:
            self._check_mirrored(uid, "has expired")

    def database_reverted(self):
        for job in self.jobs.values():
            job.may_be_outdated |= job.place != "state"

    def is_readable(self, uid):
        """Whether the checkpoints of a job must still exist."""
        job = self.jobs[uid]
        if job.place == "expired":
            return self._database is not None and not job.may_be_outdated
        return job.place != "deleted"

    def _move(self, uids, source, target):
        for uid in uids:
            if self.jobs[uid].place == source:
                self.jobs[uid].place = target

    def _write(self, job, command):
        if command.holder == COPIED and job.fences.get(COPIED):
            return
        if command.attempt < job.fences.get(command.holder, 0):
            raise Violation(f"a replaced attempt has written: {command}")
        job.fences[command.holder] = command.attempt
        for saved in command.puts:
            if saved.file and 2 * len(self._holders[saved.file]) <= self._masters:
                raise Violation(f"a file is committed, but only {sorted(self._holders[saved.file])} have stored it")
            if saved.file in self._removed:
                raise Violation(f"a file is committed that {self._removed[saved.file]} has deleted")
            self.written.add(self._value(saved))
        kept = {key: saved for key, saved in job.versions[-1].items() if key not in command.deletions}
        job.versions.append(kept | {saved.key: saved for saved in command.puts})
        if command.holder == COPIED and command.attempt and not self.jobs[job.source].may_be_outdated:
            for key in KEYS:
                self.check_read(job.source, key, job.source_version, self._value(job.versions[-1].get(key)))

    def _value(self, saved):
        return saved and (self._contents[saved.file] if saved.file else saved.value)

    def _events_in_state(self, uid):
        record = self.state.events.get(uid)
        return {(event.revision, event.kind) for event in record.events} if record else set()

    def version(self, uid):
        return len(self.jobs[uid].versions) - 1

    def check_read(self, uid, key, since, value):
        """Check linearizability: a read that began at version `since` returns that version or a later one."""
        possible = [self._value(version.get(key)) for version in self.jobs[uid].versions[since:]]
        if value not in possible:
            raise Violation(f"checkpoint {key} of job {uid} was read as {value}, but it was {possible}")

    def files(self):
        """Return the values of the files that checkpoints have, by name."""
        jobs = (job for job in self.jobs.values() if job.place not in GONE)
        return {one.file: self._value(one) for job in jobs for one in job.versions[-1].values() if one.file}

    def stored(self, name, file, value):
        self._contents[file] = value
        self._holders[file].add(name)

    def removed(self, name, file):
        if file in self.files():
            raise Violation(f"{name} deletes a file that a checkpoint has")
        self._removed[file] = name

    def check_archive(self, name, archive):
        for (uid, job), record in zip(self.jobs.items(), archive.records(list(self.jobs)), strict=True):
            archived = job.place == "archive"
            events = sorted(job.events - self._events_in_state(uid)) if job.place not in GONE else []
            inline = {saved for saved in job.versions[-1].values() if archived and not saved.file}
            found_events = sorted((event.revision, event.kind) for event in record.events)
            found = (record.job is not None, bool(record.body), found_events, set(record.checkpoints))
            if job.place == "state" and job.was_archived:  # the archive has an older version
                archived, inline = True, found[3]
            if found != (expected := (archived, archived, events, inline)):
                raise Violation(f"the archive of {name} has {found} of job {uid}, not {expected}")
        counted = sum(self.state.archived_jobs.counts.values())
        if counted != sum(job.place == "archive" for job in self.jobs.values()):
            raise Violation(f"the state counts {counted} archived jobs")
        size = sum(record.job.archived_bytes for record in archive.records(list(self.jobs)) if record.job)
        if size != archive.extent().size_bytes:
            raise Violation(f"the archive of {name} has {size} bytes, not {archive.extent().size_bytes}")

    def check_database(self):
        """Check the database when the leader reports that it is up to date."""
        for uid, job in self.jobs.items():
            if job.place in GONE and job.may_be_outdated:
                continue
            if job.place != "deleted":
                self._check_mirrored(uid, "is in the cluster")
            elif not self._database.record(uid).deleted:
                raise Violation(f"job {uid} was deleted, but the database has it")

    def _check_mirrored(self, uid, why):
        job, record = self.jobs[uid], self._database.record(uid)
        values = {saved.key: saved.value for saved in record.checkpoints}
        expected = {key: self._value(saved) for key, saved in job.versions[-1].items()}
        is_copying = job.source and not job.fences.get(COPIED)
        events = {(event.revision, event.kind) for event in record.events}
        if record.job is None or record.job.mod_revision != job.mod_revision or events != job.events:
            raise Violation(f"job {uid} {why}, but the database has {record.job} with the events {sorted(events)}")
        if values != expected and not is_copying:
            raise Violation(f"job {uid} {why}, but the database has the checkpoints {values}, not {expected}")
