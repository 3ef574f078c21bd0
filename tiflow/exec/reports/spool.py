"""Keeps the reports of ended tasks on disk until the leader has acknowledged them as committed.

Ended tasks do not run again after a crash of the agent: the reporter, or the next agent on the same data directory,
sends the reports from the spool before it ends the incarnation. Sending a report twice is harmless: the leader
ignores tasks and leases that have ended already.

The file is a sequence of records: length, CRC-32, body. The first body is the `Hello` that ends the incarnation, the
others are reports in msgpack. The file survives a crash of the process (in the page cache). It is not fsynced: after
a power failure, tasks may run again. Reading stops at a torn or damaged record.
"""

import contextlib
import errno
import os
import struct
from binascii import crc32
from collections.abc import Iterable, Iterator, Sequence

import structlog
from google.protobuf.message import DecodeError
from msgspec import msgpack
from msgspec.structs import astuple

from tiflow.compat import ends, wire
from tiflow.exec.agent.report_queue import BATCH_BYTES_MAX, BATCH_REPORTS_MAX, PendingReport, ReportQueue
from tiflow.exec.reports import convert
from tiflow.rpc import tiflow_pb2 as pb

COMPACT_BYTES = 1 << 20  #: a spool is rewritten once it reaches this size and has doubled since the last rewrite
RECORD_BYTES_MAX = 16 << 20

_encode = msgpack.Encoder().encode
_decode = msgpack.Decoder(list[PendingReport]).decode
_HEAD = struct.Struct("<II")  #: length and CRC-32 of the body

log = structlog.get_logger()


class ReportSpool:
    """The spool of one agent. After a write error, which is logged once, tasks may run again after a crash."""

    def __init__(self, path: str) -> None:
        self.path = path
        self.compact_bytes = COMPACT_BYTES
        self._fd = -1
        self._hello = b""
        self._bytes = 0
        self._compact_at = COMPACT_BYTES
        self._broken = False

    def begin(self, hello: pb.Hello) -> None:
        """Start an empty spool. `hello`: the message that ends the incarnation."""
        self._hello = hello.SerializeToString()
        self._rewrite(())

    def keep(self, queue: ReportQueue) -> None:
        """Append the queue's new reports to the spool file, with a single write."""
        reports = queue.take_unspooled()
        if reports and self._fd >= 0 and not self._broken:
            data = b"".join(_records(reports))
            try:
                _write(self._fd, data)
            except OSError as error:
                self._fail(error)
            self._bytes += len(data)

    def trim(self, queue: ReportQueue) -> None:
        """Remove committed reports if the file is large enough. To be called after an acknowledgment."""
        if self._broken or (self._fd >= 0 and self._bytes >= self._compact_at):
            self._rewrite(queue.unacknowledged())

    def remove(self) -> None:
        """Delete the file, after a clean shutdown."""
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1
            with contextlib.suppress(OSError):
                os.unlink(self.path)

    def _rewrite(self, reports: Sequence[PendingReport]) -> None:
        draft = f"{self.path}.tmp"
        data = b"".join((_record(self._hello), *_records(reports)))
        try:
            fd = os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_APPEND | os.O_CLOEXEC, 0o600)
            try:
                _write(fd, data)
                os.rename(draft, self.path)
            except OSError:
                os.close(fd)
                raise
        except OSError as error:
            self._fail(error)
            return
        if self._fd >= 0:
            os.close(self._fd)
        self._fd, self._bytes, self._broken = fd, len(data), False
        self._compact_at = max(self.compact_bytes, 2 * len(data))

    def _fail(self, error: OSError) -> None:
        if not self._broken:
            log.error("spool_write_failed", path=self.path, error=error.strerror or str(error))
        self._broken = True


def read(path: str) -> tuple[pb.Hello | None, list[pb.Events]]:
    """Return the message that ends the spool's incarnation, and the reports; (None, []) if there is no spool."""
    try:
        with open(path, "rb") as file:
            data = file.read()
    except FileNotFoundError:
        return None, []
    bodies = _bodies(data)
    reports: list[PendingReport] = []
    try:
        hello = pb.Hello.FromString(next(bodies))
    except (StopIteration, DecodeError):
        return None, []
    for body in bodies:
        try:
            reports += _decode(_encode([ends.spooled_with_cause(fields) for fields in msgpack.decode(body)]))
        except (ValueError, TypeError):  # written by another version: handled like a damaged record
            break
    return hello, batches(reports)


def _write(fd: int, data: bytes) -> None:
    if os.write(fd, data) < len(data):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


def _records(reports: Sequence[PendingReport]) -> list[bytes]:
    parts = [reports] if reports else []
    records: list[bytes] = []
    while parts:
        part = parts.pop(0)
        body = _encode([wire.spooled_with_kind(astuple(report)) for report in part])
        if len(body) > RECORD_BYTES_MAX and len(part) > 1:  # large results: `_bodies` rejects larger records
            parts[:0] = [part[: len(part) // 2], part[len(part) // 2 :]]
        else:
            records.append(_record(body))
    return records


def _record(body: bytes) -> bytes:
    return _HEAD.pack(len(body), crc32(body)) + body


def _bodies(data: bytes) -> Iterator[bytes]:
    at = 0
    while at + _HEAD.size <= len(data):
        length, crc = _HEAD.unpack_from(data, at)
        body = data[at + _HEAD.size : at + _HEAD.size + length]
        if not length or len(body) < length or length > RECORD_BYTES_MAX or crc32(body) != crc:
            return
        yield body
        at += _HEAD.size + length


def batches(reports: Iterable[PendingReport], seq: int = 1) -> list[pb.Events]:
    """Split reports into messages that the leader accepts, numbered from `seq`. Invalid reports are left out: a task
    may have overwritten the shared memory that they come from."""
    found: list[pb.Events] = []
    size = 0
    for report in reports:
        try:
            event = convert.event(report)
        except ValueError:
            continue
        size += event.ByteSize()
        if not found or size > BATCH_BYTES_MAX or len(found[-1].events) >= BATCH_REPORTS_MAX:
            found.append(pb.Events(seq=seq + len(found)))
            size = event.ByteSize()
        found[-1].events.append(event)
    return found
