"""Runs clients in a Python for Windows, under wine, against a cluster on Linux: `make test-all ONLY=windows`."""

from pathlib import Path

import pytest

from tests.support.cluster import REPOSITORY, Cluster
from tests.system.clients.client_only import (
    COMMANDS,
    OF_CLIENTS,
    OF_SERVERS,
    Run,
    check_commands,
    runner,
)
from tests.system.clients.client_only import cluster as cluster

TOOLS = REPOSITORY / ".tools/windows"


@pytest.fixture
def run(cluster: Cluster, tmp_path: Path) -> Run:
    variables = {"WINEPREFIX": str(TOOLS / "wine"), "WINEDEBUG": "fixme-all", "PYTHONPATH": f"Z:{REPOSITORY}"}
    return runner(cluster, tmp_path, "wine", TOOLS / "python/python.exe", **variables)


def test_a_program_sends_code_files_and_paths(run: Run):
    done = run("main.py")

    assert done.returncode == 0, done.stderr
    assert "a local cluster needs Linux, and this is Windows; specify a cluster" in done.stdout


def test_commands_work_or_refuse(cluster: Cluster, run: Run):
    commands = (
        *OF_CLIENTS,
        *("job logs one", "job results one", "job get one", "token create ada --role viewer"),
        f"config set-context own --master-addrs {cluster.master_addrs} --use",
    )

    check_commands(run("-c", COMMANDS, *commands, *OF_SERVERS), commands)
