"""Free ports for servers of tests, which may be killed and started again on the same port."""

import os
import random
import socket
from contextlib import suppress
from pathlib import Path

# each pytest-xdist worker has its own range of ports, because a port may be used long after it was chosen
_WORKER = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
_WORKERS = int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1"))
_used: set[int] = set()  #: ports that were returned before; a server may not listen on them yet


def free_ports(count: int) -> list[int]:
    """Return free ports outside the range that the kernel uses for outgoing connections.

    Otherwise a client that tries to connect to a killed server could get the server's port, and connect to itself."""
    first_ephemeral = int(Path("/proc/sys/net/ipv4/ip_local_port_range").read_text().split()[0])
    candidates = set(range(max(1_024, first_ephemeral - 20_000) + _WORKER, first_ephemeral, _WORKERS)) - _used
    ports: list[int] = []
    for port in random.SystemRandom().sample(sorted(candidates), min(1_000, len(candidates))):
        with socket.socket() as probe, suppress(OSError):
            probe.bind(("127.0.0.1", port))
            ports.append(port)
        if len(ports) == count:
            _used.update(ports)
            return ports
    raise AssertionError(f"no {count} free ports below {first_ephemeral}")


def free_port() -> int:
    return free_ports(1)[0]
