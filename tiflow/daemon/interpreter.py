"""Settings of the Python interpreter that keep the pauses of a master's event loop short."""

import gc
import mmap
import sys
import time
from pathlib import Path

import structlog

from tiflow.daemon.eventloop import next_round

#: while a thread computes, the event loop waits this long for the GIL after each system call; the default is 5 ms
SWITCH_INTERVAL_S = 0.000_2
CHECK_S = 1.0
GROWTH_MAX, GROWTH_BYTES_MIN = 0.25, 32 << 20  #: memory growth (relative, absolute) that triggers a full collection
COLLECT_S_MAX = 3_600.0
NEVER = (1 << 31) - 1

log = structlog.get_logger()


def prepare() -> None:
    """Tune the interpreter. Call this before the state is loaded."""
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    gc.set_threshold(700, 5, NEVER)  # collect young objects as usual, which takes about a millisecond


async def collect_garbage() -> None:
    """Run full garbage collections until canceled.

    A full collection cannot be split, and takes longer with each job and connection. It therefore runs only when
    memory usage has grown, and once per hour.
    """
    gc.collect(1)
    gc.freeze()  # modules, and the tables of the state, live as long as the process
    lowest, collected_s = _resident_bytes(), time.monotonic()
    while True:
        await next_round(CHECK_S)
        size, now_s = _resident_bytes(), time.monotonic()
        lowest = min(lowest, size)
        if size - lowest > max(GROWTH_BYTES_MIN, lowest * GROWTH_MAX) or now_s - collected_s > COLLECT_S_MAX:
            objects = gc.collect()
            lowest, collected_s = _resident_bytes(), time.monotonic()
            log.debug("garbage_collected", objects=objects, took_ms=round((collected_s - now_s) * 1_000, 1))


def _resident_bytes() -> int:
    try:
        return int(Path("/proc/self/statm").read_bytes().split()[1]) * mmap.PAGESIZE
    except OSError:  # not Linux, or no free file descriptor
        return sys.getallocatedblocks() * 200
