"""Other versions of Python, from conda-forge. Each is installed when it is first needed, and all checkouts share it.

`python -m tests.support.pythons` installs all supported versions.
"""

import fcntl
import functools
import hashlib
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path

from scripts.release import PYTHONS
from tests.support.packages import COMMAND_S_MAX, InstallError

ROOT = Path(__file__).resolve().parents[2]
NEWEST = PYTHONS[-1]
#: Under root, tasks run as other users, who see neither root's home nor its temporary directories.
CACHE = Path("/opt" if os.geteuid() == 0 else Path.home() / ".cache") / "pythons-for-tiflow-tests"
UV = (sys.executable, "-m", "uv", "--quiet")


def python_of(version: str) -> Path:
    """Return the interpreter of a version such as "3.12". It has no libraries, and a test must not install any."""
    return conda_environment(version, client=False) / "bin/python"


def with_client(version: str) -> Path:
    """Return the interpreter of an environment with only this checkout's tiflow-client and its dependencies."""

    def create(directory: Path) -> None:
        _run(*UV, "venv", "--python", python_of(version), directory)

    return _environment(f"client-{version}", create, client=True) / "bin/python"


def conda_environment(version: str, *packages: str, client: bool = True) -> Path:
    """Return the directory of a conda environment with `packages`, and by default this checkout's tiflow-client."""

    def create(directory: Path) -> None:
        if not (program := shutil.which("micromamba")):
            raise InstallError(f"Python {version} comes from conda-forge: install micromamba")
        options = ["--quiet", "--yes", "--override-channels", "--channel=conda-forge"]
        alone = ("flock", program)  # see tests/system/deploy/conda-python.sh
        _run(*alone, program, "create", *options, "--prefix", directory, f"python={version}", *packages)

    return _environment(f"conda-{version}-{_short_digest(sorted(packages))}", create, client)


def _environment(name: str, create: Callable[[Path], None], client: bool) -> Path:
    if client:
        name += f"-{_short_digest(ROOT)}"
    directory = CACHE / name
    CACHE.mkdir(parents=True, exist_ok=True)
    CACHE.chmod(0o755)
    with (CACHE / f"{name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (directory / ".created").exists():
            shutil.rmtree(directory, ignore_errors=True)
            create(directory)
            (directory / ".created").touch()
        if client:
            _update_client(directory)
    return directory


def _update_client(directory: Path) -> None:
    name, content = _client_wheel()
    installed = directory / ".installed-wheel"
    if installed.exists() and installed.read_bytes() == content:
        return
    wheel = directory / name
    wheel.write_bytes(content)
    options = ["--link-mode=copy", "--reinstall-package=tiflow-client"]
    _run(*UV, "pip", "install", *options, "--python", directory / "bin/python", wheel)
    wheel.replace(installed)


@functools.cache
def _client_wheel() -> tuple[str, bytes]:
    with tempfile.TemporaryDirectory() as directory:
        _run(*UV, "build", "--wheel", "--python", sys.executable, "--out-dir", directory, ROOT / "packaging/client")
        [wheel] = Path(directory).glob("*.whl")
        return wheel.name, wheel.read_bytes()


def _short_digest(value: object) -> str:
    return hashlib.sha256(str(value).encode()).hexdigest()[:8]


def _run(*command: str | Path) -> None:
    subprocess.run(command, check=True, timeout=COMMAND_S_MAX, umask=0o022)


if __name__ == "__main__":
    for supported in PYTHONS:
        print(with_client(supported))
