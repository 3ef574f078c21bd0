"""Builds what install.sh installs. The bundles have the layout of a release, but only the wheels for one Python."""

import hashlib
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

from tests.system.deploy.tools import ENGINE, REPOSITORY

DEBIAN_PYTHON = "/usr/bin/python3"  #: install.sh uses it on the machines with systemd


def call(*argv: str | Path, code: int = 0, env: dict[str, str] | None = None, input: str = "") -> str:
    """Run a command, check its exit code, and return its stdout, or its stderr if it is expected to fail."""
    done = subprocess.run(
        argv, capture_output=True, text=True, check=False, timeout=900, env=os.environ | (env or {}), input=input
    )
    assert done.returncode == code, done.stdout + done.stderr
    return done.stderr if code else done.stdout


def pinned(name: str) -> str:
    """Return the locked release that the oldest Python gets. The machines may have an older Python than the tests."""
    return re.findall(rf"(?m)^{name}==\S+", (REPOSITORY / "requirements-dev.lock").read_text())[0]


def download_wheels(directory: Path, *requirements: str | Path, python: str = DEBIAN_PYTHON) -> Path:
    call(sys.executable, "-m", "pip", "--python", python, "wheel", "-w", directory, *requirements)
    return directory


def lock_of(wheels: Path) -> str:
    return "".join(
        f"{'=='.join(wheel.name.split('-')[:2])} --hash=sha256:{hashlib.sha256(wheel.read_bytes()).hexdigest()}\n"
        for wheel in wheels.iterdir()
    )


def copy_checkout(source: Path, version: str) -> Path:
    """Copy this checkout as `version`, which also appears in a file of the dashboard."""
    for name in ("tiflow", "conf", "packaging", ENGINE.relative_to(REPOSITORY)):
        shutil.copytree(REPOSITORY / name, source / name, ignore=shutil.ignore_patterns("__pycache__"))
    for name in ("pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(REPOSITORY / name, source)
    path = source / "tiflow/__init__.py"
    path.write_text(re.sub(r'(?m)^__version__ = ".*"', f'__version__ = "{version}"', path.read_text()))
    with (source / "tiflow/web/static/index.html").open("a") as page:
        page.write(f"<!-- {version} -->")
    return source


def build_bundle(source: Path, wheels: Path, bundle: Path) -> Path:
    shutil.copytree(wheels, bundle / "wheels", copy_function=os.link)
    build = (sys.executable, "-m", "pip", "wheel", "--no-deps", "--no-build-isolation", "-w")
    call(*build, bundle / "wheels", source)
    call(*build, bundle / "client", source / "packaging/client")
    (bundle / "requirements.lock").write_text(lock_of(wheels))
    shutil.copy(source / "deployments/engine/install.sh", bundle)
    shutil.copytree(source / "deployments/engine/systemd", bundle / "systemd")
    shutil.copytree(source / "conf", bundle / "conf")
    return bundle
