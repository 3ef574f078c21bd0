"""Keys and fencing tokens across restores, with real processes. tests/sim/durable has many more histories."""

import asyncio
import time
from collections import defaultdict
from collections.abc import Callable
from pathlib import Path
from unittest.mock import Mock

import pytest
import sqlalchemy as sa

from tests.support.calls import start_map, start_workflow
from tests.support.cluster import Cluster, eventually
from tests.support.work import payments
from tests.system.metadata.conftest import url  # noqa: F401  a fixture
from tests.system.storage.recovery import logs, lose_all_disks, metadata, restore
from tiflow.client.client import Client
from tiflow.config.master import MasterConfig
from tiflow.errors import FailedPrecondition
from tiflow.master.leadership import Leadership
from tiflow.meta.tables import PROJECTION, open_engine
from tiflow.rpc.api.schedules import TriggerSchedule
from tiflow.sched.state.cluster import Bounds, History
from tiflow.sched.state.cluster import Cluster as ClusterRow
from tiflow.sched.state.state import Clock, State
from tiflow.spec.model import JobSpec, Python, TaskSpec

EFFECTS = 8
DAY_MS = 24 * 3_600_000


def wait_for_effects(books: Path, count: int) -> None:
    eventually(lambda: books.exists() and len(books.read_text().splitlines()) == count, within_s=45)


def finish(client: Client) -> None:
    client.job("payment").signal("end")
    assert client.job("order").wait(timeout=60).state == "succeeded"


def shift_fence(url: str, by_ms: int) -> None:  # noqa: F811
    """Change the database as if the clock of a leader had been wrong. The times of the jobs need not show that."""
    engine = open_engine(url)
    with engine.begin() as connection:
        assert connection.scalar(sa.select(PROJECTION.c.next_fence)) > 1 << 50
        connection.execute(PROJECTION.update().values(next_fence=PROJECTION.c.next_fence + by_ms * 1_000))
    engine.dispose()


def test_keys_stay_and_fences_rise_after_a_rebuild_and_after_a_restore(
    new_cluster: Callable[..., Cluster],
    tmp_path: Path,
    url: str,  # noqa: F811
):
    books, file = tmp_path / "books", tmp_path / "backup"
    config = {"keepalive-ttl": "3s", "keepalive-stretch-max": "0s"}
    one = new_cluster(masters=1, executors=1, slots=4, metadata_url=url, master_config=config)
    client = one.client()
    start_workflow(client, payments.order.options(id="order"), (str(books),), {})
    start_map(client, f"{payments.__name__}:charge_and_wait", [str(books)] * 2, id="plain")
    wait_for_effects(books, 2)
    one.cli("cluster", "backup", str(file), check=True)
    client.job("order").signal("go")
    wait_for_effects(books, EFFECTS)
    eventually(lambda: [job.state for job in client.jobs() if job.id.startswith("fee-")] == ["succeeded"])
    eventually(lambda: metadata(client).state == "available" and metadata(client).behind == 0)

    lose_all_disks(one)
    shift_fence(url, DAY_MS)
    one._processes["m1"].argv = [*one._processes["m1"].argv, "--restore-from-metadata"]
    one.restart("m1")
    assert one.wait_exit("m1") != 0
    assert "behind the restored data" in logs(one)
    shift_fence(url, -DAY_MS)
    restore(one)
    eventually(lambda: "jobs_restored" in logs(one), within_s=30)
    client.admin.resume()
    client.job("order").resume()
    client.job("order").signal("go")
    (fee,) = (job.id for job in client.jobs() if job.id.startswith("fee-"))
    eventually(lambda: f"`tiflow job delete {fee}`" in str(client.job("payment").info().waiting), within_s=60)
    assert books.read_text().count("grandchild") == 1, "a child that has ended does not rerun"
    client.job(fee).delete()
    client.job("payment").resume()
    wait_for_effects(books, 2 * EFFECTS)
    finish(client)
    one.kill_host("e1")

    two = Cluster(masters=1, executors=0, slots=4, master_config=config)
    where = ["--data-dir", str(two.data_dir("m1")), "--advertise-addr", two.addresses["m1"]]
    two.cli("cluster", "restore", str(file), *where, "--peers", two.master_addrs, check=True)
    with two:
        two.add_executor("e1", data_dir=one.data_dir("e1"))
        two.client().job("order").signal("go")
        wait_for_effects(books, 3 * EFFECTS)
        finish(two.client())

    keys, fences = defaultdict(set), defaultdict(list)
    for what, key, fence in map(str.split, books.read_text().splitlines()):
        keys[what].add(key)
        fences[what].append(int(fence))
    assert [len(found) for found in keys.values()] == [1] * EFFECTS, keys
    assert len(set.union(*keys.values())) == EFFECTS
    assert all(first < second < third < 1 << 53 for first, second, third in fences.values()), fences


def test_the_tasks_of_a_run_keep_their_keys_although_it_finds_other_items_after_a_restore(
    new_cluster: Callable[..., Cluster], tmp_path: Path
):
    books, file, lines = tmp_path / "books", tmp_path / "backup", tmp_path / "lines"
    task = TaskSpec(Python(f"{payments.__name__}:charge_line"), 0, items_file=str(lines))

    def run(cluster: Cluster, customers: str) -> None:
        lines.write_text("".join(f"{books} {customer}\n" for customer in customers))
        client = cluster.client()
        token = "a" * 32 + "=1"  # an idempotency key, with which the restored cluster starts the same run again
        job = client.services.masters.call(TriggerSchedule("bill", token, round(time.time() * 1_000)))
        assert client.job(job.id).wait(timeout=60).state == "succeeded"

    one = new_cluster(masters=1, executors=1)
    one.client().schedules.create("bill", JobSpec("", task), "0 0 29 2 *")
    one.cli("cluster", "backup", str(file), check=True)
    run(one, "bcd")
    two = Cluster(masters=1, executors=1)
    where = ["--data-dir", str(two.data_dir("m1")), "--advertise-addr", two.addresses["m1"]]
    two.cli("cluster", "restore", str(file), *where, "--peers", two.master_addrs, check=True)
    with two:
        run(two, "cdae")

    pairs = {tuple(line.split()[:2]) for line in books.read_text().splitlines()}
    assert len(pairs) == len({key for _, key in pairs}) == len("abcde")


@pytest.mark.parametrize("ahead", [{"clock": Clock(wall_ms=9_000)}, {"next_uid": 9_000_000}])
def test_the_first_leader_after_a_restore_checks_its_clock(ahead):
    state = State(Bounds())
    state.cluster[0] = ClusterRow(histories=(History("old"), History("", 5)))
    for name, value in ahead.items():
        setattr(state, name, value)
    context = Mock(state=state, config=MasterConfig(), proposer=Mock(wall_ms=lambda: 2_000))

    with pytest.raises(FailedPrecondition, match=r"7\.0 s behind the restored data"):
        asyncio.run(Leadership(context, Mock())._prepare(1, Mock(), Mock()))
