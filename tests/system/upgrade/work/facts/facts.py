"""An app whose behavior depends on what its deploy has recorded, and not only on its code. It uses the API of 0.1.0.

`store.py` deploys it with different settings."""

import os
import sys
import threading
import time
from pathlib import Path

import tiflow

IMPORTED_BY = os.getpid()

if os.environ.get("WITH_THREAD"):  # it prevents forks, unless the app has `fork = "always"`
    threading.Thread(target=threading.Event().wait, daemon=True).start()


@tiflow.task
def look() -> dict:
    return {
        "middleware": os.environ.get("SEEN_BY_MIDDLEWARE") == tiflow.current().key,
        "forked": os.getpid() != IMPORTED_BY,
        "preloaded": "facts_reports" in sys.modules,
        "optimized": bool(sys.flags.optimize),
        "own interpreter": "/envs/" in sys.orig_argv[0],
    }


@tiflow.task
def leave_file(name: str) -> bool:
    """Return whether an earlier call has left the file."""
    exists = Path(name).exists()
    Path(name).touch()
    return exists


@tiflow.task
def has_retries() -> bool:
    return not tiflow.current().is_last_attempt


@tiflow.workflow
def step_has_retries() -> bool:
    return has_retries.submit().result()


@tiflow.task(concurrency=1)
def cleanup() -> None:
    """Another module has a function of this name, so the name of the limit includes the module."""
    time.sleep(3_600)


@tiflow.workflow
def tidy() -> None:
    cleanup()


@tiflow.task
def started(number: int) -> None:
    pass


@tiflow.task
def only_a_step(number: int) -> None:
    pass


@tiflow.workflow
def patient() -> None:
    tiflow.signal("go").result()
    only_a_step(1)
    started.start(1)
