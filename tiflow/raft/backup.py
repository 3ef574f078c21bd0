"""Writes backups of a cluster to files, and restores a cluster from them, optionally at new addresses.

Among the logs of a majority of members, the log with the greatest (term, index) of its last entry contains every
committed entry. An election would choose the same log (Ongaro, "Consensus: bridging theory and practice" (2014),
section 3.6).

An online backup contains what the leader had committed when the backup was taken. The original cluster keeps running,
so a cluster restored from an online backup is given a new id.

Restored members start with the state as a snapshot and an empty log, in a new term in which no member has voted.
"""

import io
import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from hashlib import sha256
from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct

from tiflow.base.files import sync_directory
from tiflow.errors import AlreadyExists, FailedPrecondition, InvalidArgument
from tiflow.raft.api import NodeStatus, StateMachine
from tiflow.raft.storage.identity import DirectoryLock, Identity, read_identity, save_identity
from tiflow.raft.storage.snapshot import read_snapshot, write_snapshot
from tiflow.raft.storage.wal import WalFile, initial_records
from tiflow.raft.wire.codec import REGULAR

MAGIC: Final = b"TIFBAK04"
HEAD: Final = b"TIFHEAD1"  #: prefix of the first part of a streamed backup
_CRC_BYTES: Final = 4


class Backup(Struct, frozen=True, kw_only=True):
    """The state of a member, with the metadata that a restore needs."""

    cluster_id: str
    member: str
    members: tuple[str, ...]
    may_vote: bool  #: whether the member counts toward a majority: it had not lost its disk, or had caught up
    term: int  #: current term of the member
    last_term: int
    last_index: int
    state: bytes  #: the state after the last entry, as `StateMachine.snapshot` encodes it
    online: bool = False  #: whether the backup was taken from a running leader

    @property
    def last_entry(self) -> tuple[int, int]:
        """Term and index of the last entry. The log with the greatest pair is the newest."""
        return self.last_term, self.last_index


def read_member(directory: Path, machine: StateMachine) -> Backup:
    """Return a backup of the stopped member in `directory`. Leaves `machine` in the member's state.

    Raises FailedPrecondition if there is no member, if it is running, or if its files are damaged.
    """
    identity = read_identity(directory) if directory.is_dir() else None
    if identity is None:
        raise FailedPrecondition(f"{directory}: not the data directory of a master that has joined a cluster")
    with DirectoryLock(directory):
        file = WalFile(directory)
        file.close()
        recovered = file.recovered
        covered, covered_term = 0, 0
        path = directory / "snapshot"
        if path.exists():
            snapshot = read_snapshot(path)
            replace_state = machine.load(snapshot.body)
            replace_state()
            covered, covered_term = snapshot.index, snapshot.term
            del snapshot  # it is as large as the state
        if recovered.entries and recovered.entries[0][1] > covered + 1:
            raise FailedPrecondition(
                f"{directory}: the log begins at entry {recovered.entries[0][1]}, but the snapshot does not reach it"
            )
        last_term, last_index = max(
            [(covered_term, covered), *((term, index) for _, index, term in recovered.entries[-1:])]
        )
        for command, index, _ in recovered.entries:
            if index > covered and command[:1] == REGULAR:
                machine.apply(command[1:])
    return Backup(
        cluster_id=identity.cluster_id,
        member=identity.name,
        members=identity.members,
        may_vote=identity.may_vote,
        term=max(recovered.term, last_term, identity.term_floor),
        last_term=last_term,
        last_index=last_index,
        state=state_of(machine),
    )


def state_of(machine: StateMachine) -> bytes:
    """Return `Backup.state`. Joining the slices would need twice the memory."""
    file = io.BytesIO()
    file.writelines(machine.snapshot())
    return file.getvalue()


def online(node: NodeStatus, members: Sequence[str]) -> Backup:
    """Return the backup of a running leader without its state, which is streamed after it."""
    return Backup(
        cluster_id=node.cluster_id,
        member=node.name,
        members=tuple(sorted(members)),
        may_vote=True,
        term=node.term,
        last_term=node.term,
        last_index=node.applied_index,
        state=b"",
        online=True,
    )


def head(backup: Backup) -> bytes:
    """Return the first part of a streamed backup. The slices of the state follow it."""
    return HEAD + msgspec.msgpack.encode(backup)


def joined(parts: Iterable[bytes]) -> Backup:
    """Assemble a streamed backup.

    A stream that was interrupted and restarted contains a second head. The parts before that head are dropped.
    """
    backup: Backup | None = None
    slices: list[bytes] = []
    for part in parts:
        if part.startswith(HEAD):
            backup, slices = msgspec.msgpack.decode(part[len(HEAD) :], type=Backup), []
        else:
            slices.append(part)
    assert backup is not None, "the stream does not begin with a head"
    return msgspec.structs.replace(backup, state=b"".join(slices))


def encode_in_parts(backup: Backup, slices: Sequence[bytes]) -> Iterator[bytes]:
    """Like `encode`, for a state that is split into slices. Avoids the pause that joining them would cause."""
    fields = msgspec.structs.asdict(backup)
    del fields["state"]
    # the state is the last field, so its data can follow this msgpack header
    fields["state"] = msgspec.Raw(b"\xc6" + sum(map(len, slices)).to_bytes(4, "big"))
    crc = 0
    for data in (MAGIC + msgspec.msgpack.encode(fields), *slices):
        crc = zlib.crc32(data, crc)
        yield data
    yield crc.to_bytes(_CRC_BYTES, "little")


def encode(backup: Backup) -> bytes:
    data = MAGIC + msgspec.msgpack.encode(backup)
    return data + zlib.crc32(data).to_bytes(_CRC_BYTES, "little")


def load(path: Path) -> Backup:
    """Read a backup from a file. Raises InvalidArgument if the file is not a backup or is damaged."""
    try:
        data = path.read_bytes()
    except OSError as error:
        raise InvalidArgument(f"cannot read {path}: {error.strerror}") from None
    return decode(data, path)


def decode(data: bytes, path: Path) -> Backup:
    """Decode the backup from `path`. Raises InvalidArgument, like `load`."""
    if data[: len(MAGIC)] != MAGIC:
        raise InvalidArgument(
            f"{path}: not a backup file, or written by an incompatible version of tiflow; name a file that "
            "`tiflow cluster backup` has written"
        )
    checked = memoryview(data)[:-_CRC_BYTES]
    if zlib.crc32(checked) != int.from_bytes(data[-_CRC_BYTES:], "little"):
        raise InvalidArgument(f"{path}: does not match its checksum; copy the file again, or take a new backup")
    try:
        return msgspec.msgpack.decode(checked[len(MAGIC) :], type=Backup)
    except msgspec.MsgspecError as error:
        raise InvalidArgument(f"{path}: {error}") from None


def newest(backups: Sequence[Backup], *, allow_loss: bool = False) -> Backup:
    """Return the backup that contains every acknowledged entry.

    Raises InvalidArgument if the backups are from different clusters. Raises FailedPrecondition if they do not cover
    a majority of the members, unless `allow_loss` is set.
    """
    first = backups[0]
    # if a master was replaced between two backups, neither the old nor the new machine counts
    kept = set(first.members)
    for backup in backups:
        kept &= set(backup.members)
        is_same_size = len(backup.members) == len(first.members)
        if backup.cluster_id != first.cluster_id or not is_same_size or 2 * len(kept) <= len(first.members):
            raise InvalidArgument(
                f"the backups are from different clusters: {first.cluster_id} ({', '.join(first.members)}) and "
                f"{backup.cluster_id} ({', '.join(backup.members)})"
            )
    voters = {backup.member for backup in backups if backup.may_vote} & kept
    online = any(backup.online for backup in backups)
    if len(voters) * 2 <= len(first.members) and not (allow_loss or online):
        others = ", ".join(member for member in first.members if member not in voters)
        raise FailedPrecondition(
            f"backups of {len(voters)} of {len(first.members)} masters: entries that only the others ({others}) "
            "acknowledged would be lost; back up every master and specify all the files, or use --allow-loss if the "
            "others are lost permanently"
        )
    return max(backups, key=lambda backup: backup.last_entry)


def restore(
    backup: Backup,
    backups: Sequence[Backup],
    directory: Path,
    *,
    name: str,
    members: tuple[str, ...],
    add_files: Callable[[], None] = lambda: None,
) -> Identity:
    """Create the data directory of member `name` of a cluster with `members`, in the state of `backup`.

    Restore all members from the same `backups` before starting any of them. `add_files` writes the external
    state to the directory. Raises AlreadyExists.
    """
    if directory.exists() and any(directory.iterdir()):
        raise AlreadyExists(f"{directory}: not empty; restore into another data-dir, or remove its contents")
    directory.mkdir(0o700, parents=True, exist_ok=True)
    add_files()
    write_snapshot(directory / "snapshot", backup.last_index, backup.last_term, backup.state)
    file = WalFile(directory)
    try:
        term = max(one.term for one in backups) + 1
        file.write(initial_records(term, backup.last_index, backup.last_term))
    finally:
        file.close()
    cluster_id = _digest(backup, members) if backup.online else backup.cluster_id
    identity = Identity(cluster_id=cluster_id, name=name, members=members, origin=_digest(backup))
    save_identity(directory, identity)  # last, because it marks the directory as complete
    sync_directory(directory.parent)
    return identity


def _digest(*parts: Backup | tuple[str, ...]) -> str:
    return sha256(msgspec.msgpack.encode(parts)).hexdigest()[:16]
