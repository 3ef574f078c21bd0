"""Unpacks Debian packages below .tools/debian. Needs no root and starts no service."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

DEBIAN = Path(__file__).resolve().parents[2] / ".tools" / "debian"
COMMAND_S_MAX = 600
POSTGRES_PROGRAMS = "usr/lib/postgresql/*/bin"  #: Debian keeps them outside of PATH


class InstallError(Exception):
    pass


def debian_package(name: str) -> dict[str, str]:
    """Unpack a package and the dependencies that this machine lacks. Return the variables to run its programs."""
    directory = DEBIAN / name
    root, stamp = directory / "root", directory / "installed"
    if not stamp.exists():
        print(f"installing {name}", file=sys.stderr)
        shutil.rmtree(directory, ignore_errors=True)
        for archive in _download(name, directory / "apt"):
            run("dpkg", "-x", archive, root)
        shutil.rmtree(directory / "apt")
        stamp.touch()
    libraries = [*root.glob("usr/lib/*-linux-*"), *root.glob("lib/*-linux-*")]
    postgres = [*root.glob(POSTGRES_PROGRAMS), *Path("/").glob(POSTGRES_PROGRAMS)]
    programs = [root / "usr/bin", root / "usr/sbin", *postgres, os.environ["PATH"], "/usr/sbin"]
    return {
        "PATH": ":".join(map(str, programs)),
        "LD_LIBRARY_PATH": ":".join(map(str, libraries)),
    }


def _download(name: str, cache: Path) -> list[Path]:
    lists = DEBIAN / "apt-lists"  # those of the system may be missing or stale, and only root can update them
    for directory in lists, cache / "archives":
        (directory / "partial").mkdir(parents=True, exist_ok=True)
    apt = ["apt-get", "-qq", f"-oDir::State::lists={lists}", f"-oDir::Cache={cache}", "-oDebug::NoLocking=1"]
    run(*apt, "update")
    run(*apt, "install", "--download-only", "--reinstall", "--no-install-recommends", name)
    # the programs of redis-server are links into redis-tools, which apt skips if it is installed
    if name == "redis-server":
        run(*apt, "install", "--download-only", "--reinstall", "--no-install-recommends", "redis-tools")
    return list(cache.glob("archives/*.deb"))


def run(*command: str | Path) -> None:
    try:
        done = subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=COMMAND_S_MAX, check=False
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise InstallError(str(error)) from None
    if done.returncode:
        raise InstallError(done.stderr.strip().rpartition("\n")[2] or f"{command[0]}: exit code {done.returncode}")
