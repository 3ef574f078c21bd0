"""An operator follows "Upgrade from 0.1" in docs/operate/upgrades.md, with three masters, two executors and MariaDB.

`work_of_0_1` contains the app and the script of the cluster's user. The script checks the results of the jobs, and
the tests check that each effect has happened exactly once.
"""

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from signal import SIGTERM

import pytest

from tests.support.cluster import REPOSITORY, SLOWDOWN, Cluster, eventually
from tests.support.mysql import Server
from tests.system.upgrade.releases import extract, patch

EFFECTS_BEFORE = """
    paid/valid declined/expired inbox/0 inbox/1 trial/opened
    order/stamp order/expired order/valid order/part1 order/part2 order/invoice order/copy order/asked
    trip/expired trip/valid trip/room1 trip/room2 trip/ticket
    rows/0 rows/1 rows/halfway migration/begun migration/0 migration/1 migration/halfway
    ship/piano ship/first ship/command
    postmortem/event postmortem/crash postmortem/timeout postmortem/command postmortem/child postmortem/job
    postmortem/expired postmortem/signal postmortem/info
"""
EFFECTS_AFTER = """
    queued/valid dependent soon command sync/ada parse/12x alert/12x report/2016 report/2020 report/2024
    order/mailed trip/mailed inbox/2 trial/closed rows/2 rows/3 migration/2 migration/3
    ship/second ship/unique ship/a ship/b postmortem/closed
"""


class Site:
    """A cluster and a client machine, on which one release is installed at a time."""

    def __init__(self, directory: Path, database_url: str) -> None:
        self.directory = directory
        self.old_release = extract("0.1.0", directory / "0.1.0")
        self.installed = self.old_release
        self.work = shutil.copytree(Path(__file__).with_name("work_of_0_1"), directory / "work")
        self.book = directory / "book"
        self.cluster = Cluster(
            masters=3,
            executors=2,
            slots=3,
            data_dir=directory / "cluster",
            metadata_url=database_url,
            # On a busy machine, the end of a short lease would rightly repeat a task.
            master_config={"metadata": {"retention": "1s"}, "keepalive-ttl": "60s"},
            executor_config={"env": {"BOOK": str(self.book)}},
        )

    def python(self, *args: str | Path, input: str = "") -> str:
        env = os.environ | self.cluster.client_environment()
        env |= {"PYTHONPATH": str(self.installed), "PYTHONDONTWRITEBYTECODE": "", "BOOK": str(self.book)}
        argv = [sys.executable, *args]
        done = subprocess.run(
            argv,
            cwd=self.work,
            env=env,
            input=input,
            capture_output=True,
            text=True,
            timeout=150 * SLOWDOWN,
            check=False,
        )
        assert done.returncode == 0, f"{args}\n{done.stdout}{done.stderr}"
        return done.stdout

    def tiflow(self, *args: str | Path, input: str = "") -> str:
        return self.python("-m", "tiflow", *args, input=input)

    def start(self) -> None:
        cluster = self.cluster
        for name in (*cluster.masters, *cluster.executors):
            (cluster.directory / f"{name}.log").write_text("")
            cluster.patch(name, patch(self.installed))
            cluster.restart(name)
        eventually(lambda: all("executor_registered" in cluster.log(name) for name in cluster.executors), within_s=60)

    def stop(self) -> None:
        for name in (*self.cluster.executors, *self.cluster.masters):
            assert self.cluster.kill(name, SIGTERM) == 0
            assert "Traceback" not in self.cluster.log(name)

    def take_effects(self) -> list[str]:
        effects = sorted(self.book.read_text().split())
        self.book.write_text("")
        return effects


@pytest.fixture
def site(tmp_path: Path, mysql: Server) -> Iterator[Site]:
    site = Site(tmp_path, mysql.create_database("upgraded"))
    Cluster.living.add(site.cluster)
    yield site
    site.cluster.stop()


@pytest.mark.mysql
def test_all_work_finishes_after_the_upgrade_and_after_the_way_back(site: Site, mysql: Server):
    site.start()
    site.tiflow("secret", "put", "default/bank", input="north")
    site.tiflow("deploy", "shop")
    site.python("user.py", "begin")

    site.tiflow("executor", "drain", "e1", "e2", "--deadline", "1s", "--wait")
    site.python("user.py", "queue")
    site.tiflow("cluster", "backup", site.directory / "backup")
    shutil.copytree(site.cluster.data_dir("m1") / "secret-keys", site.directory / "saved-keys/secret-keys")
    site.stop()
    assert site.take_effects() == sorted(EFFECTS_BEFORE.split())

    site.installed = REPOSITORY
    site.start()
    site.python("user.py", "join")
    site.tiflow("executor", "drain", "e1", "e2", "--undo")
    site.tiflow("deploy", "shop")
    site.python("user.py", "finish")
    site.stop()
    assert site.take_effects() == sorted(EFFECTS_AFTER.split())

    site.installed = site.old_release
    restore_backup(site, mysql)
    site.start()
    site.tiflow("executor", "drain", "e1", "e2", "--undo")
    site.python("user.py", "finish")
    assert site.take_effects() == sorted(EFFECTS_AFTER.split())


def restore_backup(site: Site, mysql: Server) -> None:
    """Give the masters an empty database and new data directories. The executors keep their directories."""
    cluster = site.cluster
    mysql.execute("DROP DATABASE upgraded")
    mysql.create_database("upgraded")
    for name, address in cluster.addresses.items():
        shutil.rmtree(cluster.data_dir(name))
        place = "--data-dir", cluster.data_dir(name), "--advertise-addr", address, "--peers", cluster.master_addrs
        site.tiflow("cluster", "restore", site.directory / "backup", "--keys", site.directory / "saved-keys", *place)
