"""Other releases of tiflow, for tests of their data and of clusters that mix releases."""

import os
import re
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from signal import SIGTERM
from threading import Event

import pytest

import tiflow
from scripts.release import released_commits
from tests.support.calls import start_command
from tests.support.cluster import EARLY, REPOSITORY, Cluster, eventually

RELEASES = released_commits(REPOSITORY)
OLDEST = next(iter(RELEASES))
#: A checkout keeps its version for a while after its release, and an upgrade to the same version would prove nothing.
PREVIOUS = [version for version in RELEASES if version != tiflow.__version__][-1]


def minor_of(version: str) -> tuple[int, ...]:
    """Return (0, 4) for "0.4.0"."""
    return tuple(map(int, version.split(".")[:2]))


def lead(cluster: Cluster, name: str) -> None:
    """Transfer the leadership to a master. Retry, because a master that has just started is not connected yet."""

    def leads() -> bool:
        if cluster.wait_leader() == name:
            return True
        cluster.cli("raft", "transfer", cluster.addresses[name])
        return False

    eventually(leads, within_s=30)


def patch(tree: Path) -> str:
    """Return code for `Cluster.patch` that makes a process run the tiflow in a directory, and cache its bytecode."""
    return f"{EARLY}import sys; sys.path.insert(0, {str(tree)!r}); sys.dont_write_bytecode = False"


def cli(tree: Path, *args: str, cwd: Path | None = None) -> subprocess.CompletedProcess[str]:
    """Run the command line of the tiflow in a directory."""
    argv, env = (
        [sys.executable, "-m", "tiflow", *args],
        os.environ | {"PYTHONPATH": str(tree), "PYTHONDONTWRITEBYTECODE": ""},
    )
    return subprocess.run(argv, cwd=cwd or tree, env=env, capture_output=True, text=True, check=False)


def changed(directory: Path, *edits: tuple[str, str, str]) -> Path:
    """Copy this tiflow to a directory and edit it. Each edit is (file below tiflow/, pattern, replacement)."""
    shutil.copytree(REPOSITORY / "tiflow", directory / "tiflow", ignore=shutil.ignore_patterns("__pycache__"))
    for name, pattern, replacement in edits:
        file = directory / "tiflow" / name
        text, count = re.subn(pattern, replacement, file.read_text(), count=1, flags=re.MULTILINE)
        assert count, f"{name} does not contain {pattern}"
        file.write_text(text)
    return directory


def extract(version: str, directory: Path, paths: tuple[str, ...] = ("tiflow", "tests")) -> Path:
    """Extract these paths of a release to a directory.

    A missing commit is a failure on GitHub, whose workflow fetches the history. Elsewhere, `.ci/run` must also work
    in a copy without history."""
    commit = RELEASES[version]
    argv = ["git", "-C", str(REPOSITORY), "archive", commit, *paths]
    archive = subprocess.run(argv, capture_output=True, check=False)
    if archive.returncode:
        report = pytest.fail if os.environ.get("GITHUB_ACTIONS") == "true" else pytest.skip
        report(f"this checkout lacks the commit {commit} of release {version}; run `git fetch --unshallow`")
    directory.mkdir(exist_ok=True)
    subprocess.run(["tar", "x", "-C", str(directory)], input=archive.stdout, check=True)
    if version == PREVIOUS and "tests" in paths:  # its own copy cannot open a Python that is reached through a link
        shutil.copy(REPOSITORY / "tests/system/security/machine.py", directory / "tests/system/security")
    return directory


def restart(cluster: Cluster, name: str, release: str) -> None:
    cluster.patch(name, release)
    cluster.kill(name, SIGTERM)
    cluster.restart(name)


def roll_masters(cluster: Cluster, release: str) -> None:
    """Restart the masters with a release, one at a time, while jobs run. Each master leads once, and all masters
    must be able to apply its entries."""
    client, stop = cluster.client(), Event()
    with ThreadPoolExecutor() as pool:
        submitted = pool.submit(_load, client, stop)
        try:
            for name in cluster.masters:
                restart(cluster, name, release)
                lead(cluster, name)
                wanted = cluster.status_of(name).commit_index + 10
                eventually(lambda wanted=wanted: _applied_by_all(cluster) >= wanted, within_s=30)
            client.admin.raft_snapshot()  # the next release to start has to read it
        finally:
            stop.set()
    assert {client.job(id).wait(timeout=60).state for id in submitted.result()} == {"succeeded"}
    assert not cluster.crashed()


def _load(client: tiflow.Client, stop: Event) -> list[str]:
    """Submit jobs until `stop` is set. Return their ids."""
    ids = []
    while not stop.is_set():
        ids.append(start_command(client, ["true"], count=20).id)
        client.job(ids[-1]).wait(timeout=60)
    return ids


def _applied_by_all(cluster: Cluster) -> int:
    return min(master.applied_index for master in cluster.client().admin.raft_status())


def roll_executors(cluster: Cluster, release: str) -> None:
    """Restart the executors with a release, one at a time."""
    admin = cluster.client().admin

    def incarnations() -> set[int]:
        return {executor.incarnation for executor in admin.executors() if executor.connected}

    for name in cluster.executors:
        before = incarnations()
        restart(cluster, name, release)
        eventually(lambda before=before: incarnations() - before, within_s=60)
    assert not cluster.crashed()


def versions(cluster: Cluster) -> tuple[set[str], set[str]]:
    """Return the versions that the masters report, and the versions that the executors report."""
    admin = cluster.client().admin
    return {master.version for master in admin.raft_status()}, {executor.version for executor in admin.executors()}
