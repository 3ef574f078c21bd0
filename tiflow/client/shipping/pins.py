"""The pins by which a client keeps blobs in the cluster."""

import os
import queue
import threading
import time
import weakref
from contextlib import suppress

from msgspec.structs import replace

from tiflow.base.parts import in_lists
from tiflow.base.systems import after_fork
from tiflow.base.threads import OwnThread
from tiflow.errors import TiflowError, Unavailable
from tiflow.rpc.api.blobs import KeepBlobs, RenewPins
from tiflow.rpc.to_masters import MasterChannel
from tiflow.spec.data.blobs import BLOBS_PER_REQUEST

RENEWALS = 6  #: renewals per TTL, because a new leader must learn of a pin within one TTL
END_S_MAX = 1.0  #: time limit for the request that ends pins; if it fails, they expire
COLLECT_S = 0.5  #: time for which ended pins are collected for one request


class HeldPin:
    """A pin lasts as long as this object exists, and at most until its client is closed."""

    def __init__(self) -> None:
        self.id = os.urandom(16).hex()
        self.outlives_client = False
        self.was_interrupted = False  #: whether a leader did not know the pin, and so may have removed its blobs


class PinRenewer:
    """Renews pins in a thread that runs only while there are pins. Thread-safe."""

    def __init__(self, masters: MasterChannel) -> None:
        self._masters = masters
        self._reset()
        after_fork(self._reset)  # the pins belong to the parent, which has the thread

    def _reset(self) -> None:
        self._lock = threading.Lock()
        self._held: dict[str, tuple[KeepBlobs, weakref.ref[HeldPin]]] = {}
        self._dropped: queue.SimpleQueue[str] = queue.SimpleQueue()  #: filled by the garbage collector, in any thread
        self._interval_s = 1.0
        self._renewed_at_s = 0.0  #: by the wall clock, which also runs while the machine sleeps
        self._is_running = False

    def hold(self, pin: HeldPin, request: KeepBlobs, ttl_ms: int) -> None:
        """Renew a pin that the leader has granted for `request`."""
        request = replace(request, avoid=(), result=None, only_pin=True, content=b"")
        with self._lock:
            self._interval_s = ttl_ms / 1e3 / RENEWALS
            self._held[pin.id] = request, weakref.ref(pin)
            weakref.finalize(pin, self._dropped.put, pin.id).atexit = False
            if self._is_running:
                return
            self._is_running, self._renewed_at_s = True, time.time()
        # not under the lock: if the lock was created before gevent's patches, it would block all greenlets
        OwnThread(target=self._run, name="tiflow-pins", daemon=True).start()

    def may_have_expired(self, pin: HeldPin) -> bool:
        return pin.was_interrupted or time.time() - self._renewed_at_s > self._interval_s * RENEWALS / 2

    def request_of(self, pin: HeldPin) -> KeepBlobs | None:
        """Return the request that renews a pin, or None if the pin has ended."""
        held = self._held.get(pin.id)
        if held is None:
            return None
        return held[0]

    def end_soon(self, *ids: str) -> None:
        """Let the thread end these pins, together with others."""
        for id in ids:
            self._dropped.put(id)

    def end(self, *ids: str) -> bool:
        """End these pins, and any pins whose objects were garbage collected. Return whether any were ended."""
        with self._lock:
            while not self._dropped.empty():
                with suppress(queue.Empty):
                    ids += (self._dropped.get_nowait(),)
            ended = tuple(id for id in ids if self._held.pop(id, None))
        with suppress(TiflowError):
            for part in in_lists(ended, BLOBS_PER_REQUEST):
                self._masters.call(RenewPins(end=tuple(part)), timeout_s=END_S_MAX)
        return bool(ended)

    def close(self) -> None:
        with self._lock:
            pins = [(id, pin()) for id, (_, pin) in self._held.items()]
        self.end(*(id for id, pin in pins if not (pin and pin.outlives_client)))

    def _run(self) -> None:
        renewed_s = time.monotonic()
        while True:
            time.sleep(min(COLLECT_S, self._interval_s / 2))
            self.end()
            with self._lock:
                if not self._held:
                    self._is_running = False
                    return
            if time.monotonic() >= renewed_s + self._interval_s:
                renewed_s = time.monotonic()
                with suppress(TiflowError):
                    self._renew()

    def _renew(self) -> None:
        ids, began_at_s = tuple(self._held), time.time()
        for part in in_lists(ids, BLOBS_PER_REQUEST):
            for id in self._masters.call(RenewPins(renew=tuple(part))):
                try:
                    if held := self._held.get(id):
                        (held[1]() or HeldPin()).was_interrupted = True
                        self._masters.call(held[0])
                except Unavailable:
                    raise
                except TiflowError:
                    continue  # for example, its project was deleted
        self._renewed_at_s = began_at_s
