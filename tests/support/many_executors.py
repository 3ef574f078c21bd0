"""Starts `simulated_executors` as a process. Importing that module would change the settings of gRPC."""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from threading import Thread

from tests.support.cluster import Cluster


@contextmanager
def simulated(cluster: Cluster, count: int, niceness: int) -> Iterator[list[str]]:
    """Run simulated executors. After the block, the yielded list holds a line for each lease that was lost."""
    argv = ["nice", f"-n{niceness}", sys.executable, "-m", "tests.support.simulated_executors"]
    argv += ["--join", cluster.master_addrs, "--count", str(count), "--slots", "16"]
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        lost_leases = []
        for line in iter(process.stdout.readline, "ready\n"):
            assert line, "the simulated executors have crashed"
            lost_leases.append(line)
        # A full pipe would block the executors.
        reader = Thread(target=lost_leases.extend, args=[process.stdout])
        reader.start()
        try:
            yield lost_leases
        finally:
            process.stdin.close()
            reader.join()
