"""The data of jobs when executors, masters, clients, files and disks fail."""

import gc
import os
import signal
import subprocess
import sys
from collections.abc import Callable

import pytest

import tiflow
from tests.support import stores
from tests.support.calls import start, start_map
from tests.support.cluster import Cluster, eventually, leader_overview
from tests.system.faults.blobs import BLOB_CONFIG, DATA, FULL_DISK, LONG_S, MIB, is_right, lose, submit
from tiflow.spec.data.items import items_encode
from tiflow.spec.model import Command, JobSpec, TaskSpec

NewCluster = Callable[..., Cluster]


def test_acknowledged_data_survives_the_loss_of_one_holder_after_another(new_cluster: NewCluster):
    cluster = new_cluster(masters=3, executors=2, master_config=BLOB_CONFIG)
    with cluster.client() as client:
        job_id = submit(client).id
    lose(cluster, "e1")
    cluster.kill(leader := cluster.wait_leader())
    cluster.wait_leader(other_than=leader)

    def blobs_on(*names: str) -> set[str]:
        return {path.name for name in names if cluster.running(name) for path in stores.files(cluster, name)}

    eventually(lambda: blobs_on("e2") <= blobs_on(*cluster.masters))  # masters stand in for the second executor
    lose(cluster, "e2")

    cluster.add_executor("e3", labels={"later": "1"})
    client = cluster.client()
    assert is_right(client.job(job_id))
    client.job(job_id).delete()
    eventually(lambda: not stores.holders(cluster))


def test_executors_that_stop_together_hand_their_data_to_the_masters(new_cluster: NewCluster):
    cluster = new_cluster(masters=1, executors=2, master_config=BLOB_CONFIG)
    job = submit(cluster.client())
    assert stores.holders(cluster) == ["e1", "e2"]
    for name in ("e1", "e2"):
        cluster.signal(name, signal.SIGTERM)
    assert (cluster.wait("e1"), cluster.wait("e2")) == (0, 0)

    cluster.add_executor("e3", labels={"later": "1"})
    assert is_right(job)


def test_a_handle_outlives_the_leader_but_not_its_client(new_cluster: NewCluster):
    cluster = new_cluster(masters=3, executors=1, master_config=BLOB_CONFIG)
    client = cluster.client()
    stores.use_only_relays(client)
    handle = client.put(DATA)
    script = "import os, tiflow; handle = tiflow.connect().put(bytes(9_000_000)); os._exit(0)"
    subprocess.run(
        [sys.executable, "-c", script], env=os.environ | cluster.client_environment(), check=True, timeout=LONG_S
    )
    assert stores.holders(cluster, 9_000_000)

    cluster.restart(cluster.wait_leader())
    eventually(lambda: not stores.holders(cluster, 9_000_000))
    assert handle.get() == DATA
    assert start(client, len, handle).result() == len(DATA)


def test_an_expired_handle_is_refused(new_cluster: NewCluster, monkeypatch: pytest.MonkeyPatch):
    cluster = new_cluster(masters=1, executors=1, master_config=BLOB_CONFIG | {"data": {"lease": "1s"}})
    client = cluster.client()
    monkeypatch.setattr("tiflow.client.shipping.blobs.REPORTED_S", 0)
    with monkeypatch.context() as asleep:
        asleep.setattr(client.services.blobs.pins, "_renew", lambda: None)
        handle = client.put(DATA)
        eventually(lambda: not stores.holders(cluster))

    with pytest.raises(tiflow.errors.FailedPrecondition, match=r"no longer in the cluster: .* put the value again"):
        start_map(client, len, [handle])


def test_a_damaged_copy_is_replaced_and_never_used(new_cluster: NewCluster):
    cluster = new_cluster(masters=1, executors=2, master_config=BLOB_CONFIG)
    handle = (client := cluster.client()).put(DATA)
    (damaged,) = stores.files(cluster, "e1")
    damaged.chmod(0o644)
    damaged.write_bytes(DATA[::-1])
    client.admin.drain("e2")

    assert start(client, lambda data: data[:100], handle).result() == DATA[:100]
    assert damaged.read_bytes() == DATA


def test_the_data_of_an_archived_job_is_kept_until_it_is_deleted_or_room_is_needed(new_cluster: NewCluster):
    config = BLOB_CONFIG | {"data": {"lease": "1s", "quota": "5MiB"}, "metadata": {"retention": "0s"}}
    cluster = new_cluster(masters=1, executors=1, master_config=config)
    client = cluster.client()
    first, second = (start_map(client, len, [DATA]) for _ in range(2))
    eventually(lambda: leader_overview(client).archived == 2)
    client.job(second.id).delete()
    cluster.restart("m1")
    passing = client.put(bytes(MIB))
    del passing
    gc.collect()
    eventually(lambda: len(stores.files(cluster, "e1")) == 1)  # garbage has been collected
    assert list(client.start(from_job=first.id).results()) == [len(DATA)]

    handle = eventually(lambda: client.put(DATA[::-1]), retry=(tiflow.errors.ResourceExhausted,))
    eventually(lambda: len(stores.files(cluster, "e1")) == len(stores.files(cluster, "m1")) == 1)
    assert handle.get() == DATA[::-1]
    with pytest.raises(tiflow.errors.FailedPrecondition, match=r"3 MiB of the data of job .* submit the job again"):
        eventually(lambda: not client.start(from_job=first.id))


def test_lost_data_fails_its_tasks_with_a_reason(new_cluster: NewCluster):
    patch = "from tiflow.exec.prepare import blobs; blobs.WAIT_S_MAX = 0.5"
    cluster = new_cluster(masters=1, executors=2, master_config=BLOB_CONFIG)
    job = submit(cluster.client(), retries=0)
    for name in ("e1", "e2"):
        cluster.pause(name)
    for name in ("e1", "e2"):
        lose(cluster, name)
    cluster.wait_executors(0)
    cluster._add_executor("e3", 1, None, {"later": "1"})
    cluster.patch("e3", patch)
    cluster.restart("e3")

    with pytest.raises(
        tiflow.TaskFailed, match=r"\(3 MiB, SHA-256 \w+\) is not on any running executor .* submit the job"
    ):
        list(job.results())


def test_a_full_disk_refuses_new_data_and_other_executors_run_the_tasks(new_cluster: NewCluster, tmp_path):
    patches = {name: FULL_DISK.format(path=str(tmp_path / name)) for name in ("m1", "e1", "e2")}
    cluster = new_cluster(masters=1, executors=2, master_config=BLOB_CONFIG, patches=patches)
    client = cluster.client()
    (tmp_path / "e1").touch()
    handle, small = client.put(DATA), client.put(DATA[:10_000])  # the planner does not care where the small one is
    assert stores.holders(cluster) == ["m1", "e2"]
    assert start(client, len, small, retries=0, deadline=LONG_S).result() == 10_000
    assert list(start_map(client, len, [handle] * 4, retries=0).results()) == [len(DATA)] * 4

    (tmp_path / "m1").touch()
    with pytest.raises(
        tiflow.errors.ResourceExhausted, match=r"the value \(1 MiB\) .* executor e1 has no room .* lacks"
    ):
        client.put(os.urandom(MIB))
    assert start(client, len, handle).result() == len(DATA)
    client.admin.drain("e2")
    with pytest.raises(tiflow.TaskFailed, match="executor e1 has no room for 3 MiB"):
        start(client, len, handle, retries=0).result()


def test_the_data_of_a_schedule_survives_the_loss_of_all_executors(new_cluster: NewCluster):
    cluster = new_cluster(masters=1, executors=2, master_config=BLOB_CONFIG)
    client, items = cluster.client(), ["a" * 40_000, "b" * 40_000]
    task = TaskSpec(Command(("printf", "%.1s", "{item}"), result="stdout"), 2, items_encode(items))
    client.schedules.create("rare", JobSpec("", task), "0 0 1 1 *")
    eventually(lambda: stores.files(cluster, "m1"))
    for name in ("e1", "e2"):
        lose(cluster, name)

    cluster.add_executor("e3")
    assert list(client.schedules.trigger("rare").results()) == ["a", "b"]
