"""The files of an audit log: `audit.log`, and older ones that are named by the number of their last line."""

import os
import re
from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import BinaryIO

import structlog
from msgspec import Struct, json

from tiflow.config.security import AuditConfig
from tiflow.errors import escape
from tiflow.security.audit import TRIMMED, AuditLine, digest
from tiflow.security.principal import MASTER, Principal

TEXT_CHARS_MAX = 256
TAIL_BYTES = 64 << 10  #: more than the longest line
_NUMBER = re.compile(rb'^{"number":(\d{1,18}),', re.MULTILINE)
_LINE_START = b'{"number":'

log = structlog.get_logger()


class QueuedLine(Struct, frozen=True, gc=False):
    """What is known about a line before it is written."""

    principal: Principal
    peer: str
    method: str
    outcome: str
    subject: str = ""
    project: str = ""
    at_ms: int = 0
    revision: int = 0
    count: int = 1


class AuditFiles:
    """For one thread. Methods raise OSError, and leave no partial line."""

    def __init__(self, directory: Path, master: str, config: AuditConfig) -> None:
        self._path, self._master, self._config = directory / "audit.log", master, config
        self._number, self.head = 0, ""  #: of the last line
        directory.mkdir(0o700, exist_ok=True)
        for path in reversed(self._paths()):
            if tail := _whole_tail(path):
                self.head = self.head or digest(tail[:-1].rpartition(b"\n")[2])
                # from an older file if this one has none: a repeated number would overwrite a rotated file
                if numbers := _NUMBER.findall(tail):
                    self._number = max(map(int, numbers))
                    break

    def append(self, entries: Sequence[QueuedLine], *, syncs: bool) -> None:
        number, head, data = self._number, self.head, bytearray()
        for entry in entries:
            number += 1
            line = json.encode(self._line(entry, number, head))
            head = digest(line)
            data += line + b"\n"
        with open(self._path, "ab", buffering=0, opener=lambda path, flags: os.open(path, flags, 0o600)) as file:
            before = file.tell()
            if file.write(data) < len(data):
                file.truncate(before)
                raise OSError("the disk is full")
            self._number, self.head = number, head
            is_full = before + len(data) >= self._config.file_bytes_max
            with suppress(OSError):  # the lines are written, and the next call tries again
                if syncs or is_full:
                    os.fdatasync(file.fileno())
                if is_full:
                    self._rotate(entries[-1])

    def open_all(self, since_ms: int) -> list[tuple[BinaryIO, int]]:
        """Open the files that have changed since a time, the oldest first. Return them with their sizes."""
        found = ((path, path.stat()) for path in self._paths())
        return [(path.open("rb"), stat.st_size) for path, stat in found if stat.st_mtime + 1 >= since_ms / 1_000]

    def _rotate(self, last: QueuedLine) -> None:
        self._path.rename(f"{self._path}.{self._number:012}")
        if old := self._paths()[: -self._config.file_backups]:
            oldest = str(int(old[-1].suffix[1:]) + 1)
            own = Principal(MASTER, self._master)
            self.append([QueuedLine(own, "", TRIMMED, "OK", oldest, "", last.at_ms, last.revision)], syncs=True)
            for path in old:
                path.unlink()

    def _paths(self) -> list[Path]:
        return [*sorted(self._path.parent.glob("audit.log." + "[0-9]" * 12)), *self._path.parent.glob("audit.log")]

    def _line(self, entry: QueuedLine, number: int, previous: str) -> AuditLine:
        who = entry.principal
        texts = who.kind, who.name, f"{who.proof} {who.proof_id}".strip(), entry.peer, entry.method, entry.subject
        kind, name, proof, peer, method, subject, project = map(_text, (*texts, entry.project))
        time = datetime.fromtimestamp(entry.at_ms / 1_000, UTC)
        outcome = entry.outcome, entry.revision, entry.count
        return AuditLine(
            number, time, self._master, kind, name, proof, peer, method, subject, project, *outcome, previous
        )


def _text(text: str) -> str:
    text = text[:TEXT_CHARS_MAX]
    return text if text.isprintable() else escape(text).encode(errors="replace").decode()[:TEXT_CHARS_MAX]


def _whole_tail(path: Path) -> bytes:
    """Return the last lines of a file, up to one that has a number.

    A line that a power cut has left incomplete is removed. Any other damage stays, so that `verify` reports it."""
    with path.open("rb") as file:
        start = file.seek(max(0, path.stat().st_size - TAIL_BYTES))
        tail = file.read()
    if not _NUMBER.search(tail):
        start, tail = 0, path.read_bytes()
    whole = tail.rfind(b"\n") + 1
    if not (rest := tail[whole:]):
        return tail
    if rest.startswith(_LINE_START[: len(rest)]) and b"\0" not in rest:
        with suppress(PermissionError):  # the file is append-only
            os.truncate(path, start + whole)
            return tail[:whole]
    log.error("audit_log_damaged", path=str(path), offset=start + whole, bytes=len(rest))
    with path.open("ab") as file:
        file.write(b"\n")
    return tail + b"\n"
