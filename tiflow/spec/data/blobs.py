"""The values used in blob requests and replies. See `tiflow.store`."""

from enum import IntEnum
from typing import Annotated, NamedTuple, TypeAlias

from msgspec import Meta, Struct

from tiflow.spec.model import BLOB_BYTES_MAX, Blob
from tiflow.spec.rules import ID_CHARS

STALLED_S = 2.0  #: after this time without progress, a caller asks the leader whether the holder is down
PART_BYTES = 512 << 10  #: data per request or reply; this bounds the memory of every process that relays it
BLOBS_PER_REQUEST = 1_000

Name: TypeAlias = Annotated[str, Meta(pattern=f"^{ID_CHARS}\\Z", max_length=128)]  #: safe to use in a path
Offset: TypeAlias = Annotated[int, Meta(ge=0, le=BLOB_BYTES_MAX)]
Blobs: TypeAlias = Annotated[tuple[Blob, ...], Meta(max_length=BLOBS_PER_REQUEST)]


class Key(NamedTuple):
    project: Name
    blob: Blob


class Use(IntEnum):
    """Why a blob is kept. If a blob has several uses, the highest counts. The numbers are stored in the archive."""

    NONE = 0
    SPARE = 1  #: succeeded work used the blob, and might be cloned or recomputed; or a job failed long ago
    RETRY = 2  #: a failed or canceled job needs the blob if it is retried, or the blob is an old result
    RESULT = 3  #: the blob is a durable result or the exception of a job that has ended
    ACTIVE = 4  #: an unfinished job, a schedule or a version of an app needs the blob


class BlobPart(NamedTuple):
    blob: Blob
    offset: Offset
    data: Annotated[bytes, Meta(max_length=PART_BYTES)]


class Route(Struct, frozen=True):
    """How to reach a holder, which is an executor or a master that stores blobs."""

    holder: str  #: the uid of an executor, or the address of a master
    address: str
    ticket: bytes = b""  #: only set if the holder is an executor

    @property
    def is_master(self) -> bool:
        return self.holder == self.address


class ResultFile(Struct, frozen=True):
    """A task result that is stored on its executor, and so can become a blob without being transferred."""

    executor: Annotated[str, Meta(max_length=128)]  #: uid of the executor
    job_uid: Annotated[int, Meta(ge=0, le=1 << 53)]
    index: Annotated[int, Meta(ge=0, le=1 << 32)]
    attempt: Annotated[int, Meta(ge=0, le=1 << 32)]


class BlobPinStatus(Struct, frozen=True):
    """The state of the blobs of a pin."""

    project: str
    ttl_ms: int  #: time within which the pin must be renewed
    is_safe: bool = False  #: whether every blob is stored on two machines
    missing: tuple[int, ...] = ()  #: positions of the blobs that the client must write to `target`
    target: Route | None = None
    problem: str = ""  #: why no holder can accept the next copy right now
    is_full: bool = False  #: whether `problem` is a lack of disk space


class Sources(Struct, frozen=True):
    """The locations of blobs."""

    routes: tuple[Route, ...] = ()
    holders: tuple[tuple[int, ...], ...] = ()  #: for each blob: positions in `routes`, the best first
    is_busy: bool = False  #: whether busy holders were left out, in which case the caller should ask again soon


class Orders(Struct, frozen=True):
    """The leader's reply to the report of a holder."""

    is_known: bool = True  #: if false, the holder must report all of its blobs
    interval_ms: int = 1_000  #: time until the next report
    remove: tuple[Key, ...] = ()
    #: Only set on request: the number of blobs that need more copies before the holder may leave. For a master that
    #: has just started, the number that need more copies before the next master may be replaced.
    awaited_copies: int = 0
    pauses_listing: bool = False  #: if true, the next report must not continue the listing of the store
    wanted: tuple[Key, ...] = ()  #: blobs that the holder must report as added or as removed, ahead of its listing
