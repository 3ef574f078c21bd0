"""Clients with less than a master has: the wheel tiflow-client, and systems other than Linux."""

import importlib.metadata
import os
import shutil
import subprocess
import sys
import tomllib
import zipfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from packaging.requirements import Requirement

from tests.support.cluster import REPOSITORY, SLOWDOWN, Cluster

CLIENT = REPOSITORY / "packaging/client"
Run = Callable[..., subprocess.CompletedProcess[str]]

#: Removes what Windows lacks. The libraries are imported first, because they would look for what Windows has instead
AS_ON_WINDOWS = """
import asyncio, getpass, multiprocessing.util, os, select, signal, socket, sys, sysconfig, uuid, zoneinfo
import click, grpc, structlog
sysconfig.get_config_vars()
for module, names in {
    os: "fork register_at_fork getuid geteuid pread fchmod fdatasync statvfs sched_getaffinity O_DIRECTORY",
    select: "poll", signal: "SIGKILL SIGHUP SIGPIPE", socket: "AF_UNIX",
}.items():
    for name in names.split():
        delattr(module, name)
sys.modules.update(dict.fromkeys("fcntl pwd grp resource termios curses".split() + sys.argv.pop(1).split()))
sys.platform = "win32"
"""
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


def project_table(directory: Path) -> dict[str, Any]:
    return tomllib.loads((directory / "pyproject.toml").read_text())["project"]


def dependencies(directory: Path) -> list[str]:
    return project_table(directory)["dependencies"]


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


def link_package(requirement: str, site: Path) -> None:
    """Install a package of this environment, with those that it needs."""
    if (wanted := Requirement(requirement)).marker is None:
        found = importlib.metadata.distribution(wanted.name)
        for name in {file.parts[0] for file in found.files or ()} - {"..", "__pycache__"}:
            if not (site / name).exists():  # two packages may need the same one
                (site / name).symlink_to(found.locate_file(name))
        for other in found.requires or ():
            link_package(other, site)


def test_the_client_allows_all_versions_that_the_full_distribution_allows():
    lowest = {one.name: next(iter(one.specifier)).version for one in map(Requirement, dependencies(REPOSITORY))}

    for needed in map(Requirement, dependencies(CLIENT)):
        assert [bound.operator for bound in needed.specifier] == [">="]
        assert lowest[needed.name] in needed.specifier


def test_the_client_does_not_restrict_the_libraries_of_the_servers():
    needed = {Requirement(one).name for one in dependencies(CLIENT)}

    assert not needed & {"alembic", "click", "cryptography", "grpcio", "sqlalchemy", "starlette"}


def test_both_distributions_have_the_same_extras_and_entry_points():
    client, full = project_table(CLIENT), project_table(REPOSITORY)
    del full["optional-dependencies"]["dev"]

    assert client["optional-dependencies"] == full["optional-dependencies"]
    assert client["entry-points"] == full["entry-points"]


@pytest.mark.tier(3)
def test_the_small_wheel_works_with_only_its_dependencies(cluster: Cluster, tmp_path: Path):
    subprocess.run(
        [sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", tmp_path], cwd=CLIENT, check=True
    )
    with zipfile.ZipFile(next(tmp_path.glob("*.whl"))) as wheel:
        assert not any(name.startswith("tiflow/") for name in wheel.namelist())  # those belong to the full package
        wheel.extractall(site := tmp_path / "site")
    for requirement in dependencies(CLIENT):
        link_package(requirement, site)
    run = runner(cluster, tmp_path, sys.executable, "-S", PYTHONPATH=str(site))

    done = run("main.py")

    assert done.returncode == 0, done.stderr
    advice = "needs more than tiflow-client; run `pip install .` in a checkout of tiflow"
    assert f"a local cluster {advice}, or specify" in done.stdout
    assert advice in run("-m", "tiflow").stderr
    with_certificate = (
        f"import tiflow; tiflow.connect(cert_path={cluster.tls.cert_path!r}, key_path={cluster.tls.key_path!r})"
    )
    assert "run `pip install cryptography`, or use a token" in run("-c", with_certificate).stderr


def test_commands_work_or_refuse_without_what_windows_lacks(cluster: Cluster, tmp_path: Path):
    of_linux = " ".join(one.name for one in map(Requirement, dependencies(REPOSITORY)) if one.marker)
    code = AS_ON_WINDOWS + "import tiflow.client.starting.new_jobs, tiflow.types, tiflow.testing" + COMMANDS

    done = runner(cluster, tmp_path, sys.executable)("-c", code, of_linux, *OF_CLIENTS, *OF_SERVERS)

    check_commands(done, OF_CLIENTS)
