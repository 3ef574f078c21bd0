"""The calls of a pool that wait in the client: for futures among their arguments, or until their data is stored."""

import queue
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import CancelledError, Future
from functools import partial
from typing import Any

from msgspec import Struct

from tiflow.client.shipping.refs import Packed, Packer
from tiflow.spec.model import Blob

BATCH_MAX = 1_000


class PendingCall(Struct, gc=False):
    """A call that was not sent yet."""

    function: Any  #: bytes, once the call is ready; before that it may be Packed
    arguments: Any  #: the same
    future: Any  #: its PoolFuture
    name: str  #: name of the function
    blobs: Sequence[Blob] = ()
    packed: Sequence[Packed] = ()  #: keeps the blobs until the job does


class Inputs:
    """A thread that makes calls ready. It then calls `on_ready(calls)` or `on_error(call, error)`. Calls keep their
    order, unless they wait for futures."""

    def __init__(
        self,
        packer: Packer,
        on_ready: Callable[[list[PendingCall]], None],
        on_error: Callable[[PendingCall, BaseException], None],
    ) -> None:
        self._packer, self._on_ready, self._on_error = packer, on_ready, on_error
        self._queue: queue.SimpleQueue[PendingCall | None] = queue.SimpleQueue()
        self._lock = threading.Lock()
        self._thread: threading.Thread | None = None

    def add(self, call: PendingCall) -> None:
        with self._lock:
            if self._thread is None:
                self._thread = threading.Thread(target=self._run, name="tiflow-pool-inputs", daemon=True)
                self._thread.start()
        left = {future for one in call.packed for future in one.waits_for()}
        if not left:
            self._queue.put(call)
        for future in list(left):
            Future.add_done_callback(future, partial(self._take, [call], left))  # it does not need the result

    def _take(self, box: list[PendingCall], left: set[Future[Any]], done: Future[Any]) -> None:
        """A future keeps its callbacks, so the call is in a box that is emptied."""
        call = box.pop()
        with self._lock:
            is_first = done in left
            left.discard(done)
            if done.cancelled() or Future.exception(done) is not None:
                left.clear()  # the call fails at once
            is_due = is_first and not left
        if is_due:
            self._queue.put(call)

    def stop(self) -> None:
        self._queue.put(None)

    def _run(self) -> None:
        while self._prepare_next():
            pass

    def _prepare_next(self) -> bool:
        calls = [self._queue.get()]
        while len(calls) < BATCH_MAX and not self._queue.empty():
            calls.append(self._queue.get())
        self._packer.upload = self._packer.upload.another()  # the old one is released when its calls are sent
        encoded = [call for call in calls if call is not None and self._try(call, _encode)]
        self._on_ready([call for call in encoded if self._try(call, _flush)])
        return None not in calls

    def _try(self, call: PendingCall, step: Callable[[PendingCall], None]) -> bool:
        try:
            if (failure := _failure_of_input(call)) is not None:  # not raised: each call of a chain would add frames
                self._on_error(call, failure)
                return False
            if not call.future.done():
                step(call)
        except BaseException as error:  # noqa: BLE001  whatever the __reduce__ of a result raises
            self._on_error(call, error)
            return False
        return True


def _failure_of_input(call: PendingCall) -> BaseException | None:
    for future in (future for one in call.packed for future in one.waits_for() if future.done()):
        if future.cancelled():
            return CancelledError("a future among the arguments was canceled")
        if (error := future.exception()) is not None:
            return error
    return None


def _encode(call: PendingCall) -> None:
    blobs: list[Blob] = []
    if isinstance(call.function, Packed):
        call.function, blobs = call.function.encode()
    if isinstance(call.arguments, Packed):
        call.arguments, more = call.arguments.encode()
        blobs += more
    call.blobs = blobs


def _flush(call: PendingCall) -> None:
    for one in call.packed:
        one.upload.flush()
