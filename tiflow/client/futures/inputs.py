"""The calls that wait in the client: for the futures among their arguments, or until their data is uploaded.

The masters wait for the jobs among the arguments. They cannot take over the futures: a future may come from another
library, and only the client can run a submitted call again if its result is lost.
"""

import threading
from collections import deque
from collections.abc import Sequence
from concurrent.futures import Future
from functools import partial
from typing import Any

from msgspec import Struct

from tiflow.base.threads import OnDemandThreads
from tiflow.client.futures.templates import ClientTemplate
from tiflow.client.shipping.packed_calls import CallPacker, Packed
from tiflow.errors import CallCanceled
from tiflow.spec.model import Blob

BATCH_MAX = 1_000


class PendingCall(Struct, gc=False):
    """A call that was not sent yet."""

    function: Any  #: bytes, once the call is ready; before that it may be Packed
    arguments: Any  #: bytes or Packed, like `function`
    future: Any  #: its `CallFuture`
    template: ClientTemplate
    keys: tuple[str, ...]  #: one key for each of the call's keyed limits
    text: str = ""  #: the arguments, formatted for display
    blobs: Sequence[Blob] = ()
    packed: Sequence[Packed] = ()  #: keeps the blobs alive until the job refers to them
    is_in_order: bool = False  #: whether later calls of its queue must stay behind it
    options: bytes = b""  #: see `Prepared.options`
    job_uids: tuple[int, ...] = ()  #: the jobs among its arguments, for which the masters hold it back

    def waits_for(self) -> set[Future[Any]]:
        return {future for one in self.packed for future in one.waits_for()}


class Inputs:
    """A thread that makes the calls of a connection ready, and then returns them to their queues. Calls keep their
    order, unless they wait for futures."""

    def __init__(self) -> None:
        self.packers: dict[tuple[str, bool], CallPacker] = {}  #: by project and `takes_jobs`
        self._lock = threading.RLock()
        self._due: deque[PendingCall] = deque()
        self._thread = OnDemandThreads("tiflow-inputs", 1)

    def add(self, call: PendingCall) -> None:
        left = call.waits_for()
        if not left:
            self._put(call)
        for future in list(left):
            Future.add_done_callback(future, partial(self._take, [call], left))  # it does not need the result

    def _take(self, box: list[PendingCall], left: set[Future[Any]], done: Future[Any]) -> None:
        """Handle a finished input. Futures keep their callbacks, so the call is in a box that can be emptied."""
        call = box.pop()
        with self._lock:
            is_first = done in left
            left.discard(done)
            if done.cancelled() or Future.exception(done) is not None:
                left.clear()  # the call fails at once
            if is_first and not left:
                self._put(call)

    def _put(self, call: PendingCall) -> None:
        with self._lock:
            self._due.append(call)
            is_first = len(self._due) == 1
        if is_first:
            self._thread.run(self._prepare_due)

    def _prepare_due(self) -> None:
        with self._lock:
            calls = [self._due.popleft() for _ in range(min(BATCH_MAX, len(self._due)))]
            if self._due:
                self._thread.run(self._prepare_due)
        for packer in list(self.packers.values()):  # the old upload is released when its calls are sent
            packer.upload = packer.upload.another()
        for step in (_encode, _upload):
            for call in calls:
                if call.future.is_claimed:
                    continue
                error = _error_of(step, call)
                if error is not None:
                    call.future.queue.finish(call.future, error)
        for call in calls:
            call.future.queue.take_prepared(call)


def _error_of(step: Any, call: PendingCall) -> BaseException | None:
    """Return the error of an input or of `step`. If it were raised, each call in a chain would add frames to it."""
    for future in (future for one in call.packed for future in one.waits_for() if future.done()):
        if future.cancelled():
            return CallCanceled("a future among the arguments was canceled")
        error = future.exception()
        if error is not None:
            return error
    try:
        step(call)
    except BaseException as problem:  # noqa: BLE001  whatever the __reduce__ of a result raises
        return problem
    return None


def _encode(call: PendingCall) -> None:
    blobs: list[Blob] = []
    if isinstance(call.function, Packed):
        call.function, blobs = call.function.encode()
    if isinstance(call.arguments, Packed):
        call.arguments, more = call.arguments.encode()
        blobs += more
    call.blobs = blobs
    call.job_uids = tuple(dict.fromkeys(uid for one in call.packed for uid in one.job_uids))


def _upload(call: PendingCall) -> None:
    if call.template.upload is not None:
        call.template.upload.flush()
    for one in call.packed:
        one.upload.flush()
