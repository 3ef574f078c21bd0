"""Attacks on three masters with TLS, which must not affect another user."""

import os
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.calls import start_command
from tests.support.cluster import SLOWDOWN, Cluster, eventually
from tests.system.security.target import TIMEOUT_S, Target
from tiflow.security import certificates
from tiflow.security.principal import Principal
from tiflow.security.tls import Tls

TIMINGS = {
    "keepalive-ttl": f"{5 * SLOWDOWN}s",
    "keepalive-interval": f"{0.5 * SLOWDOWN}s",
    "raft": {
        "election-timeout-min": f"{SLOWDOWN}s",
        "election-timeout-max": f"{1.5 * SLOWDOWN}s",
        "leader-fallback": f"{SLOWDOWN}s",
    },
}


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    patches = {
        name: f"from tests.system.security import probe; probe.install('{name}.step')" for name in ("m1", "m2", "m3")
    }
    with Cluster(executors=1, slots=2, tls=True, master_config=TIMINGS, patches=patches) as cluster:
        eventually(lambda: "session_opened" in cluster.log("e1"))  # `target` looks for later sessions
        yield cluster


@pytest.fixture(scope="module")
def attacker(cluster: Cluster) -> Tls:
    return Tls(*certificates.issue(cluster.certificates, Principal("user", "attacker", "admin"), [], days=1))


@pytest.fixture
def target(cluster: Cluster, attacker: Tls, tmp_path: Path) -> Iterator[Target]:
    """During the test, heartbeats are on time (no election, no new session), no lease is lost, and a task of another
    user runs. It ends exactly once, while the attacker's connections are still open."""
    marks, gate = tmp_path / "marks", tmp_path / "gate"
    os.mkfifo(gate)
    with ExitStack() as stack:
        opener = stack.enter_context(gate.open("r+b", buffering=0))
        client = stack.enter_context(cluster.client())
        job = start_command(client, ["sh", "-c", f"echo start >> {marks}; read line < {gate}; echo end >> {marks}"])
        eventually(marks.exists)
        target = Target(cluster, attacker, stack)
        term = eventually(lambda: cluster.status().get(target.leader)).term
        logged = len(cluster.log("e1"))

        yield target

        opener.write(b"\n")
        assert not cluster.crashed(), cluster.tails()
        assert job.wait(timeout=TIMEOUT_S).state == "succeeded"
        assert marks.read_text().split() == ["start", "end"]
        assert {status.term for status in cluster.status().values()} == {term}, cluster.tails()
        assert "lease_lost" not in cluster.log("e1")[logged:]
        assert "session_opened" not in cluster.log("e1")[logged:]
