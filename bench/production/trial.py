"""Measures one cluster of one system, in the Python environment of that system.

Arguments: the adapter as MODULE:CLASS, the scale, and the names of the measurements.
"""

import os
import pkgutil
import sys
import time
import traceback

from bench import processes
from bench.peers.trial import record
from bench.production import delays, work
from bench.production.measurements import MEASUREMENTS, Bench


def main(adapter: str, scale: str, *names: str) -> None:
    processes.adopt_orphans()
    os.environ[work.IMPORTS] = ""
    step = "setup"
    try:
        record(delays.probe())
        system = pkgutil.resolve_name(f"bench.production.systems.{adapter}")()
        record({"version": system.version})
        bench = Bench(system, float(scale))
        for step in names:
            cpu_s = processes.cpu_s(processes.tree(os.getpid()))
            print(f"{time.strftime('%X')} measuring: {step}; CPU so far: {cpu_s:.1f} s", flush=True)
            record(MEASUREMENTS[step](bench))
    except Exception as error:  # noqa: BLE001  reported in the table
        traceback.print_exc()
        record({"error": f"{step}: {type(error).__name__}: {error}"})
    os._exit(0)  # A normal exit would wait for the clients.


if __name__ == "__main__":
    main(*sys.argv[1:])
