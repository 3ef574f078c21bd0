"""Full, failing and hanging disks of real masters and executors: no acknowledged job is lost."""

from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest

import tiflow
from tests.support import strace
from tests.support.calls import start_command
from tests.support.cluster import Cluster, eventually
from tests.support.submissions import Submissions, assert_no_job_was_lost
from tests.support.volumes import MIB, Ballast, PowerCut, small_disks
from tiflow.errors import NoSpace, TiflowError
from tiflow.security.tokens import parse

NewCluster = Callable[..., Cluster]
Disks = dict[str, Ballast]
MASTERS = ["m1", "m2", "m3"]
RESERVE = {"raft": {"disk-reserve": "8MiB"}}


@pytest.fixture
def disks(tmp_path: Path) -> Iterator[Disks]:
    """A small file system for each master. Tests request it before `new_cluster`, so that it is unmounted later."""
    with small_disks(tmp_path, MASTERS, 32 * MIB) as disks:
        yield disks


def wal_segments(cluster: Cluster, name: str) -> list[Path]:
    return sorted((cluster.data_dir(name) / "raft").glob("journal-*.log"))


def catch_up(cluster: Cluster, name: str) -> None:
    """Wait until a master has applied all entries that any master has applied at the time of this call."""
    applied = max(status.applied_index for status in cluster.status().values())

    def caught_up() -> bool:
        statuses = cluster.status()
        return name in statuses and statuses[name].applied_index >= applied

    eventually(caught_up)


def test_a_leader_whose_disk_is_almost_full_transfers_its_leadership(
    disks: Disks, new_cluster: NewCluster, tmp_path: Path
):
    cluster = new_cluster(executors=0, data_dir=tmp_path, master_config=RESERVE)
    submissions = Submissions(cluster.client())
    submissions.wait_for_more()
    old = cluster.wait_leader()

    disks[old].leave(4 * MIB)
    cluster.wait_leader(other_than=old)
    submissions.wait_for_more()

    assert cluster.status_of(old).disk == "low"
    assert "low: " in cluster.cli("raft", "status", check=True).stdout
    disks[old].remove()
    eventually(lambda: cluster.status_of(old).disk == "ok")
    assert_no_job_was_lost(cluster, submissions)


def test_masters_without_disk_space_refuse_commands_and_recover_by_themselves(
    disks: Disks, new_cluster: NewCluster, tmp_path: Path
):
    cluster = new_cluster(executors=1, data_dir=tmp_path, master_config=RESERVE | {"keepalive-ttl": "3s"})
    client = cluster.client(timeout=3.0)
    running = start_command(client, ["sleep", "8"])
    eventually(lambda: running.info().running == 1)
    submissions = Submissions(client)
    submissions.wait_for_more()

    for disk in disks.values():
        disk.leave(4 * MIB)
    eventually(lambda: all(cluster.status_of(name).disk == "low" for name in MASTERS))
    leader = cluster.wait_leader()

    def refusal() -> str:
        with pytest.raises(TiflowError) as caught:
            start_command(client, ["true"])
        return str(caught.value) if caught.type is NoSpace else ""

    text = eventually(refusal, within_s=20, retry=())
    assert str(cluster.data_dir(leader)) in text or "data-dir" in text
    assert "8,388,608 are needed" in text
    status = cluster.cli("raft", "status")
    assert (status.returncode, "accepts no new work" in status.stderr) == (1, True)
    assert cluster.cli("job", "list", check=True).stdout, "reads still work"
    for disk in disks.values():
        disk.remove()

    submissions.wait_for_more()
    assert_no_job_was_lost(cluster, submissions)
    assert running.wait(timeout=30).state == "succeeded"
    assert "lease_lost" not in cluster.log("e1")


def test_cancel_delete_and_drain_work_without_disk_space(disks: Disks, new_cluster: NewCluster, tmp_path: Path):
    cluster = new_cluster(executors=1, slots=2, data_dir=tmp_path, master_config=RESERVE)
    client = cluster.client()
    canceled, moved = (start_command(client, ["sleep", "600"]) for _ in range(2))
    eventually(lambda: canceled.info().running == moved.info().running == 1)
    # a schedule that is always due, and cannot fire, must not keep the leader from stopping tasks
    (tmp_path / "job.toml").write_text('argv = ["true"]\n')
    cluster.cli("deploy", "--id", "due", "job.toml", "--cron", "* * * * * *", check=True)
    for disk in disks.values():
        disk.leave(5 * MIB)
    eventually(lambda: all(cluster.status_of(name).disk == "low" for name in MASTERS))
    eventually(lambda: "scheduling_paused" in cluster.log(cluster.wait_leader()))

    canceled.cancel()
    eventually(lambda: canceled.info().state == "canceled")
    client.job(canceled.id).delete()
    client.admin.drain("e1", deadline=0)
    eventually(lambda: moved.info().running == 0)

    assert "lease_lost" not in cluster.log("e1")
    revoked = cluster.admin_token("m2")
    client.tokens.revoke(parse(revoked)[0])
    eventually(lambda: cluster.admin_token("m2") not in ("", revoked))
    eventually(lambda: cluster.get("m2", "/readyz"), retry=(OSError,))  # it has registered its new token
    for disk in disks.values():
        disk.leave(MIB)
    eventually(lambda: all(cluster.status_of(name).disk_free_bytes < 2 * MIB for name in MASTERS))
    with pytest.raises(TiflowError):  # the rest of the reserve is for elections
        cluster.client(timeout=1.5).job(moved.id).cancel()
    for disk in disks.values():
        disk.remove()


def test_a_write_that_fails_on_a_full_disk_loses_nothing(new_cluster: NewCluster):
    strace.require()
    cluster = new_cluster(executors=0)
    submissions = Submissions(cluster.client())
    submissions.wait_for_more()
    old = cluster.wait_leader()

    with strace.inject(cluster.pid(old), "pwrite64", "error=ENOSPC", wal_segments(cluster, old)):
        cluster.wait_leader(other_than=old)
        submissions.wait_for_more()
        eventually(lambda: cluster.status_of(old).disk == "full")

    eventually(lambda: cluster.status_of(old).disk == "ok")
    catch_up(cluster, old)
    eventually(lambda: "raft_disk_full" in cluster.log(old))
    assert_no_job_was_lost(cluster, submissions)


@pytest.mark.parametrize(
    ("call", "error", "words"),
    [
        ("pwrite64", "EIO", "Input/output error"),
        ("fdatasync", "EIO", "Input/output error"),
        ("fdatasync", "ENOSPC", "No space left on device"),
    ],
)
def test_a_master_exits_when_its_disk_fails_and_can_be_restarted(
    new_cluster: NewCluster, call: str, error: str, words: str
):
    strace.require()
    cluster = new_cluster(executors=0)
    submissions = Submissions(cluster.client())
    submissions.wait_for_more()
    old = cluster.wait_leader()

    with strace.inject(cluster.pid(old), call, f"error={error}:when=1", wal_segments(cluster, old)):
        assert cluster.wait(old) == 5
    cluster.wait_leader(other_than=old)
    submissions.wait_for_more()

    message = cluster.log(old).strip().splitlines()[-1]
    assert message.startswith(f"tiflow: error: data-dir = {cluster.data_dir(old)}: {words}"), message
    cluster.restart(old)
    catch_up(cluster, old)
    assert_no_job_was_lost(cluster, submissions)


def test_a_leader_whose_fsync_hangs_is_replaced_before_it_returns(new_cluster: NewCluster):
    strace.require()
    cluster = new_cluster(executors=0)
    submissions = Submissions(cluster.client())
    submissions.wait_for_more()
    old = cluster.wait_leader()

    with strace.inject(cluster.pid(old), "fdatasync", "delay_enter=60000000", wal_segments(cluster, old)):
        cluster.wait_leader(other_than=old)
        submissions.wait_for_more()
        eventually(lambda: "raft_disk_stalled" in cluster.log(old))

    catch_up(cluster, old)
    assert_no_job_was_lost(cluster, submissions)


def test_a_task_leaves_an_executor_whose_disk_hangs_and_the_executor_returns(tmp_path: Path):
    @tiflow.task
    def write_until_moved(marks: Path) -> int:
        while tiflow.current().attempt == 1:
            (marks / "hanging" / "scratch").write_text("data")
            (marks / "started").touch()
        return tiflow.current().attempt

    config = {"retention": {"disk-reserve": "1MiB"}}
    with closing(PowerCut(tmp_path, ["hanging"])) as disks, Cluster(1, 0) as cluster:
        cluster.add_executor("hanging", data_dir=tmp_path / "hanging" / "data", labels={"disk": "bad"}, config=config)
        with tiflow.connect(cluster.master_addrs) as client:
            job = write_until_moved.start(tmp_path)
            eventually((tmp_path / "started").exists, within_s=60)
            cluster.add_executor("healthy")
            with disks.frozen("hanging"):
                assert job.result(timeout=150) == 2

            start_command(client, ["true"], selectors=["disk=bad"]).result(timeout=100)
