"""The plain values that are written to the metadata database."""

from collections.abc import Iterable

from msgspec import Struct

from tiflow.spec.model import Millis

PACKET_OVERHEAD = 4_096  #: size of the rest of a statement, in bytes
ARCHIVE_PART_BYTES = 4 << 20


def packet_bytes(body: bytes) -> int:
    """Return the approximate size of a statement that contains `body`. Escaping doubles some bytes."""
    return 2 * len(body) - len(body.translate(None, b"\0\n\r\x1a\"'\\")) + PACKET_OVERHEAD


def archive_parts(body: bytes, *, split: bool) -> list[bytes]:
    """Return the bodies of the rows of an archive. Releases before format 4 cannot read one that is split."""
    if not split:
        return [body]
    return [body[at : at + ARCHIVE_PART_BYTES] for at in range(0, len(body), ARCHIVE_PART_BYTES)]


class JobRow(Struct, frozen=True, kw_only=True):
    """A row of the table `jobs`. Field names are column names."""

    uid: int  #: the key; an id can be reused once its job is deleted
    id: str
    cluster_id: str
    state: str
    type: str  #: type of work of the first group, for example command or python
    spec: bytes  #: msgpack of model.JobSpec
    token: str = ""
    priority: int
    total: int  #: number of tasks
    succeeded: int
    failed: int
    canceled: int
    submitted_at_ms: Millis
    started_at_ms: Millis = 0  #: 0: not started
    ended_at_ms: Millis = 0  #: 0: not ended
    mod_revision: int
    info: bytes | None = None  #: msgpack of `JobInfo` if the job has ended; None before format 4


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
    """A new version of a job."""

    job: JobRow
    events: tuple[EventRow, ...] = ()
    archive: bytes | None = None  #: the archived state of a job that has ended; None: it has not ended

    @property
    def size(self) -> int:
        """The size of the bodies in bytes."""
        return len(self.job.spec) + len(self.archive or b"")

    @property
    def packet(self) -> int:
        """The packet size that the server must accept, in bytes."""
        return max(map(packet_bytes, (self.job.spec, *archive_parts(self.archive or b"", split=bool(self.job.info)))))


class Refused(Struct, frozen=True):
    """A version of a job that the database has rejected, so that it was written without its bodies."""

    uid: int
    id: str
    packet: int  #: the packet size that the server would have to accept, in bytes


class Fence(Struct, frozen=True):
    """The attempt that may currently write checkpoints for a holder."""

    uid: int  #: uid of the job
    holder: str  #: "": the job master; otherwise the name of a worker
    attempt: int


class Batch(Struct, frozen=True):
    """The changes that bring the database from one revision to another."""

    to: int
    written: Iterable[JobVersion] = ()  #: read once in the writing thread, because building rows takes time
    deleted: tuple[int, ...] = ()  #: uids of deleted jobs
    persisted: int = 0  #: the highest revision at which the masters have seen the database
    pruned: int = 0  #: number of jobs that were pruned from the masters so far
    is_cut: bool = False  #: whether more changes did not fit
