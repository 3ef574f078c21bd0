"""Run by test_changed_addresses.py in a separate mount namespace, in which /etc/hosts is a file of the test."""

import sys
from pathlib import Path
from typing import Any, cast

from tests.support.calls import start_command
from tests.support.cluster import Cluster, eventually

NAMES = ("m1", "m2", "m3")


class Hosts:
    """A substitute for `network.Network`, with host names that refer to loopback addresses of this machine."""

    def __init__(self, file: Path) -> None:
        self._file = file
        self.addresses = {name: f"{name}.test" for name in NAMES}
        self._ips = {name: f"127.0.1.{number}" for number, name in enumerate(NAMES, 1)}
        self._write()

    def on(self, name: str) -> list[str]:
        return []

    def move(self, name: str, address: str) -> None:
        self._ips[name] = address
        self._write()

    def _write(self) -> None:
        lines = ["127.0.0.1 localhost", *(f"{self._ips[name]} {name}.test" for name in NAMES)]
        self._file.write_text("\n".join(lines) + "\n")  # overwritten in place, because the file is mounted


def main(file: Path) -> None:
    hosts = Hosts(file)
    with Cluster(executors=0, network=cast(Any, hosts)) as cluster:
        cluster.wait_leader()
        cluster.kill("m3")
        hosts.move("m3", "127.0.1.33")
        cluster.restart("m3")
        eventually(lambda: len(connected(cluster)) == 3)
        cluster.kill("m1")
        assert cluster.wait_leader() in ("m2", "m3")
        start_command(cluster.client(), ["true"], id="j")
        assert cluster.client().job("j").info().state == "waiting"


def connected(cluster: Cluster) -> set[str]:
    """Return the leader and the followers that are connected and up to date."""
    statuses = cluster.status()
    leader = next((status for status in statuses.values() if status.role == "leader"), None)
    if leader is None:
        return set()
    return {leader.name, *(peer.name for peer in leader.peers if peer.connected and peer.lag == 0)}


if __name__ == "__main__":
    main(Path(sys.argv[1]))
