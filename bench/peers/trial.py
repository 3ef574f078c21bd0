"""One round of one system, in the Python environment of that system.

Arguments: the adapter as MODULE:CLASS, and the names of the measurements. Figures go to a file after each
measurement, so they survive a later failure.
"""

import json
import os
import pkgutil
import sys
import time
import traceback

from bench import processes
from bench.peers.measurements import FAULTS, MEASUREMENTS, Figures, repair

OUTPUT = "figures.jsonl"


def record(figures: Figures) -> None:
    with open(OUTPUT, "a") as file:
        print(json.dumps(figures), file=file)


def main(adapter: str, *names: str, **adapter_arguments: object) -> None:
    processes.adopt_orphans()
    try:
        system = pkgutil.resolve_name(f"bench.peers.systems.{adapter}")(**adapter_arguments)
        record({"version": system.version})
        client = system.connect()
        system.wait_for_workers(client)
        for name in names:
            print(f"{time.strftime('%X')} measuring: {name}", flush=True)
            record(MEASUREMENTS[name](system, client))
            if name in FAULTS and name != names[-1]:
                repair(system, client)
    except Exception as error:  # noqa: BLE001  reported in the table
        traceback.print_exc()
        record({"error": f"{type(error).__name__}: {error}"})
    os._exit(0)  # clients may wait forever for a killed scheduler


if __name__ == "__main__":
    main(*sys.argv[1:])
