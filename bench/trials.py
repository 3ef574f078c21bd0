"""What all trials share. A trial is a process that starts one system and measures it.

A trial of the previous release imports that release's `tests` package, so it cannot use newer helpers of the tests.
"""

import json
import os
import time
import traceback
from collections.abc import Callable, Sequence
from typing import NoReturn

from bench import processes

Figures = dict[str, float | str]  #: a string says why there is no number
Measure = Callable[[str], Figures]  #: runs the measurement with this name

OUTPUT = "figures.jsonl"


def record(figures: Figures) -> None:
    """Write figures to a file at once, so that they survive a later failure."""
    with open(OUTPUT, "a") as file:
        print(json.dumps(figures), file=file)


def run(set_up: Callable[[], Measure], names: Sequence[str]) -> NoReturn:
    """Start a system with `set_up`, record the named measurements up to the first error, and end this process."""
    processes.adopt_orphans()
    step = "setup"
    try:
        measure = set_up()
        for step in names:
            print(f"{time.strftime('%X')} measuring: {step}", flush=True)
            record(measure(step))
    except Exception as error:  # noqa: BLE001  reported in the table
        traceback.print_exc()
        record({"error": f"{step}: {type(error).__name__}: {error}"})
    os._exit(0)  # A normal exit would wait for the clients, which may wait forever for a killed scheduler.
