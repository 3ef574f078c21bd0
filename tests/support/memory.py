"""How much memory a master may use for waiting work, and ways to measure memory."""

import re
import sys
from collections.abc import Callable
from pathlib import Path

from tiflow.sched.state.calls import Call, Code

CALL_BYTES_MAX = 1_000  #: besides `own_bytes`
WORKFLOW_BYTES_MAX = 2_000  #: for a workflow that waits in its first step


def own_bytes(call: Call) -> int:
    """Return the memory of a call's arguments with their preview and their keys, and of its failed attempts."""
    request = call.request
    objects = [request.arguments, request.preview, request.limit_keys]
    for attempt in call.attempts:
        if attempt.code is Code.RAISED:
            objects += [attempt, attempt.run_us, attempt.cpu_us]
    return sum(allocated_bytes(sys.getsizeof(one)) for one in objects if one)


def allocated_bytes(size_bytes: int) -> int:
    """Python allocates multiples of 16 bytes."""
    return size_bytes + -size_bytes % 16


def growth_mb(pid: int, download: Callable[[], int], size_bytes: int) -> float:
    """Return how far the resident memory of a process rises during a download."""

    def peak_mb() -> float:
        return int(re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[0]) * 1024 / 1e6

    Path(f"/proc/{pid}/clear_refs").write_text("5")  # resets the peak
    before_mb = peak_mb()
    assert download() == size_bytes
    return peak_mb() - before_mb
