"""Archived jobs on masters without a database: failures and backups."""

import json
import os
import shutil
import zipfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import tiflow
from tests.support.calls import start_command, start_map
from tests.support.cluster import Cluster, eventually, leader_overview
from tiflow.master.backups import backup_file
from tiflow.sched.actions.calls import NOTES_KEPT

ARCHIVE_AT_ONCE = {"metadata": {"retention": "0s"}}
LARGE = os.urandom(1_500_000)
#: a master that misses a few entries needs a snapshot
SHORT_LOG = """
import functools, tiflow.raft.node as node
node.RaftLimits = functools.partial(node.RaftLimits, kept_entries=0)
"""
#: each backup breaks after its first parts
FAILING = """
import tiflow, tiflow.master.backups.backup_file as backup
def fail(*_): raise tiflow.errors.Unavailable("no answer")
backup.page_parts = fail
"""


def add_job(client: tiflow.Client, id: str) -> None:
    """Submit a job that never starts, with more events than a job keeps."""
    start_command(client, ["true"], id=id, selectors=["nowhere"])
    for _ in range(35):
        client.job(id).pause()
        client.job(id).resume()


def fill(client: tiflow.Client) -> None:
    for id in ("active", "archived", "deleted"):
        add_job(client, id)
    client.job("archived").cancel()
    client.job("deleted").cancel()
    start_map(client, "builtins:len", [LARGE, os.urandom(1_500_000)], id="results").wait()
    eventually(lambda: leader_overview(client).pruned == 3)


def contents(client: tiflow.Client) -> dict[str, Any]:
    """Return what a user can read."""
    found: dict[str, Any] = {"values": list(client.job("results").results())}
    for job in client.jobs():
        found[job.id] = client.job(job.id).info().state, list(client.job(job.id).history().events)
    return found


def lead(cluster: Cluster, client: tiflow.Client, name: str) -> None:
    """Make a master the leader when it has everything."""
    index = cluster.status()[cluster.wait_leader()].applied_index
    eventually(lambda: (one := cluster.status().get(name)) and one.applied_index >= index and not one.learner)
    eventually(lambda: not cluster.status()[name].missing)
    if cluster.wait_leader() != name:
        client.admin.transfer_leadership(name)


def test_the_history_survives_the_loss_of_each_disk(new_cluster):
    patches = dict.fromkeys(("m1", "m2", "m3"), SHORT_LOG)
    cluster = new_cluster(executors=1, master_config=ARCHIVE_AT_ONCE, patches=patches, tls=True)
    client = cluster.client()
    fill(client)
    cluster.kill("m1")
    client.job("deleted").delete()
    expected = contents(client)
    assert sorted(expected) == ["active", "archived", "results", "values"]
    assert len(expected["archived"][1]) > NOTES_KEPT

    client.admin.raft_snapshot()
    cluster.restart("m1")  # it lags
    lead(cluster, client, "m1")
    assert "raft_snapshot_installed" in cluster.log("m1")
    assert contents(client) == expected

    cluster.kill("m2")
    shutil.rmtree(cluster.data_dir("m2"))
    cluster.restart("m2")
    lead(cluster, client, "m2")
    assert contents(client) == expected

    cluster.kill("m3")
    for path in (cluster.data_dir("m3") / "raft").glob("archive.db*"):
        path.write_bytes(b"damaged" * 1_000)
    cluster.restart("m3")
    lead(cluster, client, "m3")
    cluster.kill("m1")
    assert contents(client) == expected


def test_backups_contain_the_history(new_cluster, tmp_path):
    scheduled = tmp_path / "scheduled"
    config = ARCHIVE_AT_ONCE | {"backup": {"to": f"file://{scheduled}", "every": "1s", "keep": 2}}
    cluster = new_cluster(masters=1, executors=1, master_config=config)
    client = cluster.client()
    first = eventually(lambda: next(scheduled.glob("*.backup"), None))
    fill(client)
    client.job("deleted").delete()
    expected = contents(client)
    cluster.cli("cluster", "backup", str(tmp_path / "online"))
    eventually(lambda: not first.exists() and len(list(scheduled.glob("*.backup"))) == 2)
    now_ms = client.admin.raft_status()[0].clock_at_ms
    eventually(lambda: leader_overview(client).metadata.backup_at_ms > now_ms)
    cluster.kill_host("e1")
    cluster.kill("m1")
    cluster.cli("cluster", "backup", "--offline", str(cluster.data_dir("m1")), str(tmp_path / "offline"))

    verified = json.loads(cluster.cli("cluster", "backup", "--verify", str(scheduled), "--json").stdout)
    assert (verified["result"], verified["jobs"], verified["archived_jobs"]) == ("ok", 1, 2)
    address = cluster.addresses["m1"]
    for source in (tmp_path / "offline", tmp_path / "online"):
        shutil.rmtree(cluster.data_dir("m1"))
        own = "--data-dir", str(cluster.data_dir("m1")), "--advertise-addr", address, "--peers", address
        cluster.cli("cluster", "restore", str(source), *own)
        cluster.restart("m1")
        assert contents(client) == expected
        cluster.kill("m1")

    for number, damaged in enumerate(damaged_copies(tmp_path / "online")):
        try:
            restored, _ = backup_file.verify(damaged, tmp_path / f"scratch-{number}")
        except tiflow.TiflowError as error:
            assert damaged.name in str(error)  # noqa: PT017  a missing member is reported without an error
        else:
            assert not restored.findings.is_complete


def add_archived_job(client: tiflow.Client) -> None:
    start_command(client, ["true"], selectors=["nowhere"]).cancel()
    eventually(lambda: leader_overview(client).pruned == 1)


def test_damaged_files_do_not_prevent_a_backup_of_the_rest(new_cluster, tmp_path):
    cluster = new_cluster(masters=1, executors=0, master_config=ARCHIVE_AT_ONCE)
    client, directory = cluster.client(), cluster.data_dir("m1")
    add_job(client, "active")
    add_archived_job(client)
    client.admin.raft_snapshot()

    cluster.kill("m1")
    for path in directory.glob("raft/archive.db*"):
        path.write_bytes(b"damaged" * 1_000)
    assert (
        "archived jobs;"
        in cluster.cli("cluster", "backup", "--offline", str(directory), str(tmp_path / "offline")).stderr
    )
    shutil.rmtree(directory)
    address = cluster.addresses["m1"]
    own = "--data-dir", str(directory), "--advertise-addr", address, "--peers", address
    refused = cluster.cli("cluster", "restore", str(tmp_path / "offline"), *own)
    assert "use --allow-loss" in refused.stderr
    assert (
        "without up to" in cluster.cli("cluster", "restore", str(tmp_path / "offline"), *own, "--allow-loss").stdout
    )
    cluster.restart("m1")
    assert client.job("active").info().state == "waiting"


def test_a_backup_that_breaks_ends_with_an_error(new_cluster):
    cluster = new_cluster(masters=1, executors=0, master_config=ARCHIVE_AT_ONCE, patches={"m1": FAILING})
    add_archived_job(cluster.client())

    with pytest.raises(tiflow.errors.Unavailable):
        sum(map(len, cluster.client(timeout=1).admin.backup()))


def damaged_copies(path: Path) -> Iterator[Path]:
    """Yield a backup without each of its members, with a changed byte, and cut off."""
    copy, data = path.with_name("damaged"), path.read_bytes()
    with zipfile.ZipFile(path) as whole:
        for missing in whole.namelist():
            with zipfile.ZipFile(copy, "w") as part:
                for name in set(whole.namelist()) - {missing}:
                    part.writestr(name, whole.read(name))
            yield copy
        largest = max(whole.infolist(), key=lambda one: one.compress_size)
    at = largest.header_offset + largest.compress_size  # near the end of its data, which follows a short header
    for content in (data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :], data[:-100]):
        copy.write_bytes(content)
        yield copy
