"""One round of one system, in the Python environment of that system.

Arguments: the adapter as MODULE:CLASS, and the names of the measurements.
"""

import pkgutil
import sys
from itertools import pairwise

from bench import trials
from bench.peers.measurements import FAULTS, MEASUREMENTS, repair


def main(adapter: str, *names: str, **adapter_arguments: object) -> None:
    def set_up() -> trials.Measure:
        system = pkgutil.resolve_name(f"bench.peers.systems.{adapter}")(**adapter_arguments)
        trials.record({"version": system.version})
        client = system.connect()
        system.wait_for_workers(client)
        after_a_fault = {name for previous, name in pairwise(names) if previous in FAULTS}

        def measure(name: str) -> trials.Figures:
            if name in after_a_fault:
                repair(system, client)
            return MEASUREMENTS[name](system, client)

        return measure

    trials.run(set_up, names)


if __name__ == "__main__":
    main(*sys.argv[1:])
