"""Who may remove a blob, and when: empty and restored clusters, archived jobs, and machines that are replaced."""

import re
import shutil
import subprocess
from collections.abc import Callable
from functools import partial

import tiflow
from tests.support import stores
from tests.support.calls import start_map
from tests.support.cluster import Cluster, eventually, leader_overview
from tests.system.faults.blobs import BLOB_CONFIG, DATA, FULL_DISK, LONG_S, MIB, is_right, lose, submit

NewCluster = Callable[..., Cluster]


def sizes(cluster: Cluster, name: str) -> list[int]:
    """Return the MiB of the large files in a store."""
    return sorted(path.stat().st_size // MIB for path in stores.files(cluster, name, MIB))


def until_sizes(cluster: Cluster, expected: list[int]) -> None:
    for name in ("m1", "e1"):
        eventually(lambda name=name: sizes(cluster, name) == expected, LONG_S, retry=(FileNotFoundError,))


def reboot(cluster: Cluster, change_disk: Callable[[], object]) -> tiflow.Client:
    cluster.close_clients()
    cluster.kill_host("e1")
    cluster.kill("m1")
    change_disk()
    cluster.restart("m1")
    cluster.restart("e1")
    cluster.wait_executors(1, LONG_S)
    return cluster.client()


def test_only_the_history_that_owns_a_blob_removes_it(new_cluster: NewCluster, tmp_path):
    cluster = new_cluster(masters=1, executors=1, master_config=BLOB_CONFIG)
    raft, backup = cluster.data_dir("m1") / "raft", str(tmp_path / "backup")
    early = submit(client := cluster.client()).id
    cluster.cli("cluster", "backup", backup, check=True)
    late = start_map(client, len, [bytes(2 * MIB)], selectors=["later"]).id

    # an empty cluster stores the same content, and removes it
    client = reboot(cluster, lambda: raft.rename(tmp_path / "original"))
    own = submit(client)
    until_sizes(cluster, [2, 3, 3])
    client.job(own.id).cancel()
    client.job(own.id).delete()
    until_sizes(cluster, [2, 3])

    def restore() -> None:
        shutil.rmtree(raft)
        where = "--data-dir", str(tmp_path / "restored"), "--advertise-addr", cluster.addresses["m1"]
        cluster.cli("cluster", "restore", backup, *where, "--peers", cluster.master_addrs, check=True)
        (tmp_path / "restored/raft").rename(raft)

    # a restored cluster gets the blob of its job, and removes only its own links
    client = reboot(cluster, restore)
    until_sizes(cluster, [2, 3, 3])
    client.job(early).cancel()
    client.job(early).delete()
    until_sizes(cluster, [2, 3])
    submit(client)

    logged = {name: len(cluster.log(name)) for name in ("m1", "e1")}
    client = reboot(cluster, lambda: (shutil.rmtree(raft), (tmp_path / "original").rename(raft)))

    def set_aside(name: str) -> list[str]:
        return re.findall(r"blobs_set_aside histories=(\S+)", cluster.log(name)[logged[name] :])

    # the commands of the runbook
    for name, command in {"m1": "rm -rf blobs/*.ID", "e1": "rm -rf */*.ID public/blobs/*.ID"}.items():
        for history in eventually(partial(set_aside, name), LONG_S)[-1].split(","):
            subprocess.run(command.replace("ID", history), shell=True, cwd=cluster.data_dir(name), check=True)
    until_sizes(cluster, [2, 3])
    cluster.add_executor("e2", labels={"later": "1"})
    assert is_right(client.job(early))
    assert list(client.job(late).results()) == [2 * MIB]


def test_the_archive_decides_how_long_data_stays(new_cluster: NewCluster, tmp_path, monkeypatch):
    config = BLOB_CONFIG | {"metadata": {"retention": "0s"}, "archive": {"keep": "30d"}}
    cluster = new_cluster(masters=1, executors=1, master_config=config)
    client, gate = cluster.client(), tmp_path / "gate"
    for name, value in cluster.client_environment().items():
        monkeypatch.setenv(name, value)

    @tiflow.task
    def make() -> bytes:
        return bytes(2 * MIB)

    @tiflow.workflow
    def order() -> bytes:
        size = len(make())
        gate.stat()
        return bytes(2 * size)

    with tiflow.connect():
        order.options(id="order").start()
    assert client.job("order").wait(timeout=LONG_S).state == "failed"
    other = start_map(client, len, [DATA]).id
    eventually(lambda: leader_overview(client).archived == 2, LONG_S)
    client = reboot(cluster, gate.touch)

    cluster.kill_host("e1")  # it misses the deletion
    client.job(other).delete()
    eventually(lambda: sizes(cluster, "m1") == [2], LONG_S, retry=(FileNotFoundError,))
    cluster.restart("e1")
    until_sizes(cluster, [2])

    client.job("order").retry()
    assert client.job("order").wait(timeout=LONG_S).state == "succeeded"
    eventually(lambda: leader_overview(client).archived == 1, LONG_S)
    ten_days_later = "from tiflow.master.replica.proposer import Proposer as P; now = P.wall_ms\n"
    cluster.patch("m1", ten_days_later + "P.wall_ms = lambda self: now(self) + 864_000_000")
    client = reboot(cluster, tuple)
    until_sizes(cluster, [4])  # only the result outlives `data.keep`
    client.job("order").delete()
    until_sizes(cluster, [])


def test_all_machines_are_replaced_one_by_one(new_cluster: NewCluster, tmp_path):
    full = tmp_path / "full"
    patches = dict.fromkeys(("m1", "m2", "m3"), FULL_DISK.format(path=str(full)))
    cluster = new_cluster(masters=3, executors=2, master_config=BLOB_CONFIG, patches=patches)
    client = cluster.client()
    job = submit(client)
    canceled = start_map(client, len, [bytes(2 * MIB)], selectors=["later"])
    client.job(canceled.id).cancel()

    full.touch()
    client.admin.drain("e1")
    drained = client.admin.drain("e2")
    assert (drained.state, drained.blobs_left >= 2) == ("draining", True)
    full.unlink()
    cluster.cli("executor", "drain", "e1", "e2", "--wait", check=True)
    for name in ("e1", "e2"):
        lose(cluster, name)

    def is_complete(name: str) -> bool:
        status = cluster.status().get(name)
        return status is not None and not (status.learner or status.missing)

    for name in cluster.masters:
        lose(cluster, name)
        cluster.restart(name)
        eventually(lambda name=name: "raft_member_caught_up" in cluster.log(name) and is_complete(name), LONG_S)
        assert len(stores.holders(cluster, 3 * MIB)) >= 2

    cluster.add_executor("e3", labels={"later": "1"})
    assert is_right(job)
    client.job(canceled.id).retry()
    assert list(client.job(canceled.id).results()) == [2 * MIB]
