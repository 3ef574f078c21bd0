"""Runs programs and commands with a Python that has only the dependencies of tiflow-client."""

import os
import shutil
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.support.cluster import REPOSITORY, SLOWDOWN, Cluster

CLIENT = REPOSITORY / "packaging/client"
Run = Callable[..., subprocess.CompletedProcess[str]]
#: runs the commands in `sys.argv`, and prints their exit codes. One process for all of them saves time
COMMANDS = """
import sys
from tiflow.cli.main import main
for command in sys.argv[1:]:
    print(f"{command}: exit code {main(command.split())}", flush=True)
"""
OF_CLIENTS = (
    *("status", "job run job.toml --id one", "job history one", "job list", "executor list", "raft status"),
    *("schedule list", "cert ca certs", "token create --offline", "status -o yaml"),
)
OF_SERVERS = (
    *("dev", "master", "executor"),
    *("cluster backup b", "cluster backup --verify b", "cluster backup --offline . b"),
)


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(masters=1, executors=1, slots=2, tls=True) as cluster:
        yield cluster


def make_project(directory: Path) -> Path:
    for name, text in {
        "shop/prices.py": "def price(): return 7\n" + "#" * 40_000,  # large enough to be compiled
        "shop/ignored.txt": "",
        ".gitignore": "/shop/*.txt\ndata\n",
        "data/deep/large.bin": "x" * (9 << 20),
        "bin/count.sh": '#!/bin/sh\nwc -c "$1"\n',
        "pyproject.toml": '[project]\nname = "shop"\nversion = "1"\ndependencies = []',
        "job.toml": 'argv = ["bin/count.sh", "{item}"]\nresult = "stdout"\nworking-dir = "."\n'
        'items-glob = "data/**/*.bin"\ninputs = ["{item}"]',
        "nightly.toml": 'argv = ["/bin/ls", "{item}"]\nitems-glob = "/usr/*"',
    }.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)
    (directory / "bin/count.sh").chmod(0o755)
    shutil.copy(Path(__file__).with_name("client_program.py"), directory / "main.py")
    return directory


def runner(cluster: Cluster, directory: Path, *python: str | Path, **variables: str) -> Run:
    """Return a function that runs this Python in a new project, with a token for the cluster."""
    assert cluster.tls is not None
    project = make_project(directory / "project")
    env = os.environ | {
        "TIFLOW_MASTER_ADDRS": cluster.master_addrs,
        "TIFLOW_CA_PATH": cluster.tls.ca_path,
        "TIFLOW_TOKEN": cluster.admin_token(),
        "XDG_CONFIG_HOME": str(directory / "config"),
        **variables,
    }
    return lambda *args: subprocess.run(
        [*python, *args], cwd=project, env=env, input="", capture_output=True, text=True, timeout=60 * SLOWDOWN
    )


def check_commands(done: subprocess.CompletedProcess[str], succeeded: tuple[str, ...]) -> None:
    codes = dict(line.split(": exit code ") for line in done.stdout.splitlines() if ": exit code " in line)
    assert codes == dict.fromkeys(succeeded, "0") | dict.fromkeys(OF_SERVERS, "5"), done.stderr
    errors = [line for line in done.stderr.splitlines() if line.startswith("tiflow: error:")]
    assert ["needs Linux, and this is Windows; run it on" in line for line in errors] == [True] * len(OF_SERVERS)
