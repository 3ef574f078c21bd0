"""Clients with less than a master has: the wheel tiflow-client, and systems other than Linux."""

import importlib.metadata
import subprocess
import sys
import tomllib
import zipfile
from pathlib import Path
from typing import Any

import pytest
from packaging.requirements import Requirement

from tests.support.cluster import REPOSITORY, Cluster
from tests.system.clients.client_only import (
    CLIENT,
    COMMANDS,
    OF_CLIENTS,
    OF_SERVERS,
    check_commands,
    runner,
)
from tests.system.clients.client_only import cluster as cluster

#: Removes what Windows lacks. The libraries are imported first, because they would look for what Windows has instead
AS_ON_WINDOWS = """
import asyncio, getpass, multiprocessing.util, os, select, shutil, signal, socket, sys, sysconfig, uuid, zoneinfo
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


def project_table(directory: Path) -> dict[str, Any]:
    return tomllib.loads((directory / "pyproject.toml").read_text())["project"]


def dependencies(directory: Path) -> list[str]:
    return project_table(directory)["dependencies"]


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
    of_linux = " ".join(one.name for one in map(Requirement, dependencies(REPOSITORY)) if "linux" in str(one.marker))
    code = AS_ON_WINDOWS + "import tiflow.client.starting.new_jobs, tiflow.types, tiflow.testing" + COMMANDS

    done = runner(cluster, tmp_path, sys.executable)("-c", code, of_linux, *OF_CLIENTS, *OF_SERVERS)

    check_commands(done, OF_CLIENTS)
