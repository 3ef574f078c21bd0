"""Decoders for types that several threads may use first at the same time.

msgspec stores the description of a Struct in its class before it is complete. Another thread that uses it then ends
the process with a segmentation fault.
"""

import os
import threading
from collections.abc import Callable
from functools import cache
from typing import Any

from msgspec import msgpack

_lock = threading.RLock()
os.register_at_fork(after_in_child=_lock._at_fork_reinit)  # type: ignore[attr-defined]


@cache
def decoder(kind: Any) -> Callable[[bytes], Any]:
    """Return a function that decodes msgpack as `kind`. After this, `msgspec.convert` to `kind` is safe, too."""
    with _lock:
        return msgpack.Decoder(kind).decode
