"""What the masters must store, derived from the committed commands without the rules for archives."""

from msgspec import Struct
from msgspec.structs import replace

from tests.sim.raft.ledger import Violation
from tests.support.entries import encode_entry
from tiflow.errors import Internal
from tiflow.sched.apply.machine import Machine
from tiflow.sched.state.commands import (
    DeleteArchived,
    DeleteJob,
    ExpireArchived,
    PruneJobs,
    UnarchiveJob,
    decode_entry,
)

GONE = ("expired", "deleted")  #: the places of jobs that have left the masters


class ModelJob(Struct):
    id: str
    place: str = "state"  #: or "archive", "expired" or "deleted"
    was_archived: bool = False
    mod_revision: int = 0
    has_expired: bool = False
    #: whether the database was reverted when the masters had, or were about to have, no means to write the job again
    may_be_outdated: bool = False
    events: set[tuple[int, str]] = set()


class Model:
    """A command takes effect when the first master applies it."""

    def __init__(self, database):
        self.jobs = {}  #: by uid
        self._database = database
        self._machine = Machine()  # for the life cycle of jobs
        self.state = self._machine.state
        self._digests = {}
        self._contents = {}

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
        if isinstance(command, UnarchiveJob) and command.job and command.uid in self.state.job_ids:
            known = self.jobs[command.uid]
            if known.place in GONE or (known.place == "archive" and command.job.mod_revision != known.mod_revision):
                raise Violation(f"an outdated version of job {command.uid} has returned from the archive")
        for job in self.state.jobs.values():
            if job.uid not in self.jobs:
                self.jobs[job.uid] = ModelJob(job.id)
            self.jobs[job.uid].mod_revision = job.mod_revision
            self.jobs[job.uid].events |= self._events_in_state(job.uid)
        match command:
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
        """Whether a job must still exist."""
        job = self.jobs[uid]
        if job.place == "expired":
            return self._database is not None and not job.may_be_outdated
        return job.place != "deleted"

    def _move(self, uids, source, target):
        for uid in uids:
            if self.jobs[uid].place == source:
                self.jobs[uid].place = target

    def _events_in_state(self, uid):
        record = self.state.events.get(uid)
        return {(event.revision, event.kind) for event in record.events} if record else set()

    def check_archive(self, name, archive):
        for (uid, job), record in zip(self.jobs.items(), archive.records(list(self.jobs)), strict=True):
            archived = job.place == "archive"
            events = sorted(job.events - self._events_in_state(uid)) if job.place not in GONE else []
            found_events = sorted((event.revision, event.kind) for event in record.events)
            found = (record.job is not None, bool(record.body), found_events)
            if job.place == "state" and job.was_archived:  # the archive has an older version
                archived = True
            if found != (expected := (archived, archived, events)):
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
        events = {(event.revision, event.kind) for event in record.events}
        if record.job is None or record.job.mod_revision != job.mod_revision or events != job.events:
            raise Violation(f"job {uid} {why}, but the database has {record.job} with the events {sorted(events)}")
