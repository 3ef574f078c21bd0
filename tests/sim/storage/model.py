"""What the masters must store, derived from the committed commands without the rules for archives and files."""

from collections import defaultdict

from msgspec import Struct
from msgspec.structs import replace

from tests.sim.raft.ledger import Violation
from tiflow.errors import Internal
from tiflow.sched.apply.checkpoints import COPIED
from tiflow.sched.apply.machine import Machine
from tiflow.sched.state.commands import (
    DeleteArchived,
    DeleteJob,
    PruneJobs,
    UnarchiveJob,
    WriteCheckpoints,
    decode_entry,
    encode_entry,
)
from tiflow.sched.state.model import Saved

KEYS = "ab"


class ModelJob(Struct):
    id: str
    source: int  #: uid of the job that it continues
    source_version: int  #: of that job, when this one was submitted
    place: str = "state"  #: or "archive", or "deleted"
    was_archived: bool = False
    versions: list[dict[str, Saved]] = []  #: its checkpoints after each write
    fences: dict[str, int] = {}
    events: set[tuple[int, str]] = set()


class Model:
    """A command takes effect when the first master applies it."""

    def __init__(self, masters):
        self.jobs = {}  #: by uid
        self.written = set()  #: values of all committed writes
        self._masters = masters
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
                self._move([job.uid for job in command.jobs], "archive", "deleted")
            case UnarchiveJob(uid=uid) if uid in self.state.job_ids:
                job = self.jobs[uid]
                if job.place == "deleted" or self.state.checkpoints.of(uid).values != job.versions[-1]:
                    raise Violation(f"an outdated version of job {uid} has returned from the archive")
                job.place, job.was_archived = "state", True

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
        if command.holder == COPIED and command.attempt:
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
        jobs = (job for job in self.jobs.values() if job.place != "deleted")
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
            events = sorted(job.events - self._events_in_state(uid)) if job.place != "deleted" else []
            inline = {saved for saved in job.versions[-1].values() if archived and not saved.file}
            found_events = sorted((event.revision, event.kind) for event in record.events)
            found = (record.job is not None, bool(record.body), found_events, set(record.checkpoints))
            if job.place == "state" and job.was_archived:  # the archive has an older version
                archived, inline = True, found[3]
            if found != (expected := (archived, archived, events, inline)):
                raise Violation(f"the archive of {name} has {found} of job {uid}, not {expected}")
