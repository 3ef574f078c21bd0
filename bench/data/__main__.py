"""Measures large data: one array for many tasks, many large arguments, and a long list of items.

python -m bench.data [--gib 1] [--items 10000000] [--through-masters]
"""

import argparse
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import numpy as np

import tiflow
from tests.support import stores
from tests.support.calls import start, start_map
from tests.support.cluster import Cluster

MIB = 1 << 20


def status_mib(pid: int, field: str) -> float:
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith(field)) / 1_024


def written_mib(pid: int) -> float:
    return int(Path(f"/proc/{pid}/io").read_text().split("wchar:")[1].split()[0]) / MIB


@contextmanager
def measured(cluster: Cluster, what: str) -> Iterator[None]:
    for name in cluster.masters:
        Path(f"/proc/{cluster.pid(name)}/clear_refs").write_text("5")  # resets the peak of its memory
    resident = {name: status_mib(cluster.pid(name), "VmRSS") for name in cluster.masters}
    written = {name: written_mib(cluster.pid(name)) for name in cluster.executors}
    log_bytes, began_s = stores.log_bytes(cluster), time.monotonic()
    yield
    took_s = time.monotonic() - began_s
    growth = max(status_mib(cluster.pid(name), "VmHWM") - before for name, before in resident.items())
    stored = " ".join(f"{written_mib(cluster.pid(name)) - before:.0f}" for name, before in written.items())
    print(
        f"{what:<42} {took_s:6.2f} s   log {stores.log_bytes(cluster) - log_bytes:>+9,} B   "
        f"peak of masters {growth:+5.1f} MiB   written by executors {stored} MiB"
    )


def one_array(cluster: Cluster, client: tiflow.Client, gib: float) -> None:
    array = np.random.default_rng(0).random(int(gib * (1 << 27)))
    with measured(cluster, f"put {gib:g} GiB"):
        handle = client.put(array)
    with measured(cluster, "100 tasks that each sum all of it"), client.executor() as pool:
        futures = [pool.submit(np.sum, handle) for _ in range(100)]
        assert {future.result() for future in futures} == {array.sum()}


def many_arguments(cluster: Cluster, client: tiflow.Client) -> None:
    values = [os.urandom(100_000) for _ in range(2_000)]
    with measured(cluster, "2,000 calls with different 100 kB"), client.executor() as pool:
        assert {future.result() for future in [pool.submit(len, value) for value in values]} == {100_000}


def many_items(cluster: Cluster, client: tiflow.Client, count: int) -> None:
    with measured(cluster, f"submit {count:,} items"):
        job = start_map(client, abs, range(count))
    began_s = time.monotonic()
    assert sum(job.results()) == count * (count - 1) // 2
    print(f"{'run them and read their results':<42} {time.monotonic() - began_s:6.2f} s")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--gib", type=float, default=1)
    parser.add_argument("--items", type=int, default=10_000_000)
    parser.add_argument("--executors", type=int, default=4)
    parser.add_argument("--through-masters", action="store_true", help="as a client that cannot reach executors")
    options = parser.parse_args()
    with Cluster(masters=3, executors=options.executors) as cluster:
        client = cluster.client()
        if options.through_masters:
            stores.use_only_relays(client)
        start(client, abs, 0).result()
        one_array(cluster, client, options.gib)
        many_arguments(cluster, client)
        many_items(cluster, client, options.items)


if __name__ == "__main__":
    main()
