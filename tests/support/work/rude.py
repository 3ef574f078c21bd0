"""Rude functions change the state of their process and do not clean up. Polite functions notice such changes."""

import asyncio
import atexit
import builtins
import decimal
import faulthandler
import gc
import json
import locale
import logging
import multiprocessing
import os
import random
import resource
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
import warnings
from collections.abc import Callable
from typing import Any


def _chatter() -> None:
    while True:
        print("noise")
        time.sleep(0.001)


def _break_numbers() -> None:
    random.seed(42)
    decimal.getcontext().prec = 2


def _break_modules() -> None:
    json.dumps = builtins.open = lambda *args, **options: "patched"  # type: ignore[assignment]
    sys.modules["colorsys"] = None  # type: ignore[assignment]
    sys.path.clear()


def _break_streams() -> None:
    sys.stdout.close()
    sys.stdin = sys.stderr = open(os.devnull)  # noqa: SIM115
    for fd in (0, 1, 2):
        os.close(fd)


def _break_interpreter() -> None:
    gc.disable()
    sys.setrecursionlimit(150)
    sys.settrace(lambda *_: None)
    sys.excepthook = lambda *_: None
    warnings.simplefilter("error")
    logging.disable()


def _break_environment() -> None:
    os.environ.clear()
    os.environ["LC_ALL"] = os.environ["TZ"] = "C"
    locale.setlocale(locale.LC_ALL, "C")
    time.tzset()
    tempfile.tempdir = "/nowhere"


def _break_signals() -> None:
    for signum in (signal.SIGTERM, signal.SIGCHLD, signal.SIGINT, signal.SIGPIPE):
        signal.signal(signum, signal.SIG_IGN)
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1, signal.SIGTERM])


def _break_process() -> None:
    os.umask(0o777)
    os.nice(1)
    os.sched_setaffinity(0, [min(os.sched_getaffinity(0))])
    resource.setrlimit(resource.RLIMIT_NOFILE, (40, 40))
    with open("litter", "w") as file:
        file.write("x")
    os.chdir("/")


def _leave_processes() -> None:
    subprocess.Popen(["sh", "-c", "while :; do echo noise; sleep 0.01; done"], env={}, start_new_session=True)
    multiprocessing.get_context("fork").Process(target=_chatter).start()


def _leave_threads() -> None:
    threading.Thread(target=_chatter, daemon=True).start()
    threading.Thread(target=_chatter).start()
    atexit.register(print, "noise")
    socket.setdefaulttimeout(0.001)
    asyncio.set_event_loop_policy(None)
    multiprocessing.set_start_method("spawn", force=True)


RUDE: dict[str, Callable[[], Any]] = {
    "alarm": lambda: signal.setitimer(signal.ITIMER_REAL, 0.05),
    "watchdog": lambda: faulthandler.dump_traceback_later(0.05, exit=True),
    "numbers": _break_numbers,
    "modules": _break_modules,
    "streams": _break_streams,
    "interpreter": _break_interpreter,
    "environment": _break_environment,
    "signals": _break_signals,
    "process": _break_process,
    "processes": _leave_processes,
    "threads": _leave_threads,
    "exit": lambda: os._exit(3),
    "memory": lambda: globals().update(kept=bytearray(50 << 20)),
}


def be_rude(name: str) -> None:
    RUDE[name]()


def state() -> dict[str, Any]:
    """Return the state of this process that tasks may depend on."""
    random_now = random.getstate()
    random.seed(42)
    seeded = random.getstate()
    return {
        "seeded": random_now == seeded,
        "decimal": str(decimal.Decimal(1) / 3),
        "modules": [json.dumps([1]), "colorsys" in sys.modules, sys.path[1:]],
        "interpreter": [gc.isenabled(), sys.getrecursionlimit(), sys.gettrace() is None, len(warnings.filters)],
        "hooks": [sys.excepthook is sys.__excepthook__, logging.root.manager.disable],
        "environment": {name: value for name, value in os.environ.items() if not name.startswith("TIFLOW")},
        "locale": [locale.setlocale(locale.LC_ALL), time.tzname, tempfile.gettempdir()],
        "signals": [str(signal.getsignal(signum)).split(" at ")[0] for signum in sorted(signal.valid_signals())],
        "blocked": sorted(signal.pthread_sigmask(signal.SIG_BLOCK, [])),
        "process": [os.umask(0o022), os.nice(0), sorted(os.sched_getaffinity(0)), os.listdir()],
        "files": [resource.getrlimit(resource.RLIMIT_NOFILE), len(os.listdir("/proc/self/fd"))],
        "threads": [threading.active_count(), multiprocessing.active_children(), socket.getdefaulttimeout()],
        "start_method": multiprocessing.get_start_method(),
        "memory": "kept" in globals(),
    }


def talk() -> str:
    print("Grüße")
    print("trouble", file=sys.stderr)
    subprocess.run(["sh", "-c", "echo from a program"], check=True)
    time.sleep(0.1)
    return sys.stdin.read()


def work() -> list[int]:
    with multiprocessing.Pool(2) as pool:
        return pool.map(abs, range(-3, 0))


def fail() -> None:
    raise ValueError("as it should")


POLITE: dict[str, Callable[[], Any]] = {"state": state, "talk": talk, "work": work, "fail": fail}


def be_polite(name: str) -> Any:
    return POLITE[name]()
