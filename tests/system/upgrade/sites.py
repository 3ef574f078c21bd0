"""A cluster together with the machine of its user, for tests that change the release of either."""

import os
import shutil
import stat
import subprocess
import sys
from pathlib import Path
from signal import SIGTERM
from typing import Any

from tests.support.cluster import REPOSITORY, SLOWDOWN, Cluster, eventually
from tests.system.upgrade.releases import patch


class Site:
    """A cluster and a client machine. The client and `start` use the release in the directory `installed`.

    `work` contains the user's apps and scripts. Their tasks write each effect to the file `book`."""

    def __init__(self, directory: Path, installed: Path, **options: Any) -> None:
        """`options` are those of `Cluster`."""
        directory.chmod(directory.stat().st_mode | stat.S_IXOTH)  # or `machine.open_python` would hide the book
        self.directory = directory
        self.installed = installed
        self.work = shutil.copytree(Path(__file__).with_name("work"), directory / "work")
        self.book = directory / "book"
        self.book.touch()
        # On a busy machine, the end of a short lease would rightly repeat a task.
        master_config = {"metadata": {"retention": "1s"}, "keepalive-ttl": "60s"}
        executor_config = {"env": {"BOOK": str(self.book)}} | options.pop("executor_config", {})
        self.cluster = Cluster(master_config=master_config, executor_config=executor_config, **options)

    def environment(self) -> dict[str, str]:
        env = os.environ | self.cluster.client_environment()
        return env | {"PYTHONPATH": str(self.installed), "PYTHONDONTWRITEBYTECODE": "", "BOOK": str(self.book)}

    def attempt(self, *args: str | Path, input: str = "") -> subprocess.CompletedProcess[str]:
        """Run Python on the client machine."""
        return subprocess.run(
            [sys.executable, *args],
            cwd=self.work,
            env=self.environment(),
            input=input,
            capture_output=True,
            text=True,
            timeout=150 * SLOWDOWN,
            check=False,
        )

    def python(self, *args: str | Path, input: str = "") -> str:
        """Like `attempt`, but the program must succeed. Return its output."""
        done = self.attempt(*args, input=input)
        assert done.returncode == 0, f"{args}\n{done.stdout}{done.stderr}"
        return done.stdout

    def tiflow(self, *args: str | Path, input: str = "") -> str:
        return self.python("-m", "tiflow", *args, input=input)

    def start(self) -> None:
        """`Cluster.start` would wait with requests of this checkout, which the masters of old releases refuse."""
        cluster = self.cluster
        names = (*cluster.masters, *cluster.executors)
        for name in names:
            (cluster.directory / f"{name}.log").write_text("")
            cluster.patch(name, "" if self.installed == REPOSITORY else patch(self.installed))
            cluster.restart(name)

        def has_started() -> bool:
            assert not cluster.crashed()
            return all("executor_registered" in cluster.log(name) for name in cluster.executors)

        # After a restore, an empty executor waits for the leases of its predecessor, which can last two minutes.
        eventually(has_started, within_s=150, retry=())

    def stop(self) -> None:
        for name in (*self.cluster.executors, *self.cluster.masters):
            assert self.cluster.kill(name, SIGTERM) == 0
            assert "Traceback" not in self.cluster.log(name)

    def switch_to(self, release: Path) -> None:
        """Stop everything, and start it again with the release in a directory."""
        self.stop()
        self.installed = release
        self.start()

    def effects(self) -> list[str]:
        return sorted(self.book.read_text().split())

    def take_effects(self) -> list[str]:
        effects = self.effects()
        self.book.write_text("")
        return effects
