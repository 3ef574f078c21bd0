"""Structured logging to stderr or a file. Each line has a time, a level, an event name, and fields.

Long-running processes import this package before any other package that logs.
"""

import sys

from tiflow.base.startup import import_without

if "structlog" not in sys.modules:
    # structlog would load rich, which takes 5 MiB and 50 ms at each start, for tracebacks that are not used here
    import_without("structlog", "rich")

from tiflow.daemon.log.background import (
    capture_grpc,
    dropped_lines,
    finish,
    in_background,
    offer_records,
    recent_lines,
)
from tiflow.daemon.log.lines import configure

__all__ = ["capture_grpc", "configure", "dropped_lines", "finish", "in_background", "offer_records", "recent_lines"]
