"""The identity of a member, and how members form a cluster.

The member whose name sorts first generates the cluster id, once all configured members are connected and none of them
has ever belonged to a cluster. A member that lost its disk joins again when it has received a Hello from every other
member. The candidates for which it may have voted are among them, so their highest term is at least as high as that
of its lost votes. It votes again only after it has caught up with a leader, because it may have acknowledged entries
that otherwise only a failed member has.
"""

import contextlib
import fcntl
import os
import zlib
from collections.abc import Mapping
from pathlib import Path
from random import Random
from typing import Any, Final, Protocol

import msgspec
from msgspec import Struct

from tiflow.errors import FailedPrecondition
from tiflow.raft.storage.journal import write_atomically

FILE_NAME: Final = "identity.json"
#: Marks the directories that tiflow can read. The format of the log cannot do that, because development versions
#: before 0.1.0.dev0 used the same format numbers for other contents.
MAGIC: Final = "tiflow-master-1"


class IncompatibleDirectory(ValueError):
    """The identity is intact, but it does not have `MAGIC`."""


class Identity(Struct, frozen=True, kw_only=True):
    """The cluster and the member to which a data directory belongs."""

    cluster_id: str
    name: str
    members: tuple[str, ...]  #: sorted names of all members
    may_vote: bool = True
    term_floor: int = 0  #: the member does not vote in terms up to this one
    origin: str = ""  #: id of the backup from which the members were restored; "": none


class Hello(Protocol):
    """The fields of a peer's Hello that `form` needs."""

    cluster_id: str
    fresh: bool
    term: int
    origin: str


def load_identity(directory: Path, *, name: str, members: tuple[str, ...]) -> Identity | None:
    """Return the identity in `directory`, or None if there is none. Raises FailedPrecondition if it belongs to
    another member."""
    identity = read_identity(directory)
    if identity is None:
        return None
    if identity.name != name:
        raise FailedPrecondition(
            f"{directory} belongs to master {identity.name}, this one is {name}; start it with its previous name and "
            "addresses, or with another data-dir"
        )
    if identity.members != members:
        raise FailedPrecondition(
            f"{directory} was created for the members {', '.join(identity.members)}, but the configuration has "
            f"{', '.join(members)}; the members of a cluster cannot change; `tiflow raft backup` and `restore` "
            "move it to other members"
        )
    return identity


def read_identity(directory: Path) -> Identity | None:
    """Return the identity in `directory` without checking it, or None. Raises FailedPrecondition if the file is
    damaged, or an incompatible version wrote it."""
    path = directory / FILE_NAME
    try:
        return decode_identity(path.read_bytes())
    except FileNotFoundError:
        return None
    except IncompatibleDirectory as error:
        raise FailedPrecondition(f"{directory}: {error}; start all masters with empty data directories") from None
    except ValueError as error:
        raise FailedPrecondition(
            f"{path}: damaged: {error}; move the directory away and restart this master, which then joins again"
        ) from None


def decode_identity(data: bytes) -> Identity:
    """Decode the contents of the file. Raises ValueError if they are damaged, and IncompatibleDirectory."""
    try:
        fields = msgspec.json.decode(data, type=dict[str, Any])
        checksum = fields.pop("checksum", None)
        identity = msgspec.convert(fields, Identity)
    except msgspec.DecodeError as error:
        raise ValueError(str(error)) from None
    has_magic = fields.get("magic") == MAGIC
    if checksum != _checksum(fields) and (has_magic or checksum is not None):
        raise ValueError("the contents do not match their checksum")
    if not has_magic:
        raise IncompatibleDirectory("was written by a development version of tiflow whose data cannot be read")
    return identity


def save_identity(directory: Path, identity: Identity, *, fsync: bool = True) -> None:
    fields = msgspec.structs.asdict(identity) | {"magic": MAGIC}
    write_atomically(
        directory / FILE_NAME, msgspec.json.encode(fields | {"checksum": _checksum(fields)}), fsync=fsync
    )


def _checksum(fields: dict[str, Any]) -> str:
    return f"{zlib.crc32(msgspec.json.encode(fields, order='sorted')):08x}"


def new_cluster_id(rng: Random) -> str:
    return f"{rng.getrandbits(64):016x}"


def form(name: str, members: tuple[str, ...], hellos: Mapping[str, Hello], rng: Random) -> Identity | None:
    """Return the identity of a new member, given the Hellos of the connected peers, or None if it has to wait."""
    if set(hellos) != set(members) - {name}:
        return None
    formed = sorted((hello.cluster_id, hello.origin) for hello in hellos.values() if hello.cluster_id)
    untouched = all(hello.fresh for hello in hellos.values())
    if formed and untouched:  # the cluster is just being formed
        return Identity(cluster_id=formed[0][0], name=name, members=members)
    if formed:
        floor = max(hello.term for hello in hellos.values())
        cluster_id, origin = formed[0]
        return Identity(
            cluster_id=cluster_id, name=name, members=members, may_vote=False, term_floor=floor, origin=origin
        )
    if untouched and name == members[0]:
        return Identity(cluster_id=new_cluster_id(rng), name=name, members=members)
    return None


class DirectoryLock(contextlib.AbstractContextManager["DirectoryLock"]):
    """An exclusive lock on a data directory. Raises FailedPrecondition if another process holds it."""

    def __init__(self, directory: Path) -> None:
        self._fd = os.open(directory / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644)
        try:
            fcntl.flock(self._fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(self._fd)
            raise FailedPrecondition(f"{directory} is in use by another master") from None

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1
