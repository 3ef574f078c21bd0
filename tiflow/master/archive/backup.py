"""Files of backups. All functions block.

A backup of the state alone is the file of `raft.backup`. With an archive or large
checkpoints, it is a ZIP file:

    state               that file
    archive/POSITION    msgpack of a `Page`
    checkpoints/NAME    a value

The leader streams the parts of `raft.backup`, and then the other members, each in parts of PART, name, newline, data.
"""

import os
import zipfile
import zlib
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import cached_property
from itertools import count, groupby, takewhile
from pathlib import Path
from typing import IO, Final

from msgspec import Struct, msgpack
from msgspec.structs import replace
from sqlalchemy.exc import SQLAlchemyError

from tiflow.base.files import atomic_writer
from tiflow.errors import AlreadyExists, FailedPrecondition, InvalidArgument
from tiflow.master.archive.rows import record_of
from tiflow.meta.archive_file import ArchiveFile, Page
from tiflow.meta.queries import unpack_archive
from tiflow.meta.tables import reason
from tiflow.meta.value_files import ValueFiles, matches
from tiflow.raft import backup
from tiflow.raft.backup import Backup
from tiflow.raft.storage.identity import DirectoryLock, Identity
from tiflow.sched.apply.machine import Machine, UnreadableEntry
from tiflow.sched.state.commit import State
from tiflow.sched.state.draft import ArchiveChange
from tiflow.sched.state.model import History

PART: Final = b"TIFPART1"
CHUNK_BYTES: Final = 1 << 20


def chunks(data: bytes) -> Iterator[bytes]:
    return (data[at : at + CHUNK_BYTES] for at in range(0, len(data), CHUNK_BYTES))


def page_parts(page: Page) -> Iterator[bytes]:
    return (b"%barchive/%020d\n%b" % (PART, page.to, chunk) for chunk in chunks(msgpack.encode(page)))


def value_parts(name: str, value: bytes) -> Iterator[bytes]:
    return (b"%bcheckpoints/%b\n%b" % (PART, name.encode(), chunk) for chunk in chunks(value))


def save(parts: Iterable[bytes], path: Path) -> Backup:
    """Write a streamed backup to a new file, which only its owner can read. Raises AlreadyExists, OSError."""
    if os.path.lexists(path):
        raise AlreadyExists(f"{path} already exists; use another file")
    with atomic_writer(path) as file:
        return _write(parts, file)


def _write(parts: Iterable[bytes], file: IO[bytes]) -> Backup:
    made = None
    for is_member, same in groupby(parts, lambda part: part.startswith(PART)):
        file.seek(0)
        file.truncate()
        if not is_member:  # again if the stream was interrupted and has started over
            made = backup.joined(same)
            file.write(backup.encode(made))
            continue
        assert made is not None, "the stream does not begin with a head"
        with zipfile.ZipFile(file, "w") as members:
            members.writestr("state", backup.encode(made))
            for name, pieces in groupby((part[len(PART) :].split(b"\n", 1) for part in same), lambda pair: pair[0]):
                members.writestr(name.decode(), b"".join(data for _, data in pieces))
    assert made is not None, "the stream is empty"
    return made


def parts_of_member(directory: Path) -> Iterator[bytes]:
    """Yield the backup of the stopped master with this Raft directory, without damaged values and pages; see
    `Reader.lacks`. Raises FailedPrecondition."""
    machine, changes = Machine(), dict[int, ArchiveChange]()
    machine.on_archived = changes.__setitem__  # not to its file: the last entries may never be committed
    made = backup.read_member(directory, machine)
    yield backup.head(replace(made, state=b""))
    yield made.state
    with DirectoryLock(directory), closing(ArchiveFile(directory)) as file:
        for name in machine.state.checkpoints.files:  # another master of the majority has those that are missing
            yield from value_parts(name, ValueFiles(directory).read(name) or b"")
        page = Page(0, 0)
        with suppress(SQLAlchemyError):
            for page in _pages(file, min(file.extent().position, machine.state.archived)):
                yield from page_parts(page)
    for number in takewhile(changes.__contains__, count(page.to + 1)):
        yield from page_parts(Page(number - 1, number, ((number, record_of(changes[number])),)))


def _pages(file: ArchiveFile, until: int) -> Iterator[Page]:
    page = Page(0, 0)
    while page.to < until:
        yield (page := file.read(page.to, until))


class Reader:
    """An open backup. Methods raise InvalidArgument if it is damaged."""

    def __init__(self, path: Path) -> None:
        self.path = path
        with self._reading(), path.open("rb") as file:
            self._zip = zipfile.ZipFile(path) if file.read(2) == b"PK" else None
            self._names = set(self._zip.namelist() if self._zip else ())
            self._page_names = sorted(name for name in self._names if name.startswith("archive/"))
            self.position = int(self._page_names[-1].removeprefix("archive/")) if self._page_names else 0
            self.backup = backup.decode(self._zip.read("state"), path) if self._zip else backup.load(path)

    @cached_property
    def machine(self) -> Machine:
        """The state to restore."""
        with self._reading():
            machine = Machine()
            machine.restore(self.backup.state)
        return machine

    def lacks(self, others: "Sequence[Reader]" = ()) -> str:
        """Return what its master had lost or not yet copied, except values that `others` have; "": nothing."""
        state = self.machine.state
        names = self._names.union(*(other._names for other in others))
        values = sum(f"checkpoints/{name}" not in names for name in state.checkpoints.files)
        parts = [f"the values of {values} checkpoints"] if values else []
        if self.position < state.archived:
            parts.append(f"up to {state.archived - self.position} archived jobs")
        return " and ".join(parts)

    def pages(self) -> Iterator[Page]:
        position = 0
        for name in self._page_names:
            assert self._zip is not None
            with self._reading():
                page = msgpack.decode(self._zip.read(name), type=Page)
            if page.after != position:
                raise InvalidArgument(f"{self.path}: a part of its archive is missing; back up again")
            position = page.to
            yield page

    def value(self, name: str) -> bytes | None:
        if self._zip is None or f"checkpoints/{name}" not in self._names:
            return None
        with self._reading():
            value = self._zip.read(f"checkpoints/{name}")
            if not matches(name, value):
                raise ValueError(f"wrong hash of {name}")
        return value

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


class Restored(Struct, frozen=True):
    identity: Identity
    backup: Backup
    state: State
    lacks: str  #: see `Reader.lacks`


def restore(
    paths: Sequence[Path], directory: Path, *, name: str, members: tuple[str, ...], allow_loss: bool = False
) -> Restored:
    """Create the Raft directory of a master from backups; see `raft.backup.restore`. Raises TiflowError, OSError."""
    with ExitStack() as stack:
        readers = [stack.enter_context(closing(Reader(path))) for path in paths]
        backups = [reader.backup for reader in readers]
        chosen = backup.newest(backups, allow_loss=allow_loss)
        newest = max((one for one in readers if one.backup.state == chosen.state), key=lambda one: one.position)
        state = newest.machine.state
        if (lacking := newest.lacks(readers)) and not allow_loss:
            raise FailedPrecondition(
                f"{newest.path}: lacks {lacking}; add the backups of other masters, or use --allow-loss"
            )
        _begin_history(state, chosen.cluster_id, lacks_jobs=newest.position < state.archived)
        chosen = replace(chosen, state=b"".join(newest.machine.snapshot()))

        def add_files() -> None:
            values = ValueFiles(directory)
            values.open()
            for file in state.checkpoints.files:
                if value := next(filter(None, (reader.value(file) for reader in readers)), None):
                    values.write(file, value)
            with closing(ArchiveFile(directory)) as archive:
                try:
                    for page in newest.pages():
                        archive.write(page)
                except SQLAlchemyError as error:
                    raise FailedPrecondition(f"{archive.path}: {reason(error)}") from None

        identity = backup.restore(chosen, backups, directory, name=name, members=members, add_files=add_files)
    return Restored(identity, chosen, state, lacking)


def _begin_history(state: State, cluster_id: str, *, lacks_jobs: bool) -> None:
    """Every restore begins a history: a backup does not show whether its cluster has continued afterwards."""
    *earlier, last = state.lineage(cluster_id)
    if last.id:
        state.histories = (*earlier, last, History("", state.revision, lacks_jobs))
    else:  # the cluster of the backup was restored, and never had a leader
        state.histories = (*earlier, replace(last, lacks_jobs=last.lacks_jobs or lacks_jobs))


def verify(path: Path, scratch: Path) -> tuple[Restored, int]:
    """Restore a backup into an empty directory, read it back, and compare both. Return the restored cluster
    and the number of its archived jobs. Raises TiflowError, OSError."""
    restored = restore([path], scratch, name="verify", members=("verify",), allow_loss=True)
    machine, jobs = Machine(), set()
    machine.state = restored.state

    def check(holds: bool, what: str) -> None:
        if not holds:
            raise FailedPrecondition(f"{path}: {what} is missing or different after a restore; back up again")

    check(backup.read_member(scratch, Machine()).state == b"".join(machine.snapshot()), "the state")
    for name in restored.state.checkpoints.files:
        check(ValueFiles(scratch).read(name) is not None, f"the checkpoint file {name}")
    with closing(Reader(path)) as reader, closing(ArchiveFile(scratch)) as file:
        check(reader.position == restored.state.archived, "a part of the archive")
        expected: dict[int, int] = {}  # checksums of the bodies, by uid
        for record in (record for page in reader.pages() for _, record in page.changes):
            if record.deleted:
                expected.pop(record.uid, None)
            elif record.body:
                expected[record.uid] = zlib.crc32(record.body)
        for record in (record for page in _pages(file, restored.state.archived) for _, record in page.changes):
            if record.body and record.job is not None:
                same = expected.get(record.uid) == zlib.crc32(record.body) and _is_readable(record.body)
                check(same, f"the archived job {record.job.id}")
                jobs.add(record.uid)
    check(jobs == expected.keys(), "an archived job")
    return restored, len(jobs)


def _is_readable(body: bytes) -> bool:
    try:
        return len(unpack_archive(body).jobs) == 1
    except (ValueError, zlib.error):
        return False
