"""Checks that the workers of a Django app behave in a real deployment as they do on a laptop.

install_sh_with_systemd.py runs this check under the systemd units, and live.py runs it in docker-compose.
"""

import json
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, NamedTuple

from tests.support.pythons import UV
from tests.system.deploy.bundles import call, pinned
from tests.system.deploy.closed import HAS_LANDLOCK
from tests.system.deploy.pods import until

DATA_DIR: Final = "/var/lib/tiflow/executor"
PACKAGES: Final = ("django", "asgiref", "sqlparse")  #: the image does not contain them
#: It has no key `fork`.
PYPROJECT: Final = """
[tool.tiflow]
app = "{app}"
modules = ["tasks"]
setup = "django:setup"
env = {{ DJANGO_SETTINGS_MODULE = "settings", PYTHONPATH = "/marks/packages", RELEASE = "{release}" }}
"""


class Deployment(NamedTuple):
    """A cluster with one executor that has at least two slots."""

    marks: Path  #: the directory that the executor knows as /marks
    on_client: Callable[[str], str]  #: runs a script in `marks`, where `tiflow` calls the cluster; returns all output
    on_executor: Callable[[str], str]  #: runs a script beside the executor, and returns its stdout
    list_data: Callable[[], str]  #: lists all files in the data directory of the executor, relative to that directory
    restart_executor: Callable[[], object]
    has_cgroups: bool  #: whether the executor has the memory controller; without it, workers get no cgroups

    def deploy(self, app: str, release: str) -> int:
        """Deploy the app, and return the pid of its fork server, once the process that checked the app is gone."""
        source = shutil.copytree(Path(__file__).with_name("django_site"), self.marks / release)
        (source / "pyproject.toml").write_text(PYPROJECT.format(app=app, release=release))
        printed = self.on_client(f"tiflow deploy {release}")
        assert "warning" not in printed.lower(), printed
        until("the imports of the check and of the fork server", lambda: len(self.importers(release)) == 2)
        until("the end of the check", lambda: len(self.running(self.importers(release))) == 1)
        return self.running(self.importers(release))[0]

    def importers(self, release: str) -> list[int]:
        """Return the pids of all processes that have imported a release."""
        return [int(path.name.rpartition("-")[2]) for path in self.marks.glob(f"imported-{release}-*")]

    def running(self, pids: list[int]) -> list[int]:
        entries = self.on_executor("ls /proc").split()
        return [pid for pid in pids if str(pid) in entries]

    def look(self, app: str, *paths: str) -> Any:
        printed = self.on_client(f"tiflow job run {app}/look {' '.join(paths)} --output - 2>/dev/null")
        return json.loads(printed)["value"]

    def find(self, *names: str) -> list[str]:
        """Return the paths of the files and directories in the data directory that have one of these names."""
        paths = [Path(DATA_DIR, line) for line in self.list_data().splitlines()]
        return [str(path) for path in paths if path.name in names]

    def mark(self, name: str) -> Any:
        path = self.marks / name
        return json.loads(until(f"the mark {name}", lambda: path.exists() and path.read_text()))


def check_django_app(site: Deployment) -> None:
    call(*UV, "pip", "install", "--link-mode=copy", "--target", site.marks / "packages", *map(pinned, PACKAGES))
    server = site.deploy("site", "first")
    site.deploy("stranger", "other")

    site.on_client("tiflow job run site/hold --detach --id holder")
    holder = site.mark("holder")
    second = site.look("site")
    assert (second["has_file"], second["is_locked"]) == (True, True), second
    _check_stranger_sees_nothing(site, holder)
    hog = _exceed_memory(site)
    (site.marks / "release").touch()
    site.on_client("tiflow job wait holder")
    assert not site.look("site")["is_locked"]

    assert {worker["importer"] for worker in (holder, second, hog)} == {server}, (server, holder, second, hog)
    assert len({server, holder["pid"], second["pid"]}) == 3
    assert len(site.importers("first")) == 2, "only the check and the fork server import the app"
    if site.has_cgroups:
        of_server = site.on_executor(f"cat /proc/{server}/cgroup")
        assert len({of_server, holder["cgroup"], second["cgroup"]}) == 3, (of_server, holder, second)

    _check_old_directory_is_removed(site, holder["base_dir"])
    _check_server_returns_after_a_restart(site)
    for app in ("site", "stranger"):
        site.on_client(f"tiflow app delete {app}")


def _check_stranger_sees_nothing(site: Deployment, holder: Any) -> None:
    files = [f"{holder['base_dir']}/written", f"{holder['tmp']}/site.lock"]
    assert site.look("site", *files)["readable"] == files
    stranger = site.look("stranger", *files, *(f"/proc/{holder['pid']}/root{path}" for path in files))
    assert (stranger["has_file"], stranger["is_locked"]) == (False, False), stranger
    if HAS_LANDLOCK:
        assert not stranger["readable"], stranger


def _exceed_memory(site: Deployment) -> Any:
    printed = site.on_client("! tiflow job run site/exceed_memory")
    assert "MemoryError" in printed or "memory limit" in printed, printed
    return site.mark("hog")


def _check_old_directory_is_removed(site: Deployment, base_dir: str) -> None:
    assert base_dir in site.find(Path(base_dir).name)
    site.deploy("site", "second")
    # The executor moves a directory before it removes the directory, so the test also searches for the content.
    until("the removal of the old version's directory", lambda: not site.find(Path(base_dir).name, "written"))
    assert not site.running(site.importers("first"))


def _check_server_returns_after_a_restart(site: Deployment) -> None:
    site.look("site")
    for path in site.marks.glob("imported-*"):
        path.unlink()
    site.restart_executor()
    (server,) = until("an import without a call", lambda: site.importers("second"))
    worker = site.look("site")
    assert worker["importer"] == server != worker["pid"], worker
    assert site.importers("second") == [server]
