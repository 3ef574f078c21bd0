"""An operator follows docs/operate/upgrades.md, with three masters, two executors and MariaDB.

`work` contains the apps and the scripts of the cluster's user. The scripts check the results of the jobs, and
the tests check that each effect has happened exactly once.
"""

import os
import shutil
import stat
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from signal import SIGTERM
from uuid import uuid4

import pytest

import tiflow
from tests.support.cluster import REPOSITORY, SLOWDOWN, Cluster, eventually
from tests.support.mysql import Server
from tests.system.upgrade.releases import PREVIOUS, extract, patch, roll_executors, roll_masters, versions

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
    """A cluster and a client machine. The client and `start` use the release in `installed`."""

    def __init__(self, directory: Path, database_url: str) -> None:
        directory.chmod(directory.stat().st_mode | stat.S_IXOTH)  # or `machine.open_python` would hide the book
        self.directory = directory
        self.previous = extract(PREVIOUS, directory / PREVIOUS)
        self.installed = self.previous
        self.work = shutil.copytree(Path(__file__).with_name("work"), directory / "work")
        self.book = directory / "book"
        self.cluster = Cluster(
            masters=3,
            executors=2,
            slots=3,
            metadata_url=database_url,
            tls=Cluster.in_production,
            # On a busy machine, the end of a short lease would rightly repeat a task.
            master_config={"metadata": {"retention": "1s"}, "keepalive-ttl": "60s"},
            executor_config={"env": {"BOOK": str(self.book)}},
        )

    def environment(self) -> dict[str, str]:
        env = os.environ | self.cluster.client_environment()
        return env | {"PYTHONPATH": str(self.installed), "PYTHONDONTWRITEBYTECODE": "", "BOOK": str(self.book)}

    def python(self, *args: str | Path, input: str = "") -> str:
        argv = [sys.executable, *args]
        done = subprocess.run(
            argv,
            cwd=self.work,
            env=self.environment(),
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

    def begin_work(self) -> None:
        self.tiflow("secret", "put", "default/bank", input="north")
        self.tiflow("deploy", "shop")
        self.python("user.py", "begin")

    def drain_and_queue_work(self) -> None:
        self.tiflow("executor", "drain", "e1", "e2", "--deadline", "1s", "--wait")
        self.python("user.py", "queue")
        assert self.take_effects() == sorted(EFFECTS_BEFORE.split())

    def end_drain(self) -> None:
        self.python("user.py", "join")
        self.tiflow("executor", "drain", "e1", "e2", "--undo")

    def finish_work(self) -> None:
        self.python("user.py", "finish")
        self.stop()
        assert self.take_effects() == sorted(EFFECTS_AFTER.split())

    def take_effects(self) -> list[str]:
        effects = sorted(self.book.read_text().split())
        self.book.write_text("")
        return effects


@contextmanager
def traffic(site: Site) -> Iterator[Callable[[], None]]:
    """Send requests during the block. Afterwards, stop the cluster, and check that each request had one effect."""
    argv = [sys.executable, site.work / "mail/traffic.py"]
    env = site.environment() | {"TIFLOW_APP": "mail"}
    with subprocess.Popen(argv, env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as web:

        def wait_for_requests() -> None:
            print(file=web.stdin, flush=True)
            assert web.stdout.readline().strip() == PREVIOUS

        try:
            yield wait_for_requests
            expected = web.communicate()[0].split()
        finally:
            web.kill()
    assert web.returncode == 0

    def has_all_effects() -> bool:
        assert set(expected) - set(site.book.read_text().split()) == set()
        return True

    eventually(has_all_effects, within_s=90)
    assert not site.cluster.client().jobs(state="failed")
    site.stop()
    assert site.take_effects() == sorted(expected)


@pytest.fixture
def site(tmp_path: Path, mysql: Server) -> Iterator[Site]:
    site = Site(tmp_path, mysql.create_database(f"upgraded_{uuid4().hex}"))
    Cluster.living.add(site.cluster)
    yield site
    site.cluster.stop()


@pytest.mark.mysql
def test_a_client_of_the_previous_release_finishes_its_work_across_a_rolling_upgrade(site: Site):
    site.start()
    site.begin_work()

    roll_masters(site.cluster, "")
    site.drain_and_queue_work()
    roll_executors(site.cluster, "")
    site.end_drain()

    assert versions(site.cluster) == ({tiflow.__version__}, {tiflow.__version__})
    site.finish_work()


@pytest.mark.tier(3)
@pytest.mark.mysql
def test_work_that_began_after_the_upgrade_finishes_after_the_way_back(site: Site):
    site.start()
    roll_masters(site.cluster, "")
    roll_executors(site.cluster, "")
    site.installed = REPOSITORY
    site.begin_work()
    site.drain_and_queue_work()

    site.installed = site.previous
    roll_executors(site.cluster, patch(site.previous))
    site.end_drain()
    roll_masters(site.cluster, patch(site.previous))

    assert versions(site.cluster) == ({PREVIOUS}, {PREVIOUS})
    site.finish_work()


@pytest.mark.tier(3)
@pytest.mark.mysql
@pytest.mark.production
def test_no_request_fails_during_an_upgrade_a_rollback_and_a_final_upgrade(site: Site):
    cluster, previous = site.cluster, patch(site.previous)
    site.book.with_suffix(".sqlite3").touch()  # SQLite would create a file that tasks cannot change
    site.start()
    site.python("-c", "from mail import mail; mail.metadata.create_all(mail.engine)")  # before the first sweep
    site.tiflow("deploy", "mail")
    upgrade = [
        partial(roll_masters, cluster, ""),
        partial(roll_executors, cluster, ""),
        partial(site.tiflow, "deploy", "mail"),
    ]
    rollback = [partial(roll_executors, cluster, previous), partial(roll_masters, cluster, previous)]
    finalize = partial(site.tiflow, "cluster", "finalize-upgrade")

    with traffic(site) as wait_for_requests:
        site.installed = REPOSITORY
        wait_for_requests()
        for step in (*upgrade, *rollback, *upgrade, finalize):
            step()
            wait_for_requests()


@pytest.mark.tier(3)
@pytest.mark.mysql
def test_work_that_began_on_0_1_finishes_after_all_upgrades(site: Site):
    site.installed = extract("0.1.0", site.directory / "0.1.0")
    site.start()
    site.begin_work()
    site.drain_and_queue_work()
    site.stop()
    for release in extract("0.2.0", site.directory / "0.2.0"), site.previous:
        site.installed = release
        site.start()
        site.tiflow("cluster", "finalize-upgrade")
        site.stop()

    site.installed = REPOSITORY
    site.start()
    site.end_drain()
    site.tiflow("deploy", "shop")

    site.finish_work()
