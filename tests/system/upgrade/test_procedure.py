"""An operator follows docs/operate/upgrades.md, with three masters, two executors and MariaDB.

`work` contains the apps and the scripts of the cluster's user. The scripts check the results of the jobs, and
the tests check that each effect has happened exactly once.
"""

import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from uuid import uuid4

import pytest

import tiflow
from tests.support.cluster import REPOSITORY, Cluster, eventually, leader_overview
from tests.support.mysql import Server
from tests.system.upgrade.releases import (
    OLDEST,
    PREVIOUS,
    RELEASES,
    extract,
    patch,
    roll_executors,
    roll_masters,
    versions,
)
from tests.system.upgrade.sites import Site
from tiflow.sched.state.cluster import FORMAT, FORMAT_MIN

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


def begin_work(site: Site) -> None:
    site.tiflow("secret", "put", "default/bank", input="north")
    site.tiflow("deploy", "shop")
    site.python("user.py", "begin")


def drain_and_queue_work(site: Site) -> None:
    site.tiflow("executor", "drain", "e1", "e2", "--deadline", "1s", "--wait")
    site.python("user.py", "queue")
    assert site.take_effects() == sorted(EFFECTS_BEFORE.split())


def end_drain(site: Site, *, has_old_version: bool = True) -> None:
    if has_old_version:
        site.python("user.py", "join_stored_version")
    site.python("user.py", "join")
    site.tiflow("executor", "drain", "e1", "e2", "--undo")


def finish_work(site: Site) -> None:
    site.python("user.py", "finish")
    site.stop()
    assert site.take_effects() == sorted(EFFECTS_AFTER.split())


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
    failed = site.cluster.client().jobs(state="failed", limit=1_000)
    assert [job for job in failed if "doomed" not in job.labels] == []
    site.stop()
    assert site.take_effects() == sorted(expected)


@pytest.fixture
def previous(tmp_path: Path) -> Path:
    """Not from the fixture `release`, whose directories are closed to the tasks of a cluster in production."""
    return extract(PREVIOUS, tmp_path / PREVIOUS)


@pytest.fixture
def site(new_site: Callable[..., Site], previous: Path, mysql: Server) -> Site:
    url = mysql.create_database(f"upgraded_{uuid4().hex}")
    return new_site(previous, masters=3, executors=2, slots=3, metadata_url=url, tls=Cluster.in_production)


@pytest.mark.mysql
def test_a_client_of_the_previous_release_finishes_its_work_across_a_rolling_upgrade(site: Site):
    site.start()
    begin_work(site)

    roll_masters(site.cluster, "")
    drain_and_queue_work(site)
    roll_executors(site.cluster, "")
    end_drain(site)

    assert versions(site.cluster) == ({tiflow.__version__}, {tiflow.__version__})
    finish_work(site)


@pytest.mark.tier(3)
@pytest.mark.mysql
def test_work_that_began_after_the_upgrade_finishes_after_the_way_back(site: Site, previous: Path):
    site.start()
    roll_masters(site.cluster, "")
    roll_executors(site.cluster, "")
    site.installed = REPOSITORY
    begin_work(site)
    drain_and_queue_work(site)

    site.installed = previous
    roll_executors(site.cluster, patch(previous))
    end_drain(site, has_old_version=False)
    roll_masters(site.cluster, patch(previous))

    assert versions(site.cluster) == ({PREVIOUS}, {PREVIOUS})
    finish_work(site)


@pytest.mark.tier(3)
@pytest.mark.mysql
@pytest.mark.production
def test_no_request_fails_during_an_upgrade_a_rollback_and_a_final_upgrade(site: Site, previous: Path):
    """The web server keeps the previous release throughout. The operator's commands are of this one."""
    cluster, old, new = site.cluster, PREVIOUS, tiflow.__version__
    site.book.with_suffix(".sqlite3").touch()  # SQLite would create a file that tasks cannot change
    site.start()
    site.python("-c", "from mail import mail; mail.metadata.create_all(mail.engine)")  # before the first sweep
    site.tiflow("deploy", "mail")

    def deploy() -> None:
        (site.work / "mail/edition.txt").write_text(uuid4().hex)
        assert "(replaces " in site.tiflow("deploy", "mail")

    def finalize() -> None:
        assert leader_overview(cluster.client()).format == FORMAT_MIN
        assert f"uses format {FORMAT}" in site.tiflow("cluster", "finalize-upgrade")

    # each step, and the releases of the masters and of the executors after it
    steps = [
        (partial(roll_masters, cluster, ""), new, old),
        (deploy, new, old),
        (partial(roll_executors, cluster, ""), new, new),
        (deploy, new, new),
        (partial(roll_executors, cluster, patch(previous)), new, old),
        (partial(roll_masters, cluster, patch(previous)), old, old),
        # Kubernetes replaces both roles at once, so the executors can also come first.
        (partial(roll_executors, cluster, ""), old, new),
        (partial(roll_masters, cluster, ""), new, new),
        (finalize, new, new),
        (deploy, new, new),
    ]
    with traffic(site) as wait_for_requests:
        site.installed = REPOSITORY
        wait_for_requests()
        for step, of_masters, of_executors in steps:
            step()
            wait_for_requests()
            assert versions(cluster) == ({of_masters}, {of_executors})


@pytest.mark.tier(3)
@pytest.mark.mysql
@pytest.mark.parametrize("between", [[], list(RELEASES)[1:]], ids=["directly", "through-every-release"])
def test_work_that_began_on_the_first_release_finishes(
    site: Site, release: Callable[[str], Path], between: list[str]
):
    site.installed = release(OLDEST)
    site.start()
    begin_work(site)
    drain_and_queue_work(site)
    for version in between:
        site.switch_to(release(version))
        site.tiflow("cluster", "finalize-upgrade")

    site.switch_to(REPOSITORY)
    end_drain(site)
    site.tiflow("deploy", "shop")

    finish_work(site)
