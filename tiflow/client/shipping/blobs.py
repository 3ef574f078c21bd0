"""Writes blobs to the cluster and reads them, for a client. See `tiflow.store`."""

import hashlib
import math
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from typing import Any, TypeAlias

from msgspec.structs import replace

from tiflow.base import terminal
from tiflow.client.display.progress_bar import ProgressBar
from tiflow.client.shipping.pins import HeldPin, PinRenewer
from tiflow.errors import (
    FailedPrecondition,
    InvalidArgument,
    NoSpace,
    NotFound,
    OutcomeUnknown,
    ResourceExhausted,
    TiflowError,
    Unavailable,
)
from tiflow.rpc.api.access import GetCaller
from tiflow.rpc.api.blobs import FindBlobs, KeepBlobs, ReadBlobs, WriteBlobs
from tiflow.rpc.request_timeouts import Wait
from tiflow.rpc.to_executors import ExecutorChannels
from tiflow.rpc.to_masters import MasterChannel
from tiflow.spec.data.blobs import PART_BYTES, BlobPart, BlobPinStatus, ResultFile, Route
from tiflow.spec.model import DEFAULT_PROJECT, Blob

#: returns `size` bytes of a blob from an offset on: read(offset, size)
Read: TypeAlias = Callable[[int, int], bytes]

RETRY_S = 0.2
FULL_S = 4.0  #: how long to wait for disk space, because released data may not have been removed yet
REPORTED_S = 5.0  #: time within which holders report to a new leader
WRITE_FAILURES_MAX = 2  #: failures per holder, after which another holder is tried
_WHY_GONE = "its machines are down, or this process has not reached the masters for longer than their data.lease"


class ClientBlobs:
    """The blobs of one client. Thread-safe."""

    def __init__(self, masters: MasterChannel, executors: ExecutorChannels) -> None:
        self.pins = PinRenewer(masters)
        self.addresses = frozenset(masters.addresses)
        #: the blob and the upload of each stored code, by project and code, least recently used first; see
        #: `program.stored`
        self.kept_code: dict[tuple[str, bytes], tuple[Blob, Any]] = {}
        self.code_lock = threading.Lock()
        self._masters = masters
        self._default_project = ""
        self._executors = executors

    def close(self) -> None:
        self.pins.close()

    def resolve(self, project: str, wait: Wait | None = None) -> str:
        """Return the project that the masters actually use, because a token may replace the default project."""
        if project == DEFAULT_PROJECT and not self._default_project:
            self._masters.refuse_in_outage(wait)
            self._default_project = self._masters.call(GetCaller(), wait=wait).default_project or project
        return self._default_project if project == DEFAULT_PROJECT else project

    def store(self, project: str, blobs: Mapping[Blob, Read], name: str, wait: Wait | None = None) -> HeldPin:
        """Store blobs, and return once they are on two machines.

        Up to PART_BYTES travel with the first request. Of more data, only the blobs that the cluster lacks are sent.

        Args:
            blobs: At most BLOBS_PER_REQUEST.
            name: A description of the blobs, for the progress bar and for errors.
            wait: The wait that the upload serves.

        Raises:
            ResourceExhausted: The quota of the project is reached, or disks are full.
            TiflowError: As for other requests.
        """
        pin, size_bytes = HeldPin(), sum(blob.size_bytes for blob in blobs)
        try:
            with ExitStack() as stack:
                is_shown = size_bytes > PART_BYTES and _has_terminal()
                bar = stack.enter_context(ProgressBar()) if is_shown else ProgressBar()
                self._store(pin, KeepBlobs(pin.id, project, tuple(blobs)), blobs, bar, name, wait)
        except BaseException as error:
            self.pins.end(pin.id)
            if isinstance(error, OutcomeUnknown):  # the job that needs the blobs was certainly not sent
                raise Unavailable(f"{name} cannot be sent: the masters do not answer; see `tiflow status`") from None
            if type(error) in (ResourceExhausted, InvalidArgument, Unavailable, FailedPrecondition):
                raise type(error)(f"{name} ({terminal.size(size_bytes)}) cannot be sent: {error}") from None
            raise
        return pin

    def _store(
        self,
        pin: HeldPin,
        request: KeepBlobs,
        blobs: Mapping[Blob, Read],
        bar: ProgressBar,
        name: str,
        wait: Wait | None,
    ) -> None:
        failures: Counter[str] = Counter()
        failure, lacks_space = "", False  # not the error, whose traceback would keep this frame and the pin alive
        problem_s = 0.0  # when the leader first had no holder for the next copy
        kept = self._keep_with_content(pin, request, blobs, wait)
        while not kept.is_safe:
            if kept.target is not None:
                missing = {request.blobs[at]: blobs[request.blobs[at]] for at in kept.missing}
                try:
                    self._write(kept.target, kept.project, missing, bar, name)
                    bar.show(1, 1, f"copying {name} to a second machine")
                except (Unavailable, NotFound) as error:
                    failure, lacks_space = str(error), isinstance(error, NoSpace)
                    failures[kept.target.holder] += WRITE_FAILURES_MAX if lacks_space else 1
                    avoid = [holder for holder, count in failures.items() if count >= WRITE_FAILURES_MAX]
                    request = replace(request, avoid=tuple(avoid[-100:]))
            elif kept.problem:
                problem_s = problem_s or time.monotonic()
                if (kept.is_full or lacks_space) and time.monotonic() - problem_s > FULL_S:
                    reason = kept.problem if kept.is_full else failure
                    raise ResourceExhausted(f"there is no room for two copies: {reason}; free disk space")
                if time.monotonic() - problem_s > self._masters.timeout_s:
                    raise Unavailable(f"it cannot be stored on two machines: {failure or kept.problem}")
                time.sleep(RETRY_S)
            kept = self._keep(pin, request, wait)

    def _keep_with_content(
        self, pin: HeldPin, request: KeepBlobs, blobs: Mapping[Blob, Read], wait: Wait | None
    ) -> BlobPinStatus:
        if sum(blob.size_bytes for blob in blobs) <= PART_BYTES:
            content = b"".join(read(0, blob.size_bytes) for blob, read in blobs.items())
            with suppress(InvalidArgument):  # the data has changed since it was hashed
                return self._keep(pin, replace(request, content=content), wait)
        return self._keep(pin, request, wait)

    def confirm(self, pin: HeldPin, wait: Wait | None = None) -> str:
        """Return why the blobs of a pin are gone, or "" if they still exist. Raises TiflowError."""
        request = self.pins.request_of(pin)
        if request is None:
            return "its client was closed, or the value was put before this process was forked"
        until_s = math.inf
        while self.pins.may_have_expired(pin):
            self._masters.call(request, wait=wait)
            if all(self._masters.call(FindBlobs(request.project, request.blobs), wait=wait).holders):
                pin.was_interrupted = False
                break
            until_s = min(until_s, time.monotonic() + REPORTED_S)  # counted from the first answer
            if time.monotonic() > until_s:
                return f"it is no longer in the cluster: {_WHY_GONE}"
            time.sleep(RETRY_S)
        return ""

    def adopt(self, project: str, blob: Blob, result: ResultFile) -> HeldPin | None:
        """Turn a result into a blob without passing it through this process. Return None if that fails."""
        pin = HeldPin()
        request = KeepBlobs(pin.id, project, (blob,), result=result)
        try:
            while True:
                kept = self._keep(pin, request)
                if kept.is_safe:
                    break
                if kept.missing or kept.problem:
                    return None
        except TiflowError:
            return None
        return pin

    def _keep(self, pin: HeldPin, request: KeepBlobs, wait: Wait | None = None) -> BlobPinStatus:
        try:
            kept = self._masters.call(request, wait=wait)
        except ResourceExhausted:
            self.pins.end()  # handles may have been deleted just before
            kept = self._masters.call(request, wait=wait)
        if self.pins.request_of(pin) is None:
            self.pins.hold(pin, request, kept.ttl_ms)
        return kept

    def _write(self, route: Route, project: str, blobs: Mapping[Blob, Read], bar: ProgressBar, name: str) -> None:
        todo, offset = list(blobs)[::-1], 0
        done_bytes, total_bytes = 0, sum(blob.size_bytes for blob in blobs)
        while todo:
            parts, left = [], PART_BYTES
            while todo and left:
                blob = todo.pop()
                data = blobs[blob](offset, min(left, blob.size_bytes - offset))
                parts.append(BlobPart(blob, offset, data))
                left, offset, done_bytes = left - len(data), 0, done_bytes + len(data)
            try:
                offset = self._executors.ask_holder(route, WriteBlobs(route.holder, project, tuple(parts)))
            except InvalidArgument as error:
                raise InvalidArgument(f"it changed while it was being sent ({error})") from None
            if offset < blob.size_bytes:
                todo.append(blob)
            else:
                offset = 0
            bar.show(done_bytes, total_bytes, f"sending {name}, {terminal.size(total_bytes)}")

    def read(self, project: str, blob: Blob, wait: Wait | None = None) -> bytearray:
        """Return the content of a blob. Raises NotFound if no holder has it, and Unavailable."""
        data, failure = bytearray(), None
        project = self.resolve(project, wait)  # an executor knows only the project in the ticket
        until_s = time.monotonic() + self._masters.timeout_s
        while time.monotonic() < until_s:
            left_s = until_s - time.monotonic()
            sources = self._masters.call(FindBlobs(project, (blob,)), wait=wait)
            until_s = time.monotonic() + left_s  # after an outage, the holders must first report to the new leader
            for route in (sources.routes[at] for at in sources.holders[0]):
                before = len(data)
                try:
                    self._read(route, project, blob, data)
                    return data
                except (Unavailable, NotFound) as error:
                    failure = error
                if len(data) > before:
                    until_s = time.monotonic() + self._masters.timeout_s
            time.sleep(RETRY_S)
        if failure is not None:
            raise Unavailable(f"the value ({terminal.size(blob.size_bytes)}) cannot be fetched: {failure}")
        raise NotFound(f"the value ({terminal.size(blob.size_bytes)}) is no longer in the cluster: {_WHY_GONE}")

    def _read(self, route: Route, project: str, blob: Blob, data: bytearray) -> None:
        while len(data) < blob.size_bytes:
            parts = self._executors.ask_holder(route, ReadBlobs(route.holder, project, (blob,), len(data)))
            if not (parts and parts[0].data):
                raise Unavailable(f"{route.address} has sent no data")
            data += parts[0].data
        if hashlib.sha256(data).hexdigest() != blob.sha256:
            data.clear()
            raise Unavailable(f"the data from {route.address} is damaged")


def _has_terminal() -> bool:
    """Only the main thread draws: two bars would overwrite each other."""
    try:
        return threading.current_thread() is threading.main_thread() and sys.stderr.isatty()
    except (AttributeError, ValueError):
        return False
