"""Reads and writes backup files. All functions block.

A backup that contains only the state uses the format of `raft.backup`. Any other backup is a ZIP file:

    state                       the state, in the format of `raft.backup`
    authority                   the certificate of the CA, if the masters have created their own; never its key
    blobs/PROJECT/SHA256/SIZE   a blob; an empty or truncated member means that the backup owes it, but lacks it
    archive/POSITION            msgpack of a `ArchivePage`
    contents                    the names of all other members, one on each line, so that none can go missing unseen

The leader first streams the parts of `raft.backup`, and then the other members of the ZIP file. Each part of a member
consists of PART, the member's name, a newline and the data.
"""

import hashlib
import os
import sqlite3
import zipfile
import zlib
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import cached_property, partial
from itertools import groupby
from pathlib import Path
from typing import IO, Final

from msgspec import Struct, convert, msgpack
from msgspec.structs import replace

from tiflow.base.files import atomic_writer, sync_directory
from tiflow.config.security import OWN_TLS, has_own_authority
from tiflow.errors import AlreadyExists, FailedPrecondition, InvalidArgument, Unavailable
from tiflow.master.archive import rows
from tiflow.master.archive.copy import page_of
from tiflow.master.auth.secret_keys import ids_in
from tiflow.master.backups import backup_blobs, backup_check
from tiflow.master.backups.backup_check import Available, BackupProblem
from tiflow.master.replica.machine import ReplicaMachine
from tiflow.meta.archive_file import ArchiveFile, ArchivePage
from tiflow.meta.job_records import PAGE_JOBS
from tiflow.meta.records import JobRecord
from tiflow.meta.sql import reason
from tiflow.raft import backup
from tiflow.raft.backup import Backup
from tiflow.raft.storage.identity import DirectoryLock, Identity
from tiflow.sched.entries import UnreadableEntry
from tiflow.sched.machine import ArchiveUpdate
from tiflow.sched.state.cluster import History
from tiflow.sched.state.state import State
from tiflow.security.files import write_file
from tiflow.security.service_users import as_user_of
from tiflow.spec.data.blobs import Key, Use
from tiflow.store.files import BlobFiles, Incoming

PART: Final = b"TIFPART1"
CHUNK_BYTES: Final = 1 << 20
SECRET_KEYS: Final = "secret-keys"


def chunks(data: bytes) -> Iterator[bytes]:
    return (data[at : at + CHUNK_BYTES] for at in range(0, len(data), CHUNK_BYTES))


def page_parts(page: ArchivePage) -> Iterator[bytes]:
    data = msgpack.encode(page.for_sending())
    return (b"%barchive/%020d\n%b" % (PART, page.to, chunk) for chunk in chunks(data))


def blob_part(key: Key, data: bytes) -> bytes:
    return b"%b%b\n%b" % (PART, _member_of(key).encode(), data)


def _member_of(key: Key) -> str:
    return f"blobs/{key.project}/{key.blob.sha256}/{key.blob.size_bytes}"


def authority_parts(data_dir: Path) -> Iterator[bytes]:
    if authority := _authority_in(data_dir):
        yield b"%bauthority\n%b" % (PART, authority)


def _authority_in(data_dir: Path) -> bytes:
    """Return the certificate of the CA whose key is in a data directory; empty if there is none."""
    if not has_own_authority(str(data_dir)):
        return b""
    return (data_dir / OWN_TLS / "ca.pem").read_bytes()


def save(parts: Iterable[bytes], path: Path) -> Backup:
    """Write a streamed backup to a new file, which only its owner can read. Raises AlreadyExists, OSError."""
    if os.path.lexists(path):
        raise AlreadyExists(f"{path} already exists; choose another file")
    with atomic_writer(path) as file:
        return _write(parts, file)


def _write(parts: Iterable[bytes], file: IO[bytes]) -> Backup:
    made = None
    for is_member, same in groupby(parts, lambda part: part.startswith(PART)):
        file.seek(0)
        file.truncate()
        if not is_member:  # this happens again if the stream was interrupted and restarted
            made = backup.joined(same)
            file.write(backup.encode(made))
            continue
        assert made is not None, "the stream does not begin with a head"
        with zipfile.ZipFile(file, "w") as members:
            members.writestr("state", backup.encode(made))
            for name, pieces in groupby((part[len(PART) :].split(b"\n", 1) for part in same), lambda pair: pair[0]):
                with members.open(name.decode(), "w", force_zip64=True) as member:
                    member.writelines(data for _, data in pieces)
            write_contents(members)
    assert made is not None, "the stream is empty"
    return made


def write_contents(members: zipfile.ZipFile) -> None:
    members.writestr("contents", "\n".join(members.namelist()))


def parts_of_member(data_dir: Path, executors: backup_blobs.ExecutorAccess) -> Iterator[bytes]:
    """Yield the backup of a stopped master, without damaged data; see `inspect`. Raises FailedPrecondition."""
    directory = data_dir / "raft"
    machine, updates = ReplicaMachine(), list[ArchiveUpdate]()
    # do not write to the master's archive: the last entries may never be committed
    machine.listeners.append(lambda applied: updates.extend(applied.archive))
    made = backup.read_member(directory, machine)
    state = machine.state
    yield backup.head(replace(made, state=b""))
    yield made.state
    yield from authority_parts(data_dir)
    with DirectoryLock(directory), closing(ArchiveFile(directory)) as file:
        uses: dict[Key, Use] = {}
        for _, job_uses in backup_check.ended_jobs(state, _pages_of_member(file, state, updates)):
            for key, use in job_uses.items():
                uses[key] = max(use, uses.get(key, use))
        for key, data in backup_blobs.from_stopped_master(data_dir, state, uses, made.cluster_id, executors):
            yield blob_part(key, data)
        for page in _pages_of_member(file, state, updates):
            yield from page_parts(page)


def _pages_of_member(file: ArchiveFile, state: State, updates: list[ArchiveUpdate]) -> Iterator[ArchivePage]:
    """Yield the readable pages of a stopped master's archive, and then the `updates` that are only in its log."""
    page = ArchivePage(0, 0)
    with suppress(sqlite3.Error):
        for page in _pages(file, min(file.extent().position, state.cluster_row.archive_changes)):
            yield page
    updates = [update for update in updates if update.change.number > page.to]
    while updates and updates[0].change.number == page.to + 1:
        page = page_of(page.to, updates[:PAGE_JOBS])
        del updates[: len(page.changes)]
        yield page


def _pages(file: ArchiveFile, until: int) -> Iterator[ArchivePage]:
    page = ArchivePage(0, 0)
    while page.to < until:
        page = file.read(page.to, until)
        yield page


class BackupReader:
    """An open backup. Methods raise InvalidArgument if it is damaged."""

    def __init__(self, path: Path) -> None:
        self.path = path
        with self._reading(), as_user_of(path), path.open("rb") as file:
            self._zip = zipfile.ZipFile(path) if file.read(2) == b"PK" else None
            self._names = set(self._zip.namelist() if self._zip else ())
            if self._zip and not self._names.issuperset(self._zip.read("contents").decode().splitlines()):
                raise ValueError("a part is missing")
            self._page_names = sorted(name for name in self._names if name.startswith("archive/"))
            self.position = int(self._page_names[-1].removeprefix("archive/")) if self._page_names else 0
            self.backup = backup.decode(self._zip.read("state"), path) if self._zip else backup.load(path)
            self.authority = self._zip.read("authority") if self._zip and "authority" in self._names else b""
            self.blobs, self.missing_blobs = _blobs_in(self._zip.infolist() if self._zip else ())

    @cached_property
    def machine(self) -> ReplicaMachine:
        """The state to restore."""
        with self._reading():
            machine = ReplicaMachine()
            machine.restore(self.backup.state)
        return machine

    @property
    def missing_changes(self) -> int:
        """How many changes of the archive the backup lacks."""
        return max(0, self.machine.state.cluster_row.archive_changes - self.position)

    def pages(self) -> Iterator[ArchivePage]:
        position = 0
        for name in self._page_names:
            assert self._zip is not None
            with self._reading():
                page = msgpack.decode(self._zip.read(name), type=ArchivePage)
            if page.after != position:
                raise InvalidArgument(f"{self.path}: a part of its archive is missing; back up again")
            position = page.to
            yield page

    def blob(self, key: Key) -> Iterator[bytes]:
        """Yield the parts of a blob in `blobs`. The last part is yielded only if the hash matches."""
        assert self._zip is not None
        digest = hashlib.sha256()
        with self._reading(), self._zip.open(_member_of(key)) as member:
            data = member.read(CHUNK_BYTES)
            digest.update(data)
            while following := member.read(CHUNK_BYTES):
                yield data
                data = following
                digest.update(data)
            if digest.hexdigest() != key.blob.sha256:
                raise ValueError(f"wrong hash of {_member_of(key)}")
        yield data

    def close(self) -> None:
        if self._zip is not None:
            self._zip.close()

    @contextmanager
    def _reading(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise InvalidArgument(f"{self.path}: cannot be read ({error.strerror})") from None
        except UnreadableEntry as error:
            raise InvalidArgument(f"{self.path}: {error}") from None
        except InvalidArgument:
            raise
        except (zipfile.BadZipFile, zlib.error, KeyError, ValueError, EOFError, RuntimeError) as error:
            raise InvalidArgument(f"{self.path}: is damaged ({error}); copy it again, or back up again") from None


def _blobs_in(members: Iterable[zipfile.ZipInfo]) -> tuple[set[Key], set[Key]]:
    """Return the complete and the missing blobs. Raises ValueError, also for a name that leads out of the store."""
    complete, missing = set[Key](), set[Key]()
    for member in members:
        if member.filename.startswith("blobs/"):
            _, project, sha256, size = member.filename.split("/")
            keys = complete if member.file_size == int(size) else missing
            keys.add(convert((project, (sha256, int(size))), Key))
    return complete, missing


class BackupFindings(Struct, frozen=True):
    """What a restore from some backups would lack."""

    #: describes the archived jobs that the masters had lost or not yet copied; may be empty
    lacks: str
    problems: list[BackupProblem]

    @property
    def is_complete(self) -> bool:
        return not self.lacks and not any(problem.is_loss for problem in self.problems)


class WouldLose(FailedPrecondition):
    """A restore was refused before it wrote anything."""

    findings: BackupFindings


def inspect(newest: BackupReader, others: Sequence[BackupReader] = (), keys: Sequence[Path] = ()) -> BackupFindings:
    """Check the state in `newest` against the data in all the backups. `keys` are directories that hold keys, laid
    out like a master's data directory. Without `keys`, the keys are reported, but not as a loss."""
    state, readers = newest.machine.state, (newest, *others)
    lacks = ""
    if newest.missing_changes:
        lacks = f"up to {newest.missing_changes} archived jobs"
    key_ids, authority = None, None
    if keys:
        key_ids = set[str]()
        for directory in keys:
            with as_user_of(directory / SECRET_KEYS):
                key_ids |= ids_in(directory / SECRET_KEYS)
            with as_user_of(directory / OWN_TLS):
                authority = authority or _authority_in(directory)
    blobs = {key for reader in readers for key in reader.blobs}
    available = Available(blobs, key_ids)
    problems = [
        *backup_check.problems(state, available),
        *backup_check.of_ended_jobs(state, newest.pages(), newest.missing_blobs - blobs),
        *backup_check.of_authority(newest.backup.cluster_id, newest.authority, authority),
        *backup_check.of_tokens(state, authority),
    ]
    return BackupFindings(lacks, problems)


class Restored(Struct, frozen=True):
    identity: Identity
    backup: Backup
    state: State
    findings: BackupFindings


def restore(
    paths: Sequence[Path],
    directory: Path,
    *,
    name: str,
    members: tuple[str, ...],
    allow_loss: bool = False,
    keys: Path | None = None,
    data_from: Sequence[Path] = (),
) -> Restored:
    """Create the Raft directory of a master from backups, with blobs and keys beside it; see `raft.backup.restore`.

    `keys` is a directory from which secret-keys/ and tls/ are copied. The backups in `data_from` only supply blobs.
    Raises WouldLose unless `allow_loss` is set, other TiflowErrors, and OSError.
    """
    data_dir = directory.parent
    with ExitStack() as stack:
        readers = [stack.enter_context(closing(BackupReader(path))) for path in (*paths, *data_from)]
        backups = [reader.backup for reader in readers[: len(paths)]]
        chosen = backup.newest(backups, allow_loss=True)
        same = (one for one in readers[: len(paths)] if one.backup.state == chosen.state)
        newest = max(same, key=lambda one: (one.position, not one.backup.online))
        findings = inspect(newest, readers, [keys or data_dir, data_dir])
        if not allow_loss:
            _check_no_loss(newest.path, backups, findings)
        key_files = read_keys(keys) if keys else {}
        stack.enter_context(as_user_of(data_dir))
        _check_keeps_keys(data_dir, key_files)
        state = newest.machine.state
        lacks_writes = chosen.online or not _have_stopped_majority(backups)
        _begin_history(state, chosen.cluster_id, lacks_jobs=newest.missing_changes > 0, lacks_writes=lacks_writes)
        for reader in readers:  # free the old states before the new one is encoded
            reader.backup = replace(reader.backup, state=b"")
        backups, chosen = [reader.backup for reader in readers[: len(paths)]], replace(chosen, state=b"")
        chosen = replace(chosen, state=backup.state_of(newest.machine))

        def add_files() -> None:
            _write_blobs(readers, data_dir)  # first, so that a failure leaves `directory` empty
            for path, content in key_files.items():
                write_file(data_dir / path, content)
            _write_archive(newest, directory)

        identity = backup.restore(chosen, backups, directory, name=name, members=members, add_files=add_files)
    return Restored(identity, chosen, state, findings)


def _have_stopped_majority(backups: Sequence[Backup]) -> bool:
    """Whether most masters have an offline backup. An online backup says nothing about the writes after it."""
    try:
        backup.newest([one for one in backups if not one.online])
    except FailedPrecondition:
        return False
    return True


def _check_no_loss(path: Path, backups: Sequence[Backup], findings: BackupFindings) -> None:
    """Report all losses in a single error, because --allow-loss accepts all of them at once."""
    reasons = []
    try:
        backup.newest(backups)
    except FailedPrecondition as error:
        reasons.append(str(error))
    if findings.lacks:
        reasons.append(f"{path}: lacks {findings.lacks}; add the backups of other masters, or use --allow-loss")
    losses = [problem for problem in findings.problems if problem.is_loss]
    if losses:
        names = ", ".join(f"{one.kind} {one.name}" for one in losses[:3])
        if len(losses) > 3:
            names += " and others"
        reasons.append(f"{path}: data or keys are missing for {names}; follow the remedies, or use --allow-loss")
    if reasons:
        refusal = WouldLose(". ".join(reasons))
        refusal.findings = findings
        raise refusal


def read_keys(directory: Path) -> dict[Path, bytes]:
    """Return the files in secret-keys/ and tls/, by their relative paths. Raises FailedPrecondition, OSError."""
    files = {}
    for name in (SECRET_KEYS, OWN_TLS):
        with as_user_of(directory / name):
            for path in filter(Path.is_file, (directory / name).rglob("*")):
                # In root's copy of a master's directory, the links that the master has planted belong to root.
                if os.geteuid() == 0 and not path.resolve().is_relative_to(directory.resolve()):
                    raise FailedPrecondition(f"{path}: a link leads out of {directory}; remove that link")
                files[path.relative_to(directory)] = path.read_bytes()
    return files


def _check_keeps_keys(data_dir: Path, keys: dict[Path, bytes]) -> None:
    for path, content in keys.items():
        target = data_dir / path
        if target.exists() and target.read_bytes() != content:
            raise AlreadyExists(
                f"{target}: differs from the given key; move {data_dir / path.parts[0]} away, or omit --keys"
            )


def _write_archive(newest: BackupReader, directory: Path) -> None:
    with closing(ArchiveFile(directory)) as archive:
        try:
            for page in newest.pages():
                archive.write(page)
        except sqlite3.Error as error:
            raise FailedPrecondition(f"{archive.path}: {reason(error)}") from None


def _write_blobs(readers: Sequence[BackupReader], data_dir: Path) -> None:
    files = BlobFiles(str(data_dir / "blobs"), 0)
    sources = {key: reader for reader in reversed(readers) for key in reader.blobs}
    for key, reader in sources.items():
        files.make_directory(key.project)
        incoming = Incoming(key.blob, files.path(key))
        for data in reader.blob(key):
            incoming.append(data)
    for project in {key.project for key in sources}:
        sync_directory(files.directory(project))


def _begin_history(state: State, cluster_id: str, *, lacks_jobs: bool, lacks_writes: bool) -> None:
    """Record in a restored state that a new `History` begins: the old cluster may have run on after the backup."""
    *earlier, last = state.lineage(cluster_id)
    if last.id:  # otherwise the cluster of the backup was restored, and never had a leader
        earlier.append(last)
        last = History("", state.next_uid - 1, state.revision)
    last = replace(last, lacks_jobs=last.lacks_jobs or lacks_jobs, lacks_writes=last.lacks_writes or lacks_writes)
    histories = (*earlier, last)
    state.cluster.load([(0, None, replace(state.cluster_row, histories=histories, last_backup=None))])


def verify(path: Path, scratch: Path, keys: Path | None = None) -> tuple[Restored, int]:
    """Restore a backup into an empty directory, read it back, and compare both. Blobs are only checked against their
    hashes, so they need no room. Return the restored cluster and the number of its archived jobs. Raises TiflowError
    if the backup is damaged, and OSError."""
    with closing(BackupReader(path)) as reader:
        findings = inspect(reader, keys=[keys] if keys else [])
        for key in reader.blobs:
            deque(reader.blob(key), maxlen=0)
        expected = hashlib.sha256()
        deque(map(expected.update, reader.machine.snapshot()), maxlen=0)
        del reader.machine  # each form of the state is freed as soon as the next one exists
        made, add_files = reader.backup, partial(_write_archive, reader, scratch)
        identity = backup.restore(made, [made], scratch, name="verify", members=("verify",), add_files=add_files)
        made = reader.backup = replace(made, state=b"")
        machine = ReplicaMachine()
        if hashlib.sha256(backup.read_member(scratch, machine).state).digest() != expected.digest():
            raise _differs(path, "the state")
        try:
            archived = _compare_archive(reader, scratch)
        except sqlite3.Error as error:
            raise FailedPrecondition(f"{scratch}: {reason(error)}") from None
    return Restored(identity, made, machine.state, findings), archived


def _compare_archive(reader: BackupReader, scratch: Path) -> int:
    """Compare a restored archive with its backup. Return the number of archived jobs. Raises sqlite3.Error."""
    # An archive may have millions of jobs, so the checksums of their bodies are kept on disk.
    with closing(ArchiveFile(scratch)) as file, closing(sqlite3.connect(scratch / "expected.db")) as expected:
        expected.execute("CREATE TABLE jobs (uid INTEGER PRIMARY KEY, crc INTEGER, is_found INTEGER)")
        for page in reader.pages():
            checksums = [(one.uid, None if one.job is None else zlib.crc32(one.body)) for _, one in page.changes]
            expected.executemany("REPLACE INTO jobs VALUES (?, ?, 0)", checksums)
        find = "UPDATE jobs SET is_found = 1 WHERE uid = ? AND crc = ?"
        for record in (record for page in _pages(file, reader.position) for _, record in page.changes):
            if record.job is None:
                continue
            if not (expected.execute(find, (record.uid, zlib.crc32(record.body))).rowcount and _is_readable(record)):
                raise _differs(reader.path, f"the archived job {record.job.id}")
        count, found = expected.execute("SELECT count(crc), total(is_found) FROM jobs").fetchone()
    if count != found:
        raise _differs(reader.path, "an archived job")
    return int(count)


def _differs(path: Path, what: str) -> FailedPrecondition:
    return FailedPrecondition(f"{path}: {what} is missing or different after a restore; back up again")


def _is_readable(record: JobRecord) -> bool:
    try:
        return len(rows.unpack(record)["calls"]) == 1
    except Unavailable:
        return False
