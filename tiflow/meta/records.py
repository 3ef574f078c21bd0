"""The plain values that are written to the archive, to the metadata database and to backups."""

from typing import NamedTuple

from msgspec import Struct

from tiflow.spec.data.blobs import Use
from tiflow.spec.model import NOTIFICATION, Blob, Millis


class JobRow(Struct, frozen=True, kw_only=True, gc=False, array_like=True):
    """A row of the table `jobs`. The fields are its columns, in the same order."""

    uid: int  #: the key; an id can be reused once its job was deleted or has expired
    id: str
    project: str
    state: str
    type: str  #: for example command or python
    priority: int
    total: int  #: number of tasks
    succeeded: int
    failed: int
    canceled: int
    submitted_at_ms: Millis
    started_at_ms: Millis = 0  #: 0: not started
    ended_at_ms: Millis = 0  #: 0: not ended
    kept_until_ms: Millis = 0  #: when the job expires according to its `keep`; 0: it has no `keep`, or has not ended
    code: str = ""  #: the digest of its `SharedCode`
    #: Tells a new leader whether the job has changed since the row was written. It is 0 if the database has rejected
    #: the job, so that the row is only a placeholder. The mirror negates it when it applies the rule that ended jobs
    #: have no arguments, so the index of this column finds the rows that were written without that rule.
    checksum: int
    change: int = 0  #: the number of the change that has last put the job into the archive; 0: it is not archived
    archived_bytes: int = 0  #: approximate size of the job in the archive, without its code
    info: bytes | None = None  #: msgpack of `JobInfo` if the job has ended

    @property
    def use_of_code(self) -> Use:
        """Why a job that has ended keeps the blobs of its code."""
        if self.state == "succeeded" or self.type == "calls":
            return Use.SPARE
        return Use.RETRY


class SharedCode(Struct, frozen=True, gc=False):
    """The templates that a job needs. They are stored once, for as long as any job refers to them."""

    digest: str
    project: str
    body: bytes
    blobs: tuple[Blob, ...] = ()


class JobRecord(Struct, frozen=True, gc=False, omit_defaults=True):
    """Everything that is stored about a job, or the job's removal. Writing a record twice changes nothing."""

    uid: int
    job: JobRow | None = None  #: None: the job is removed
    body: bytes = b""  #: its rows in the replicated state
    code: SharedCode | None = None  #: may be None if an earlier record of the same page has the code
    blobs: tuple[tuple[Blob, Use], ...] = ()  #: without the code's blobs. Only the masters' archive stores them
    is_deleted: bool = False  #: whether a user has removed the job, so that the metadata database must not keep it


class ArchivedJob(NamedTuple):
    """What is needed to remove a job."""

    uid: int
    id: str
    state: str
    type: str
    change: int

    @property
    def counted_as(self) -> str:
        """The key under which the replicated state counts the job."""
        return NOTIFICATION if self.type == NOTIFICATION else self.state


class ReceiptRow(NamedTuple):
    """A row of the table `receipts`."""

    client: str  #: a digest of the name of the client
    check_at_ms: Millis
    body: bytes  #: msgpack of `Receipt`


class Position(Struct, frozen=True):
    """How far the metadata database has followed the masters."""

    revision: int = 0  #: the database contains nothing that is newer than this revision of the replicated state
    archived: int = 0  #: the database contains all changes to the archive up to this number
    writes: int = 0  #: the number of its transactions, which shows a revert even if the masters are idle


class ChangeBatch(Struct, frozen=True):
    """The changes that one transaction writes to the metadata database."""

    revision: int
    archived: int  #: this field and `revision` describe the new `Position`
    records: tuple[JobRecord, ...] = ()  #: a job may have several records, the newest last
    receipts: tuple[ReceiptRow, ...] = ()
    receipts_from_ms: Millis = 0  #: receipts with an earlier `check_at_ms` are deleted
    is_cut: bool = False  #: whether there are more changes that did not fit into this batch
    next_fence: int = 0  #: `State.next_uid`; 0: the database keeps its value
