"""Writes the independent record, which `tests.system.chaos.record` reads."""

import json
import os
import time

import tiflow

EVERY_S = 0.05


def stay_alive(kind: str, seconds: float, detail: int = 0, saved: int = 0, suffix: str = "") -> list[object]:
    """Run for `seconds`, and keep recording that this attempt is alive. Return its key and its fencing token.

    The time comes from the monotonic clock, which all processes of the machine share, and which nobody can set.
    """
    attempt = tiflow.current()
    fields = {
        "kind": kind,
        "job": attempt.job_id,
        "key": attempt.key,
        "number": attempt.attempt,
        "fence": attempt.fence,
        "detail": detail,
        "saved": saved,
        "host": os.readlink("/proc/self/ns/net"),
    }
    end_s = time.monotonic() + seconds
    with open(os.environ["SOAK_RECORD"] + suffix, "ab", buffering=0) as file:
        while True:
            now_s = time.monotonic()
            # The line break comes first, so that the partial line of a killed task cannot damage this line.
            file.write(b"\n" + json.dumps([now_s, fields]).encode())
            if now_s >= end_s:
                return [attempt.key, attempt.fence]
            time.sleep(EVERY_S)


def square(workload: str, number: int) -> list[object]:
    """The call of the busy workloads. A few calls take a moment, so that faults meet calls that wait behind them."""
    seconds = 0.1 if number % 200 == 0 else 0.0
    _, fence = stay_alive("square", seconds, detail=number, suffix=f"-{workload}")
    return [number * number, fence]
