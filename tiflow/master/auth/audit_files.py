"""The files of an audit log: `audit.log`, and older ones that are named by the number of their last line."""

import os
import re
from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import BinaryIO

import structlog
from msgspec import Struct, json

from tiflow.base.files import sync_directory
from tiflow.config.security import AuditConfig
from tiflow.errors import escape
from tiflow.security.audit import RECOVERED, STOPPED, TRIMMED, AuditLine, decode_line, digest
from tiflow.security.principal import MASTER, Principal

TEXT_CHARS_MAX = 256
TAIL_BYTES = 32 << 20  #: more than a master writes between two syncs
UNSYNCED_MAX = timedelta(seconds=15)  #: more than the time between two syncs
SECTOR_BYTES = 512
_NUMBER = re.compile(rb'^{"number":(\d{1,18}),', re.MULTILINE)
#: does not match a line that is itself torn
_RECOVERED_LINE = re.compile(rf'"method":"{RECOVERED}"[^\n\0]*\n'.encode())
_END_OF_TORN_LINE = b"\0\n"  #: the zero lets the next start recognize the line, even after another power cut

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
    """Not thread-safe. Methods raise OSError, and never leave a partial line."""

    def __init__(self, directory: Path, master: str, config: AuditConfig) -> None:
        self._path, self._master, self._config = directory / "audit.log", master, config
        self._number, self.head = 0, ""  #: the number and hash of the last line
        self._damaged = b""  #: later lines that a power cut damaged, until a new line records the damage
        directory.mkdir(0o700, exist_ok=True)
        paths = self._paths()
        for path in reversed(paths):
            tail, damaged = _read_tail(path)
            if not self.head:
                self._damaged = damaged + self._damaged
                self.head = digest(tail[:-1].rpartition(b"\n")[2]) if tail else ""
            if numbers := _NUMBER.findall(tail):
                self._number = int(numbers[-1])
                break
        rotated = [int(path.suffix[1:]) for path in paths if path != self._path]
        self._number = max([self._number, *rotated])  # a repeated number would overwrite a rotated file

    def append(self, entries: Sequence[QueuedLine], *, syncs: bool) -> None:
        number, head, data = self._number, self.head, bytearray()
        if self._damaged and entries:
            entries = [self._own_line(RECOVERED, digest(self._damaged), entries[0]), *entries]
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
            if entries:
                self._damaged = b""
            is_full = before + len(data) >= self._config.file_bytes_max
            with suppress(OSError):  # the lines are written, and the next call tries again
                if syncs or is_full:
                    os.fdatasync(file.fileno())
                if is_full and entries:
                    self._rotate(entries[-1])

    def open_all(self, since_ms: int) -> list[tuple[BinaryIO, int]]:
        """Open the files that have changed since a time, the oldest first. Return them with their sizes."""
        found = ((path, path.stat()) for path in self._paths())
        return [(path.open("rb"), stat.st_size) for path, stat in found if stat.st_mtime + 1 >= since_ms / 1_000]

    def _rotate(self, last: QueuedLine) -> None:
        self._path.rename(f"{self._path}.{self._number:012}")
        sync_directory(self._path.parent)
        if old := self._paths()[: -self._config.file_backups]:
            oldest = str(int(old[-1].suffix[1:]) + 1)
            self.append([self._own_line(TRIMMED, oldest, last)], syncs=True)
            for path in old:
                sync_directory(self._path.parent)  # a power cut must keep these changes in their order
                path.unlink()

    def _own_line(self, method: str, subject: str, near: QueuedLine) -> QueuedLine:
        return QueuedLine(Principal(MASTER, self._master), "", method, "OK", subject, "", near.at_ms, near.revision)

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
    if text.isprintable():
        return text
    return escape(text).encode(errors="replace").decode()[:TEXT_CHARS_MAX]


def _read_tail(path: Path) -> tuple[bytes, bytes]:
    """Return the last lines of a file in two parts. The second part has the lines that a power cut has damaged.

    Nothing is removed. Any other damage is in the first part, so that `verify` reports it."""
    with path.open("rb") as file:
        offset = file.seek(max(0, path.stat().st_size - TAIL_BYTES))
        tail = file.read()
    if tail and not tail.endswith(b"\n"):
        with path.open("ab") as file:
            file.write(_END_OF_TORN_LINE)
            file.flush()
            os.fdatasync(file.fileno())
        tail += _END_OF_TORN_LINE
    recovered_up_to = max((found.end() for found in _RECOVERED_LINE.finditer(tail)), default=0)
    first_zero = tail.find(b"\0", recovered_up_to)
    if first_zero < 0:
        return tail, b""
    start = tail.rfind(b"\n", 0, first_zero) + 1
    is_power_cut = _is_power_cut(tail[start:], offset + start)
    log.warning("audit_log_damaged", path=str(path), offset=offset + start, by_power_cut=is_power_cut)
    if is_power_cut:
        return tail[:start], tail[start:]
    return tail, b""


def _is_power_cut(damaged: bytes, offset: int) -> bool:
    """Whether a power cut explains the end of a file from its first damaged line on, which begins at `offset`.

    A disk may write later sectors before earlier ones. So intact lines can follow zeros, but only if the zeros end
    at a sector boundary, and the lines were not synced yet."""
    intact, intact_end = [], 0
    for found in re.finditer(rb"[^\n]+", damaged):
        with suppress(ValueError):
            intact.append(decode_line(found[0]))
            intact_end = found.end()
    if not intact:
        return True
    if intact[-1].method == STOPPED or intact[-1].time - intact[0].time > UNSYNCED_MAX:
        return False
    holes = re.finditer(rb"\0+", damaged[:intact_end])
    return all((offset + hole.end()) % SECTOR_BYTES == 0 for hole in holes)
