"""Release 0.1.0 leaves work behind. This release must finish that work."""

import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from signal import SIGTERM

import pytest

import tiflow
from tests.support.apps import write_app
from tests.support.cluster import SLOWDOWN, Cluster, eventually, leader_overview
from tests.system.upgrade.releases import cli, extract, patch, restart
from tiflow.errors import AlreadyExists

OLD, NEW = "0.1.0", tiflow.__version__
SHOP = """
import os

@tiflow.task(secrets={"BANK": "default/bank"})
def write(book: str, line: str) -> bytes:
    with open(book, "a") as file:
        print(line, tiflow.__version__, file=file)
    return os.environ["BANK"].encode() * 100_000  # too large for the replicated state

@tiflow.task(retries=1_000)
def flaky() -> str:
    if tiflow.__version__ == "0.1.0":
        raise tiflow.Retry(after=1)
    return "recovered"

@tiflow.task(cron="0 0 29 2 *")
def report() -> str:
    return "reported"

@tiflow.workflow
def order(book: str) -> int:
    receipt = write(book, "charged")
    tiflow.signal("shipped").result()
    return len(receipt + write(book, "mailed"))
"""
#: Release 0.1.0 runs this script, which prints a token.
LEAVE_WORK = """
import tiflow
from tests.support.cluster import eventually, leader_overview

addresses, app, book = sys.argv[1:]
client = tiflow.connect(addresses)
client.secrets.put("default/bank", "north")
client.apps.deploy(app)
write = client.function("shop/write")
write.options(id="archived").start(book, "archived").result()
order = client.function("shop/order").options(id="order").start(book)
flaky = client.function("shop/flaky").options(id="retrying").start()
eventually(lambda: "signal shipped" in "".join(order.info().waiting))
eventually(lambda: "retr" in "".join(flaky.info().waiting))
eventually(lambda: leader_overview(client).archived >= 1)
client.admin.raft_snapshot()  # the jobs below are only in the log

client.admin.drain("e1")
write.options(id="queued").start(book, "queued")
write.options(id="soon", delay=3).start(book, "soon")
write.options(id="tomorrow", delay="24h").start(book, "tomorrow")
tiflow.task(lambda number: -number).options(id="script").start_map([1, 2, 3])
print(client.tokens.create("ada", "viewer"))
eventually(lambda: leader_overview(client).metadata.state == "available")
eventually(lambda: leader_overview(client).metadata.behind == 0)
"""


@pytest.fixture(scope="module")
def old(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return extract(OLD, tmp_path_factory.mktemp("old"))


class OldCluster:
    """A drained cluster of 0.1.0, with unfinished work."""

    def __init__(self, cluster: Cluster, tree: Path, directory: Path, code: str) -> None:
        self.cluster = cluster
        self.tree = tree
        self.book = directory / "book"
        self.app = write_app(directory / "app", code)
        self.token = ""

    def start(self, script: str) -> None:
        cluster = self.cluster
        for name in (*cluster.masters, "e1"):
            cluster.patch(name, patch(self.tree))
            cluster.restart(name)
        eventually(lambda: "executor_registered" in cluster.log("e1"), within_s=60)
        program = f"{patch(self.tree)}\n{script}"
        argv = [sys.executable, "-c", program, cluster.master_addrs, self.app, self.book]
        self.token = subprocess.check_output(argv, cwd=self.app, text=True, timeout=120 * SLOWDOWN).strip()

    def cli(self, *args: str) -> subprocess.CompletedProcess[str]:
        return cli(self.tree, "--master-addrs", self.cluster.master_addrs, *args)

    def upgrade(self) -> None:
        """Restart the master with this release. The executor stays down."""
        cluster = self.cluster
        cluster.kill("e1", SIGTERM)
        cluster.patch("e1", "")
        restart(cluster, "m1", "")
        cluster.wait_leader()


@pytest.fixture
def old_cluster(old: Path, tmp_path: Path) -> Iterator[Callable[..., OldCluster]]:
    """`new_cluster` would wait for the masters with requests of this release, which they refuse."""
    clusters = []

    def start(code: str = SHOP, script: str = LEAVE_WORK) -> OldCluster:
        config = {"metadata": {"retention": "1s", "url": f"sqlite:///{tmp_path}/db"}, "keepalive-stretch-max": "0s"}
        cluster = Cluster(masters=1, executors=1, data_dir=tmp_path / "cluster", master_config=config)
        clusters.append(cluster)
        Cluster.living.add(cluster)
        site = OldCluster(cluster, old, tmp_path, code)
        site.start(script)
        return site

    yield start
    for cluster in clusters:
        cluster.stop()


BIDS = """
import asyncio, time

@tiflow.task
def write(book, line):
    time.sleep(0.05)
    with open(book, "a") as file:
        print(line, file=file)

@tiflow.workflow
async def bid(book, seconds):
    deadline = asyncio.get_running_loop().time() + seconds
    await write(book, "prepared")
    await write(book, "late" if asyncio.get_running_loop().time() > deadline else "bid")
    async with asyncio.timeout(3_600):
        await tiflow.signal("sold")
    await write(book, "paid")
"""
LEAVE_BIDS = """
import tiflow
from tests.support.cluster import eventually

addresses, app, book = sys.argv[1:]
client = tiflow.connect(addresses)
client.apps.deploy(app)
for id, seconds in ("same", 3_600), ("changed", 0.04):
    job = client.function("shop/bid").options(id=id).start(f"{book}-{id}", seconds)
    eventually(lambda: "signal sold" in "".join(job.info().waiting), within_s=60)
"""


def test_an_async_workflow_continues_unless_the_new_clock_changes_its_steps(old_cluster):
    site = old_cluster(BIDS, LEAVE_BIDS)
    site.upgrade()
    site.cluster.restart("e1")
    same, changed = map(site.cluster.client().job, ("same", "changed"))
    same.signal("sold")
    changed.signal("sold")

    same.result(timeout=120)
    with pytest.raises(tiflow.TaskFailed, match=r"step 2 .* loop.time\(\) now includes"):
        changed.result(timeout=120)
    assert Path(f"{site.book}-same").read_text().split() == ["prepared", "bid", "paid"]
    assert Path(f"{site.book}-changed").read_text().split() == ["prepared", "bid"]


TRIPS = """
import asyncio

@tiflow.task
def write(book, line, *inputs):
    with open(book, "a") as file:
        print(line, file=file)

@tiflow.workflow
async def trip(book, shape):
    write.submit(book, "unwanted", tiflow.signal("never")).cancel()
    try:
        async with asyncio.timeout(0.01):
            await write(book, "first", tiflow.signal("never"))
    except TimeoutError:
        await (write.submit if shape == "overlapped" else write)(book, "fallback")
    try:
        await write.submit(book, "paid", tiflow.signal("go"))
    finally:
        await write(book, "closed")
        if shape == "canceling":
            await tiflow.signal("end")
"""
LEAVE_TRIPS = """
import tiflow
from tests.support.calls import steps_of
from tests.support.cluster import eventually

addresses, app, book = sys.argv[1:]
client = tiflow.connect(addresses)
client.apps.deploy(app)
for shape in "same", "overlapped", "canceled", "canceling":
    job = client.function("shop/trip").options(id=shape).start(f"{book}-{shape}", shape)
    eventually(lambda: "go" in [step.name for step in steps_of(job).steps[:-1]], within_s=60)
job.cancel()
eventually(lambda: steps_of(job).steps[-1].name == "end", within_s=60)
"""


def test_an_async_workflow_continues_unless_the_new_cancellation_changes_its_steps(old_cluster):
    site = old_cluster(TRIPS, LEAVE_TRIPS)
    site.upgrade()
    site.cluster.restart("e1")
    jobs = list(map(site.cluster.client().job, ("same", "overlapped", "canceled", "canceling")))
    same, overlapped, canceled, canceling = jobs
    same.signal("go")
    overlapped.signal("go")
    canceled.cancel()
    canceling.signal("end")

    assert [job.wait(timeout=120).state for job in jobs] == ["succeeded", "failed", "canceled", "canceled"]
    assert "now cancel as asyncio does" in overlapped.info().error
    books = [Path(f"{site.book}-{job.id}").read_text().split() for job in jobs]
    assert books == [["fallback", "paid", "closed"], ["fallback", "paid"], *[["fallback", "closed"]] * 2]


def finish_jobs(client: tiflow.Client) -> None:
    client.job("order").signal("shipped")
    assert client.job("order").result(timeout=120) == 1_000_000
    assert client.job("retrying").result(timeout=120) == "recovered"
    assert [client.job(id).wait(timeout=120).state for id in ("queued", "soon")] == ["succeeded"] * 2
    assert client.job("tomorrow").info().state == "waiting"
    with pytest.raises(AlreadyExists):
        client.function("shop/report").options(id="archived").start()


def assert_nothing_is_lost(site: OldCluster) -> None:
    client = site.cluster.client()
    site.cluster.restart("e1")
    site.cluster.cli("executor", "drain", "e1", "--undo", check=True)

    finish_jobs(client)

    assert site.cluster.client(token=site.token).job("archived").info().state == "succeeded"
    assert client.job("archived").result() == b"north" * 100_000
    assert list(client.job("script").results()) == [-1, -2, -3]
    (schedule,) = client.schedules.list()
    assert client.schedules.trigger(schedule.name).result(timeout=120) == "reported"
    lines = sorted(site.book.read_text().splitlines())
    assert lines == [f"archived {OLD}", f"charged {OLD}", f"mailed {NEW}", f"queued {NEW}", f"soon {NEW}"]


def test_an_upgraded_cluster_finishes_the_work_in_its_data_directories(old_cluster: Callable[..., OldCluster]):
    site = old_cluster()
    site.upgrade()

    assert_nothing_is_lost(site)

    eventually(lambda: leader_overview(site.cluster.client()).metadata.behind == 0)
    assert f"this master runs release {NEW}" in site.cli("job", "list").stderr
