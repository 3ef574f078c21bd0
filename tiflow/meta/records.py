"""The plain values that are written to the archive and to the metadata database."""

from msgspec import Struct

from tiflow.spec.model import Millis


class JobRow(Struct, frozen=True, kw_only=True):
    """A row of the table `jobs`. Field names are column names."""

    uid: int  #: the key; an id can be reused once its job was deleted or has expired
    id: str
    state: str
    type: str  #: type of work of the first group, for example command or python
    spec: bytes  #: msgpack of model.JobSpec
    token: str = ""
    job_key: str = ""  #: `Job.key`
    failures_reported: int = 0
    priority: int
    total: int  #: number of tasks
    succeeded: int
    failed: int
    canceled: int
    submitted_at_ms: Millis
    started_at_ms: Millis = 0  #: 0: not started
    ended_at_ms: Millis = 0  #: 0: not ended
    kept_until_ms: Millis = 0  #: when the job expires according to its `keep`; 0: it has no `keep`, or has not ended
    mod_revision: int  #: 0: the database has rejected the job, so the row is only a placeholder
    #: Approximate size of the job in the archive of the masters; 0: it is not archived. An archived job is always
    #: written with all its events, so this also shows that the database has the whole job.
    archived_bytes: int = 0
    info: bytes | None = None  #: msgpack of `JobInfo` if the job has ended


class EventRow(Struct, frozen=True):
    """A row of the table `job_events`: an event in the history of a job."""

    uid: int
    revision: int
    seq: int  #: position within the revision, from 1
    at_ms: Millis
    kind: str
    message: str
    by_whom: str = ""  #: who caused the event; not named `by`, which is an SQL keyword


class JobVersion(Struct, frozen=True):
    """The changes to a job, for the metadata database. Writing a version twice changes nothing."""

    uid: int
    job: JobRow | None = None  #: None: only events have changed
    events: tuple[EventRow, ...] = ()
    archive: bytes | None = None  #: see JOB_ARCHIVES; None: the job has not ended


class Position(Struct, frozen=True):
    """How far the metadata database has followed the masters."""

    revision: int = 0  #: revision of the replicated state
    archived: int = 0  #: the number of the last change to the archive


class Batch(Struct, frozen=True):
    """The changes that advance the metadata database from one position to another."""

    to: Position
    written: tuple[JobVersion, ...] = ()  #: a job may have several versions, the newest last
    deleted: tuple[int, ...] = ()  #: uids of deleted jobs
    is_cut: bool = False  #: whether there are more changes that did not fit into this batch
    next_fence: int = 0  #: `State.next_placement`; 0: the database keeps its value
