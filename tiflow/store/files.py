"""The blobs on the disk of a holder. Methods block, and raise OSError.

    <root>/<project>.<secret>.<history>/<sha256>     a complete blob
    <root>/<project>.<secret>.<history>/….tmp        a blob that is still arriving
    <root>/heir                                      the history that has inherited blobs, until another one opens

Each directory belongs to one history of one cluster (`sched.state.cluster.History`), and only that history uses and
removes its files. A restored cluster gets hard links to the blobs of the histories from which it descends. A restore
writes directories whose history is empty; they belong to the first history that opens the store.

Tasks read these files. They cannot list the root, and are told only the directory of their own project.
"""

import hashlib
import os
import re
import shutil
import threading
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from tiflow.base.files import sync_directory
from tiflow.spec.data.blobs import Key
from tiflow.spec.model import Blob

SYNC_BYTES = 16 << 20  #: sync after this many bytes; a longer write queue would delay Raft's fsyncs on the same disk
SPARE_BYTES_MAX = 1 << 30  #: a twentieth of the disk, up to this limit, is left free for results and logs

_is_digest = re.compile("[0-9a-f]{64}").fullmatch
_DRAFT_SUFFIX = f".{os.urandom(4).hex()}.tmp"  #: tells the incomplete files of this process from older ones


class Damaged(Exception):
    """The content of a blob does not match its digest."""


class Incoming:
    """A blob that arrives in parts. One thread at a time may use it."""

    def __init__(self, blob: Blob, path: str) -> None:
        self.offset = 0
        self.is_complete = False
        self._blob, self._path = blob, path
        self._draft = f"{path}.{os.urandom(4).hex()}{_DRAFT_SUFFIX}"
        self._hash = hashlib.sha256()

    def append(self, data: bytes | memoryview) -> None:
        """Append data. After the last bytes, the file is synced and gets its final name. Raises Damaged."""
        before, size = self.offset, self._blob.size_bytes
        with open(self._draft, "ab") as file:
            file.write(data)
            file.flush()
            self._hash.update(data)
            self.offset += len(data)
            if self.offset >= size:
                if self.offset > size or self._hash.hexdigest() != self._blob.sha256:
                    raise Damaged
                os.fchmod(file.fileno(), 0o444)
                os.fsync(file.fileno())
                os.rename(self._draft, self._path)
                self.is_complete = True
            elif before // SYNC_BYTES != self.offset // SYNC_BYTES:
                os.fdatasync(file.fileno())

    def discard(self) -> None:
        with suppress(OSError):
            os.unlink(self._path if self.is_complete else self._draft)


def histories_in(root: str) -> set[str]:
    """Return the ids of the histories that have blobs below `root`."""
    found = set()
    for _, history, path in _directories(root):
        with suppress(OSError):
            if history and _has_files(path):
                found.add(history)
    return found


def _has_files(directory: Path | str) -> bool:
    with suppress(FileNotFoundError), os.scandir(directory) as files:  # an operator may be removing it
        return any(files)
    return False


def _directories(root: str) -> list[tuple[str, str, Path]]:
    """Return the project, the history and the path of each directory."""
    found = []
    for path in Path(root).glob("*.*.*"):
        project, _, history = path.name.rsplit(".", 2)
        found.append((project, history, path))
    return found


class BlobFiles:
    """The blob files under `root`. The process stops working if less than `reserve_bytes` of the disk is free."""

    def __init__(self, root: str, reserve_bytes: int) -> None:
        self.root = root
        self._reserve_bytes = reserve_bytes
        self._history = ""
        self._directories: dict[str, str] = {}  #: by project
        self._making = threading.RLock()

    def open(self, lineage: Sequence[str]) -> None:
        """Open the directories of the last history in `lineage`, which inherits the blobs of the earlier histories.

        After an error or a crash, this method can be called again.
        """
        with self._making:  # a canceled call may still be running in another thread
            self._open(lineage)

    def _open(self, lineage: Sequence[str]) -> None:
        directories, heir = _directories(self.root), Path(self.root, "heir")
        self._history = lineage[-1]
        self._directories = {project: str(path) for project, owner, path in directories if owner == self._history}
        has_inherited = heir.exists() and heir.read_bytes() == self._history.encode()
        if not has_inherited:
            heir.unlink(missing_ok=True)
        for project, owner, path in directories:
            if not owner or (owner in lineage[:-1] and not has_inherited):
                self._inherit(project, path)
            if not owner:
                shutil.rmtree(path)
        if not has_inherited and any(owner in lineage[:-1] for _, owner, _ in directories):
            with suppress(OSError):  # without this file, the next start only takes longer
                heir.write_text(self._history)
        for directory in self._directories.values():
            sync_directory(directory)  # the last process may have died just after it had renamed a blob

    def is_empty(self) -> bool:
        """Whether the open history has no files, not even incomplete ones."""
        return not any(map(_has_files, list(self._directories.values())))

    def scan(self) -> Iterator[Key]:
        """Yield the blobs of the open history, and remove the incomplete files that earlier processes have left.

        A blob that is added or removed during the scan may or may not be listed.
        """
        for project, directory in list(self._directories.items()):
            with suppress(FileNotFoundError), os.scandir(directory) as files:
                for file in files:
                    try:
                        if _is_digest(file.name):
                            yield Key(project, Blob(file.name, file.stat().st_size))
                        elif not file.name.endswith(_DRAFT_SUFFIX):
                            os.unlink(file.path)
                    except FileNotFoundError:
                        continue

    def _inherit(self, project: str, source: Path) -> None:
        self.make_directory(project)
        for name in filter(_is_digest, os.listdir(source)):
            with suppress(FileExistsError):
                os.link(source / name, f"{self._directories[project]}/{name}")
        sync_directory(self._directories[project])

    def intact_files(self, lineage: Sequence[str]) -> Iterator[tuple[Key, Path]]:
        """Yield the undamaged blobs of a lineage, without changing anything. A blob may appear twice."""
        for project, owner, directory in _directories(self.root):
            if owner and owner not in lineage:
                continue
            for name in filter(_is_digest, os.listdir(directory)):
                with open(directory / name, "rb") as file:
                    blob = Blob(hashlib.file_digest(file, "sha256").hexdigest(), file.tell())
                if blob.sha256 == name:
                    yield Key(project, blob), directory / name

    def directory(self, project: str) -> str:
        """Return the directory of a project; "" before `make_directory`. This does not block."""
        return self._directories.get(project, "")

    def make_directory(self, project: str) -> None:
        with self._making:
            path = self._directories.get(project) or f"{self.root}/{project}.{os.urandom(16).hex()}.{self._history}"
            if not os.path.isdir(path):
                for directory in (self.root, path):
                    os.makedirs(directory, exist_ok=True)
                    os.chmod(directory, 0o711)
                    sync_directory(os.path.dirname(directory))
            self._directories[project] = path

    def path(self, key: Key) -> str:
        return f"{self._directories[key.project]}/{key.blob.sha256}"

    def room_bytes(self) -> int:
        """Return the disk space that new blobs may take; negative if the disk is too full already."""
        disk = os.statvfs(self.root if self._directories else os.path.dirname(self.root))
        return room_bytes(disk, self._reserve_bytes)

    def read(self, key: Key, offset: int, size_bytes: int) -> bytes:
        """Read part of a blob. Raises Damaged if the file is missing or too short."""
        try:
            with open(self.path(key), "rb", buffering=0) as file:
                data = os.pread(file.fileno(), size_bytes, offset)
        except FileNotFoundError:
            raise Damaged from None
        if len(data) != size_bytes:
            raise Damaged
        return data

    def has(self, key: Key) -> bool:
        """Whether a file has the name and the size of a blob."""
        if key.project not in self._directories:
            return False
        try:
            return os.stat(self.path(key)).st_size == key.blob.size_bytes
        except FileNotFoundError:
            return False

    def is_intact(self, key: Key) -> bool:
        try:
            with open(self.path(key), "rb") as file:
                return (hashlib.file_digest(file, "sha256").hexdigest(), file.tell()) == key.blob
        except OSError:
            return False

    def stamp(self, key: Key) -> int:
        """Return a number that changes when a file is written or replaced; 0 if it is missing."""
        try:
            return os.stat(self.path(key)).st_ctime_ns
        except OSError:
            return 0

    def remove(self, key: Key) -> int:
        """Remove a blob if it is here, and return the number of bytes that were freed."""
        if key.project not in self._directories:
            return 0
        with suppress(FileNotFoundError):
            size_bytes = os.stat(self.path(key)).st_size
            # a truncated file is listed with its wrong size, and a good copy may have replaced it since
            if size_bytes == key.blob.size_bytes or not self._has_digest(key):
                os.unlink(self.path(key))
                return size_bytes
        return 0

    def _has_digest(self, key: Key) -> bool:
        return self.is_intact(Key(key.project, Blob(key.blob.sha256, os.stat(self.path(key)).st_size)))


def room_bytes(disk: os.statvfs_result, reserve_bytes: int) -> int:
    """Return the space of a disk that new data may take; negative if the disk is too full already."""
    spare_bytes = min(disk.f_blocks * disk.f_frsize // 20, SPARE_BYTES_MAX)
    return disk.f_bavail * disk.f_frsize - 2 * reserve_bytes - spare_bytes
