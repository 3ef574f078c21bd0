"""Decoders for types that several threads may use first at the same time.

msgspec stores the description of a Struct in its class before it is complete. Another thread that uses it then ends
the process with a segmentation fault.
"""

import threading
from collections.abc import Callable
from functools import cache
from typing import Any

from msgspec import msgpack

from tiflow.base.systems import after_fork

_lock = threading.RLock()
after_fork(lambda: _lock._at_fork_reinit())  # type: ignore[attr-defined]


@cache
def decoder(kind: Any) -> Callable[[bytes], Any]:
    """Return a function that decodes msgpack as `kind`. After this, `msgspec.convert` to `kind` is safe, too."""
    with _lock:
        return msgpack.Decoder(kind).decode
