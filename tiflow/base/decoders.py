"""Creates msgspec decoders safely when several threads may use a type for the first time at once.

msgspec stores the description of a Struct in its class before the description is complete. If another thread uses it
at that moment, the process crashes with a segmentation fault.
"""

import threading
from collections.abc import Callable
from functools import cache
from typing import Any

from msgspec import msgpack

from tiflow.base.systems import after_fork

_lock = threading.RLock()


def _renew_lock() -> None:
    """The thread that held the lock during a fork does not exist in the child."""
    global _lock
    _lock = threading.RLock()


after_fork(_renew_lock)


@cache
def decoder(kind: Any) -> Callable[[bytes], Any]:
    """Return a function that decodes msgpack as `kind`. After this, `msgspec.convert` to `kind` is safe, too."""
    with _lock:
        return msgpack.Decoder(kind).decode
