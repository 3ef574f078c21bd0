"""Tests of this release together with the previous one, whose commit is in the file `previous`.

Each release updates this file. A change that breaks these tests would break clusters during an upgrade. New fields
need a format (`Since`), and the effect of existing commands must not change.
"""

import subprocess
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from signal import SIGTERM
from threading import Event

import pytest

import tiflow
from tests.cluster.harness import Cluster, eventually
from tests.golden.test_sched_log import Recorder
from tests.upgrade.releases import lead, patch, previous

OFTEN = "import tiflow.master.leader as leader; leader.MARK_EVERY_S = 0.5"
APPLY = """
import sys
from tiflow.sched.commands import FORMAT
from tiflow.sched.machine import Machine
machine, data = Machine(), sys.stdin.buffer.read()
while data:
    stop = 4 + int.from_bytes(data[:4], "big")
    machine.apply(data[4:stop])
    data = data[stop:]
print(FORMAT, machine.state.revision, machine.state.digest)
"""


@pytest.fixture(scope="module")
def old(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return previous(tmp_path_factory.mktemp("releases") / "previous")


def applied(tree: Path, log: bytes) -> list[int]:
    """Apply a log with the tiflow in a directory. Returns its format, and revision and digest of its state."""
    program = f"{patch(tree)}\n{APPLY}"
    done = subprocess.run([sys.executable, "-c", program], input=log, capture_output=True, check=False)
    assert done.returncode == 0, done.stderr.decode()
    return [int(word) for word in done.stdout.split()]


def test_both_releases_apply_a_log_in_the_same_way(old: Path):
    format, *_ = applied(old, b"")
    recorder = Recorder(format)
    recorder.run()

    log = b"".join(len(entry).to_bytes(4, "big") + entry for entry in recorder.log)

    state = recorder.machine.state
    assert applied(old, log) == [format, state.revision, state.digest]


def test_a_rolling_upgrade_and_downgrade_under_load(new_cluster: Callable[..., Cluster], old: Path):
    format, *_ = applied(old, b"")
    # the way back is open until the format is raised
    older = f"{patch(old)}\n{OFTEN}"
    newer = f"{OFTEN}\nimport tiflow.master.main as main; main.FORMAT = {format}"
    cluster = new_cluster(masters=3, executors=2, patches=dict.fromkeys(("m1", "m2", "m3"), older))
    stop = Event()
    with ThreadPoolExecutor() as pool:
        submitted = pool.submit(load, cluster.client(), stop)
        try:
            for release in (newer, older):
                for name in cluster.masters:
                    cluster.patch(name, release)
                    cluster.kill(name, SIGTERM)
                    cluster.restart(name)
                    lead(cluster, name)
                    known = newest_mark(cluster)
                    eventually(lambda known=known: newest_mark(cluster) > known, within_s=30)
        finally:
            stop.set()
    client = cluster.client()
    states = {client.wait(id, timeout_s=60).state for id in submitted.result()}
    assert states == {"Finished"}
    assert not cluster.crashed()


def load(client: tiflow.Client, stop: Event) -> Iterator[str]:
    """Submit jobs until `stop` is set. Returns their ids."""
    ids = []
    while not stop.is_set():
        ids.append(client.run_command(["true"], count=20).id)
        client.wait(ids[-1], timeout_s=60)
    return iter(ids)


def newest_mark(cluster: Cluster) -> int:
    """Return the newest revision for which all masters have reported a digest, or 0. The digests must be equal."""
    masters = cluster.client().raft_status()
    assert not any(master.differs for master in masters), masters
    newest = max(set.intersection(*(set(dict(master.marks)) for master in masters)), default=0)
    assert not newest or len({dict(master.marks)[newest] for master in masters}) == 1, masters
    return newest
