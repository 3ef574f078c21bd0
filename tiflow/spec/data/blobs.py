"""The values in requests about blobs. See `tiflow.store`."""

from typing import Annotated, NamedTuple, TypeAlias

from msgspec import Meta, Struct

from tiflow.spec.model import BLOB_BYTES_MAX, Blob
from tiflow.spec.rules import ID_CHARS

PART_BYTES = 512 << 10  #: data per request or reply, which bounds the memory of all processes on its way
BLOBS_PER_REQUEST = 1_000

Name: TypeAlias = Annotated[str, Meta(pattern=f"^{ID_CHARS}\\Z", max_length=128)]  #: it can be part of a path
Offset: TypeAlias = Annotated[int, Meta(ge=0, le=BLOB_BYTES_MAX)]
Blobs: TypeAlias = Annotated[tuple[Blob, ...], Meta(max_length=BLOBS_PER_REQUEST)]


class Key(NamedTuple):
    project: Name
    blob: Blob


class Part(NamedTuple):
    blob: Blob
    offset: Offset
    data: Annotated[bytes, Meta(max_length=PART_BYTES)]


class Route(Struct, frozen=True):
    """The way to a holder: an executor or a master that stores blobs."""

    holder: str  #: the uid of an executor, or the address of a master
    address: str
    ticket: bytes = b""  #: for an executor

    @property
    def is_master(self) -> bool:
        return self.holder == self.address


class ResultFile(Struct, frozen=True):
    """A result of a task on its executor, which can become a blob without a transfer."""

    executor: Annotated[str, Meta(max_length=128)]  #: its uid
    job_uid: Annotated[int, Meta(ge=0, le=1 << 53)]
    group: Name
    index: Annotated[int, Meta(ge=0, le=1 << 32)]
    attempt: Annotated[int, Meta(ge=0, le=1 << 32)]


class Kept(Struct, frozen=True):
    """The state of the blobs of a lease."""

    project: str
    lease_ms: int  #: time within which the lease must be renewed
    is_safe: bool = False  #: whether all are on two machines
    missing: tuple[int, ...] = ()  #: positions of the blobs that the client must write to `target`
    target: Route | None = None
    problem: str = ""  #: why no holder takes the next copy just now
    is_full: bool = False  #: whether that is for lack of room


class Sources(Struct, frozen=True):
    """Where blobs are."""

    routes: tuple[Route, ...] = ()
    holders: tuple[tuple[int, ...], ...] = ()  #: for each blob: positions in `routes`, the best first
    is_busy: bool = False  #: whether holders were left out because others read from them; ask again soon


class Orders(Struct, frozen=True):
    """The leader's reply to the report of a holder."""

    is_known: bool = True  #: false: the holder must report all its blobs
    interval_ms: int = 1_000  #: until the next report
    remove: tuple[Key, ...] = ()
    #: if the holder has asked: the number of blobs that need further copies before it may leave. For a master
    #: that has started: before the next master may be replaced
    awaited_copies: int = 0
