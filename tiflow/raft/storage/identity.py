"""The identity of a member, and how members form a cluster.

The member whose name sorts first generates the cluster id, once all configured members are connected and none of them
has ever belonged to a cluster.

A member that lost its disk joins again after it has received a Hello from every other member. Every candidate that it
may have voted for is among those members, so their highest term is at least as high as the term of any lost vote. The
member votes again only after it has caught up with a leader, because it may have acknowledged entries whose only
other copy is on a failed member.

A machine that replaces a member joins in the same way, once all other members have saved a roster that contains the
new machine (roster.py).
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
from tiflow.raft.storage.roster import Roster, propose
from tiflow.raft.storage.wal import write_atomically

FILE_NAME: Final = "identity.json"
#: marks the directories that this version can read
MAGIC: Final = "tiflow-master-3"


class Identity(Struct, frozen=True, kw_only=True):
    """The cluster and the member to which a data directory belongs."""

    cluster_id: str
    name: str  #: the entry of this member in `members`
    members: tuple[str, ...]  #: sorted roster entries of all members; a single member is listed by name only
    generations: Roster = {}  #: the generation of each member that has replaced another member
    may_vote: bool = True
    term_floor: int = 0  #: the member does not vote in terms up to this one
    origin: str = ""  #: id of the backup from which the members were restored; "": none

    @property
    def roster(self) -> Roster:
        return {entry: self.generations.get(entry, 0) for entry in self.members}

    def with_roster(self, roster: Mapping[str, int]) -> "Identity":
        generations = {entry: number for entry, number in roster.items() if number}
        return msgspec.structs.replace(self, members=tuple(sorted(roster)), generations=generations)


class Hello(Protocol):
    """The fields of a peer's Hello that `form` needs."""

    cluster_id: str
    fresh: bool
    term: int
    origin: str

    @property
    def roster(self) -> Mapping[str, int]: ...


def load_identity(directory: Path, *, name: str, members: tuple[str, ...]) -> Identity | None:
    """Return the identity in `directory`, or None if there is none.

    Raises FailedPrecondition if the directory belongs to another member.
    """
    identity = read_identity(directory)
    if identity is not None:
        check_members(str(directory), identity, name=name, members=members)
    return identity


def check_members(directory: str, identity: Identity, *, name: str, members: tuple[str, ...]) -> None:
    """Raise FailedPrecondition unless the settings list the saved members, or replace a minority of the peers."""
    is_same_size = len(members) == len(identity.members)
    if is_same_size and identity.name != name:
        raise FailedPrecondition(
            f"{directory} belongs to master {identity.name}, but this master is {name}; start it with its previous "
            "name and address. A master that replaces another needs an empty data-dir"
        )
    kept = set(members) & set(identity.members)
    if not is_same_size or 2 * len(kept) <= len(members):
        raise FailedPrecondition(
            f"{directory} was created for the members {', '.join(identity.members)}, but the configuration has "
            f"{', '.join(members)}; the number of masters cannot change, and a majority of them must stay as they "
            "are. Replace one at a time, or move the cluster with `tiflow cluster backup --offline` and `restore`"
        )


def read_identity(directory: Path) -> Identity | None:
    """Return the identity in `directory` without checking it, or None. Raises FailedPrecondition if the file is
    damaged, or an incompatible version wrote it."""
    path = directory / FILE_NAME
    try:
        return _decode_identity(path)
    except FileNotFoundError:
        return None
    except ValueError as error:
        raise FailedPrecondition(
            f"{path}: damaged: {error}; move the directory away and restart this master, which then joins again"
        ) from None


def _decode_identity(path: Path) -> Identity:
    """Decode the identity file. Raises ValueError if it is damaged."""
    try:
        fields = msgspec.json.decode(path.read_bytes(), type=dict[str, Any])
        checksum = fields.pop("checksum", None)
        identity = msgspec.convert(fields, Identity)
    except msgspec.DecodeError as error:
        raise ValueError(str(error)) from None
    if checksum != _checksum(fields):
        raise ValueError("the contents do not match their checksum")
    if fields.get("magic") != MAGIC:
        raise FailedPrecondition(
            f"{path}: was written by an incompatible version of tiflow; start this master with that version"
        )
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


def proposed_roster(name: str, members: tuple[str, ...], hellos: Mapping[str, Hello]) -> Roster:
    """Return the roster that a new member proposes, or an empty roster.

    `hellos` maps the entry of each connected peer to its Hello.
    """
    if set(hellos) != set(members) - {name}:
        return {}
    return propose(members, {entry: hello.roster for entry, hello in hellos.items() if hello.cluster_id})


def form(name: str, members: tuple[str, ...], hellos: Mapping[str, Hello], rng: Random) -> Identity | None:
    """Return the identity of a new member, given the Hellos of the connected peers, or None if it has to wait."""
    if set(hellos) != set(members) - {name}:
        return None
    formed = [hello for hello in hellos.values() if hello.cluster_id]
    untouched = all(hello.fresh for hello in hellos.values())
    if formed:
        roster = proposed_roster(name, members, hellos)
        if not all(_has_confirmed(hello, roster) for hello in formed):
            return None
        cluster_id, origin = min((hello.cluster_id, hello.origin) for hello in formed)
        identity = Identity(cluster_id=cluster_id, name=name, members=members).with_roster(roster)
        if untouched:  # the cluster is just being formed
            return identity
        floor = max(hello.term for hello in hellos.values())
        return msgspec.structs.replace(identity, may_vote=False, term_floor=floor, origin=origin)
    if untouched and name == members[0]:
        return Identity(cluster_id=new_cluster_id(rng), name=name, members=members)
    return None


def _has_confirmed(hello: Hello, roster: Roster) -> bool:
    return dict(hello.roster) == roster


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
