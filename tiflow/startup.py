"""A faster start of processes."""

import gc
import sys
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def importing() -> Iterator[None]:
    """Exclude the modules that the block imports from garbage collection, and all objects that exist already.

    Modules live as long as the process, but would be searched for garbage during the import and at exit."""
    before, enabled = len(sys.modules), gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if len(sys.modules) > before:
            gc.freeze()
        if enabled:
            gc.enable()
