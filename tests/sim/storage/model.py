"""What the masters must store, derived from the committed entries without the code of the archive."""

from msgspec import Struct
from msgspec.structs import replace

from tests.sim.raft.oracle import Violation
from tiflow.errors import Unavailable
from tiflow.master.archive.rows import unpack
from tiflow.sched.machine import Machine
from tiflow.sched.state.calls import Call

GONE = ("expired", "deleted")  #: the places of jobs that have left the masters


class ModelJob(Struct):
    call: Call  #: the newest version
    place: str = "state"  #: or "archive", "expired" or "deleted"
    archived: Call | None = None  #: the version in the archive
    has_returned: bool = False
    #: whether the database was reverted when the masters had, or were about to have, no means to write the job again
    may_be_outdated: bool = False

    @property
    def id(self):
        return self.call.request.id

    @property
    def mirrored(self):
        """The newest version in the database, where a digest replaces the arguments of an ended job."""
        request = self.call.request
        if self.call.outcome is None:
            return self.call
        digest = request.digest or request.digest_of_bytes()
        return replace(self.call, request=replace(request, arguments=b"", digest=digest))


def call_in(record):
    """Return the row of the job in a record, or why there is none."""
    if record.job is None:
        return None
    try:
        rows = unpack(record)
    except Unavailable as error:
        return str(error)
    return rows["calls"][0] if rows["templates"] else "no template"


class Model:
    """An entry takes effect when the first master applies it."""

    def __init__(self, database):
        self.jobs = {}  #: by uid
        self._database = database
        self._machine = Machine()
        self.state = self._machine.state
        self._entries = {}  #: by revision

    @property
    def archive_changes(self):
        return self.state.cluster_row.archive_changes

    def applied(self, name, entry, revision):
        if revision > self.state.revision:
            self._follow(self._machine.apply(entry))
            self._entries[revision] = entry
        if entry != self._entries[revision]:
            raise Violation(f"{name} has another entry at revision {revision}")

    def _follow(self, applied):
        for uid, old, call in applied.changes.get("calls", ()):
            if call is None:
                continue
            job = self.jobs.setdefault(uid, ModelJob(call))
            if old is None and job.call is not call:
                self._return(job, call)
            job.call = call
        for update in applied.archive:
            change = update.change
            job = self.jobs.get(change.uid)
            if job is None:  # it has begun and was deleted within one entry
                continue
            if change.action == "store":
                job.place, job.archived = "archive", job.call
            elif change.action == "delete":
                job.place, job.archived = "deleted", None
            else:
                self._expire(job)

    def _return(self, job, call):
        # The same entry may already have retried the job.
        is_same = replace(call, archive_at_ms=job.call.archive_at_ms) == job.call
        if job.place != "archive" or not (is_same or call.retry_token != job.call.retry_token):
            raise Violation(f"an outdated version of job {call.uid} has returned from the archive")
        job.place, job.has_returned = "state", True

    def _expire(self, job):
        if job.place != "archive":
            raise Violation(f"job {job.call.uid} has expired, although its place is {job.place}")
        job.place, job.archived = "expired", None
        if self._database is not None and not job.may_be_outdated:
            self._check_mirrored(job, "has expired")

    def database_reverted(self):
        for job in self.jobs.values():
            job.may_be_outdated |= job.place != "state"

    def is_readable(self, uid):
        """Whether a job must still exist."""
        job = self.jobs[uid]
        if job.place == "expired":
            return self._database is not None and not job.may_be_outdated
        return job.place != "deleted"

    def check_archive(self, name, archive):
        size_bytes, code = 0, {}
        for uid, job in self.jobs.items():
            (record,) = archive.history.records([uid])
            if call_in(record) != job.archived:
                raise Violation(f"the archive of {name} has {call_in(record)} of job {uid}, not {job.archived}")
            if record.job is not None:
                size_bytes += record.job.archived_bytes
                code[record.code.digest] = len(record.code.body)
        counted = sum(self.state.cluster_row.archived.values())
        if counted != sum(job.place == "archive" for job in self.jobs.values()):
            raise Violation(f"the state counts {counted} archived jobs")
        size_bytes += sum(code.values())
        if size_bytes != archive.extent().size_bytes:
            raise Violation(f"the archive of {name} has {size_bytes} bytes, not {archive.extent().size_bytes}")

    def check_database(self):
        """Check the database when the leader reports that it is up to date."""
        for uid, job in self.jobs.items():
            if job.place in GONE and job.may_be_outdated:
                continue
            if job.place != "deleted":
                self._check_mirrored(job, "is in the cluster")
            elif self._database.record(uid).job is not None:
                raise Violation(f"job {uid} was deleted, but the database has it")

    def _check_mirrored(self, job, why):
        found = call_in(self._database.record(job.call.uid))
        if found != job.mirrored:
            raise Violation(f"job {job.call.uid} {why}, but the database has {found}, not {job.mirrored}")
