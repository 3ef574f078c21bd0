"""Installs tiflow and tiflow-client with pip, and resolves them for other systems."""

import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from scripts.release import GLIBC_MINOR, MACHINES, PYTHONS, SOURCE_ONLY
from tests.support.cluster import REPOSITORY
from tests.system.clients.client_only import CLIENT

pytestmark = pytest.mark.tier(3)

PIP = (sys.executable, "-m", "pip", "--disable-pip-version-check", "--quiet")


def call(*argv: str | Path) -> str:
    return subprocess.run(argv, cwd="/", stdout=subprocess.PIPE, text=True, check=True).stdout


@pytest.mark.parametrize("system", ["x86_64-pc-windows-msvc", "aarch64-apple-darwin", "x86_64-apple-darwin"])
def test_other_systems_need_no_compiler(system: str):
    uv = Path(sys.executable).with_name("uv")
    pins = call(
        uv,
        "pip",
        "compile",
        "-q",
        f"--python-platform={system}",
        "--only-binary=:all:",
        REPOSITORY / "pyproject.toml",
    )
    assert "grpcio==" in pins


@pytest.mark.parametrize("python", [*PYTHONS[:-1], pytest.param(PYTHONS[-1], marks=pytest.mark.tier(2))])
@pytest.mark.parametrize("lock", ["requirements.lock", "requirements-dev.lock"])
def test_the_locks_are_complete_and_need_no_compiler_with_each_python(lock: str, python: str, tmp_path: Path):
    uv = Path(sys.executable).with_name("uv")
    for machine in MACHINES.values():
        call(
            *(uv, "pip", "install", "--quiet", "--dry-run", "--python", sys.executable, "--target", tmp_path),
            *(f"--python-version={python}", f"--python-platform={machine}-manylinux_2_{GLIBC_MINOR}"),
            *("--only-binary=:all:", *(f"--no-binary={name}" for name in SOURCE_ONLY)),
            *("--require-hashes", "--requirement", REPOSITORY / lock),
        )


def test_either_distribution_can_be_removed_without_harm_to_the_other(tmp_path: Path):
    call(*PIP, "wheel", "--no-deps", "--no-build-isolation", "-w", tmp_path, REPOSITORY, CLIENT)
    (full,), (small,) = tmp_path.glob("tiflow-*.whl"), tmp_path.glob("tiflow_client-*.whl")
    call(sys.executable, "-m", "twine", "check", "--strict", full, small)
    for wheel in (full, small):  # nothing imports these files, so no other test would miss them
        with zipfile.ZipFile(wheel) as archive:
            assert any(name.endswith("tiflow/README.md") for name in archive.namelist())
            assert any(name.endswith("django/outbox/migrations/0001_initial.py") for name in archive.namelist())
    call(sys.executable, "-m", "venv", "--without-pip", tmp_path / "venv")
    python = tmp_path / "venv/bin/python"

    def used_after(*command: str | Path) -> str:
        call(*PIP, "--python", python, *command)
        return Path(call(python, "-c", "import tiflow; tiflow.Client; print(tiflow.__path__[0])")).parent.name

    assert used_after("install", small) == "tiflow_client"
    types = "import tiflow; reveal_type(tiflow.connect())"
    mypy = (sys.executable, "-m", "mypy", f"--python-executable={python}", f"--cache-dir={tmp_path / 'mypy'}")
    assert "tiflow.client.client.Client" in call(*mypy, "-c", types)
    assert used_after("install", "--no-deps", full) == "site-packages"
    assert used_after("uninstall", "--yes", "tiflow") == "tiflow_client"
    assert used_after("install", "--no-deps", full) == "site-packages"
    assert used_after("uninstall", "--yes", "tiflow-client") == "site-packages"
