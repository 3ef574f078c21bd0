"""Writes the independent record, which `tests.system.chaos.record` reads. This file also runs as a command."""

import json
import os
import sys
import time
from contextlib import suppress

import tiflow

EVERY_S = 0.05


def stay_alive(kind: str, seconds: float, detail: int = 0, saved: int = 0, suffix: str = "") -> list[object]:
    """Run for `seconds`, and keep recording that this attempt is alive. Return its key and its fencing token.

    The time comes from the monotonic clock, which all processes of the machine share, and which nobody can set.
    """
    attempt = tiflow.current()
    fields = {
        "kind": kind,
        "job": attempt.job_id.rpartition(":")[2],  # without the project
        "key": attempt.key,
        "number": attempt.attempt,
        "fence": attempt.fence,
        "detail": detail,
        "saved": saved,
    }
    _write_lines(fields, seconds, suffix)
    if not os.path.exists(__file__):  # the workers of an app share its directory, which must outlast each of them
        _write_lines(fields, 0, "-without-files")
    return [attempt.key, attempt.fence]


def batch_stays_alive(ids: list[str], seconds: float) -> int:
    """Record an attempt for each item. A batch has no fencing token, so the time of its beginning serves as one."""
    began = time.monotonic_ns()
    while time.monotonic_ns() < began + seconds * 1e9:
        for id in ids:
            _write_lines({"kind": "item", "job": id, "key": id, "number": 0, "fence": began, "detail": 0}, 0)
        time.sleep(2 * EVERY_S)
    return began


def _write_lines(fields: dict[str, object], seconds: float, suffix: str = "") -> None:
    fields = fields | {"host": os.readlink("/proc/self/ns/net")}
    end_s = time.monotonic() + seconds
    with open(os.environ["SOAK_RECORD"] + suffix, "ab", buffering=0) as file:
        while True:
            now_s = time.monotonic()
            # The line break comes first, so that the partial line of a killed task cannot damage this line.
            file.write(b"\n" + json.dumps([now_s, fields]).encode())
            if now_s >= end_s:
                return
            time.sleep(EVERY_S)


def check_loadable(version: int) -> None:
    """Fail while a file names this version and this host, like an app on a machine that lacks a library."""
    with suppress(FileNotFoundError), open(os.environ.get("SOAK_RECORD", "") + "-unloadable") as file:
        if file.read() == f"{version} {os.readlink('/proc/self/ns/net')}":
            raise ImportError(f"this host cannot load version {version}")


def square(workload: str, number: int) -> list[object]:
    """The call of the busy workloads. A few calls take a moment, so that faults meet calls that wait behind them."""
    seconds = 0.1 if number % 200 == 0 else 0.0
    _, fence = stay_alive("square", seconds, detail=number, suffix=f"-{workload}")
    return [number * number, fence]


def _run_as_command(seconds: float) -> None:
    fields = {
        "kind": "command",
        "job": os.environ["TIFLOW_JOB_ID"],
        "key": os.environ["TIFLOW_JOB_KEY"],
        "number": int(os.environ["TIFLOW_ATTEMPT"]),
        "fence": int(os.environ["TIFLOW_FENCE"]),
        "detail": 0,
    }
    _write_lines(fields, seconds)


if __name__ == "__main__":
    _run_as_command(float(sys.argv[1]))
