"""Backups contain the code and data of all jobs and schedules, or they name what would be lost."""

import json
import os
import shutil
import signal
from collections.abc import Callable
from http.client import IncompleteRead
from pathlib import Path
from typing import Any

import pytest

import tiflow
from tests.support import stores
from tests.support.apps import write_app
from tests.support.calls import start_command, start_map
from tests.support.cluster import Cluster, eventually, leader_overview
from tests.system.rest.downloads import get
from tiflow.security.certificates import Authority, create_authority

pytestmark = pytest.mark.tier(2)

SHOP = """
import hashlib, os, pathlib, threading, tiflow
PADDING = {padding!r}

@tiflow.task
def large():
    return os.urandom(1_500_000)

@tiflow.task
def charge(name, data):
    with open({ledger!r}, "a") as file:
        print(name, tiflow.current().key, hashlib.sha256(data).hexdigest(), os.environ["CARD"], file=file)

@tiflow.workflow
def catalog():
    return large()

@tiflow.workflow
def payment(name, data):
    tiflow.signal("pay").result()
    charge(name, data)

@tiflow.workflow
def shipment(name):
    charge(name, b"")

@tiflow.workflow(secrets={{"CARD": "default/card"}})
def order(name, argument):
    value = large() + catalog.submit().result()
    payment.options(id=f"payment-{{name}}").submit(f"{{name}}/payment", value + argument).result()
    shipment.submit(f"{{name}}/shipment").result()
    charge.submit(f"{{name}}/order", value).result()

@tiflow.task
def migrate():
    if row := tiflow.current().checkpoint:
        tiflow.publish("state", "resumed")
        return row
    tiflow.current().save(7)
    tiflow.publish("state", "saved")
    threading.Event().wait()

@tiflow.workflow
def migration():
    return migrate()

@tiflow.workflow(cron="@yearly")
def report():
    return pathlib.Path("report.txt").read_text()
"""


def run(cluster: Cluster, *args: object) -> tuple[int, dict[str, Any]]:
    done = cluster.cli(*map(str, args), "--json")
    assert done.stdout, done.stderr
    return done.returncode, json.loads(done.stdout)


def restore(cluster: Cluster, name: str, *args: object) -> tuple[int, dict[str, Any]]:
    where = ["--data-dir", cluster.data_dir(name), "--advertise-addr", cluster.addresses[name]]
    return run(cluster, "cluster", "restore", *args, *where, "--peers", cluster.master_addrs)


def named(report: dict[str, Any], key: str = "missing") -> set[str]:
    assert all(one["reason"] and one["remedy"] for one in report[key])
    return {f"{one['kind']} {one['name']}" for one in report[key]}


def blob_files(cluster: Cluster, name: str) -> list[Path]:
    return [path for path in stores.blobs(cluster, name) if len(path.name) == 64]


def test_every_job_finishes_with_the_same_keys_after_all_machines_are_destroyed(
    new_cluster: Callable[..., Cluster], tmp_path: Path
):
    old = new_cluster(masters=1, executors=1, slots=5)
    client, checkout, ledger, backup = old.client(), tmp_path / "checkout", tmp_path / "ledger", tmp_path / "backup"
    checkout.mkdir()
    write_app(checkout, SHOP.format(padding=os.urandom(6_000).hex(), ledger=str(ledger)))
    (checkout / "report.txt").write_text("all is well")
    client.secrets.put("default/card", "4242")
    old.cli("deploy", str(checkout), check=True)
    client.function("shop/order").options(id="a").start("a", os.urandom(200_000))
    eventually(
        lambda: any("signal pay" in one for one in client.job("payment-a").info().waiting), retry=(tiflow.NotFound,)
    )
    items = [os.urandom(100).hex() for _ in range(400)]
    start_map(client, "builtins:len", items, id="items", selectors=["new"])
    start_map(client, "builtins:bytes", [100_000], id="ended").wait(timeout=60)
    for name in ("migrate", "migration"):
        client.function(f"shop/{name}").options(id=name).start().get("state", timeout=60)
    old.cli("cluster", "backup", str(backup), check=True)
    shutil.copytree(old.data_dir("m1") / "secret-keys", tmp_path / "keys/secret-keys")
    client.job("payment-a").signal("pay")
    client.job("a").result()
    charged = ledger.read_text().splitlines()

    old.kill_host("e1")
    old.kill("m1")
    for directory in (old.data_dir("e1"), old.data_dir("m1"), checkout):
        shutil.rmtree(directory)
    ledger.unlink()

    new = Cluster(masters=3, executors=0, slots=3)
    needs_key = {"job a", "job payment-a", "app shop", "secret default/card"}
    code, report = run(new, "cluster", "backup", "--verify", backup)
    assert (code, named(report), named(report, "notes")) == (0, set(), {"secret default/card"})
    code, report = restore(new, "m1", backup)
    assert (code, named(report), new.data_dir("m1").exists()) == (5, needs_key, False)
    for name in new.masters:
        assert restore(new, name, backup, "--keys", tmp_path / "keys")[1]["result"] == "ok"
    client = new_cluster(new).client()
    new.add_executor("e9", labels={"new": "yes"})
    client.job("payment-a").signal("pay")

    assert client.job("a").wait(timeout=60).state == "succeeded"
    assert len({line.split()[1] for line in charged}) == 3
    assert ledger.read_text().splitlines() == charged
    assert list(client.job("items").results()) == [200] * 400
    for name in ("migrate", "migration"):
        assert client.job(name).result(60) == 7
        assert list(client.job(name).follow("state")) == ["saved", "resumed"]
    assert client.function("shop/report").start().result() == "all is well"
    assert list(client.job("ended").results()) == [bytes(100_000)]


def test_the_newest_copy_of_the_keys_opens_all_backups(new_cluster: Callable[..., Cluster], tmp_path: Path):
    old = new_cluster(masters=1, executors=0)
    keys, backup = old.data_dir("m1") / "secret-keys", tmp_path / "backup"
    eventually(lambda: any(keys.glob("[0-9a-f]*")))
    shutil.copytree(keys, tmp_path / "before-the-first-secret/secret-keys")
    old.client().secrets.put("default/card", "4242")
    old.cli("cluster", "backup", str(backup), check=True)
    old.cli("secret", "rotate-key", check=True)
    shutil.copytree(keys, tmp_path / "after-the-rotation/secret-keys")
    old.cli("cluster", "backup", str(tmp_path / "newer"), check=True)

    def lacks_key(file: Path, copy: str) -> bool:
        return "secret default/card" in named(
            run(old, "cluster", "backup", "--verify", file, "--keys", tmp_path / copy)[1]
        )

    assert not lacks_key(backup, "before-the-first-secret")
    assert lacks_key(tmp_path / "newer", "before-the-first-secret")  # a leaked key is useless from now on
    assert not lacks_key(tmp_path / "newer", "after-the-rotation")
    new = Cluster(masters=1, executors=0)
    assert restore(new, "m1", backup, "--keys", tmp_path / "after-the-rotation")[1]["result"] == "ok"
    client = new_cluster(new).client()
    eventually(lambda: client.secrets.list()[0].has_key)


def test_a_backup_has_the_data_of_archived_jobs_or_fails(new_cluster: Callable[..., Cluster], tmp_path: Path):
    old = new_cluster(masters=1, executors=1, master_config={"metadata": {"retention": "1s"}})
    client, fixed, argument = old.client(), tmp_path / "fixed", os.urandom(300_000)

    @tiflow.task
    def measure(data: bytes) -> int:
        return len(data + fixed.read_bytes())

    start_map(client, "builtins:bytes", [100_000], id="report").wait(timeout=60)
    assert start_map(client, measure, [argument], id="failed", retries=0).wait(timeout=60).state == "failed"
    eventually(lambda: leader_overview(client).archived == 2)
    whole, partial = tmp_path / "whole", tmp_path / "partial"
    code, report = run(old, "cluster", "backup", whole)
    assert (code, report["result"], report["notes"]) == (0, "ok", [])

    for path in (*blob_files(old, "m1"), *blob_files(old, "e1")):
        if path.stat().st_size < len(argument):
            path.unlink()
    new = Cluster(masters=1, executors=1)
    outcomes = run(old, "cluster", "backup", partial), run(new, "cluster", "backup", "--verify", partial)
    outcomes += (restore(new, "m1", partial),)
    assert [code for code, _ in outcomes] == [1, 1, 5]
    assert all("job report" in named(report) for _, report in outcomes)
    with pytest.raises((AssertionError, IncompleteRead)):  # an error status, or a download that breaks off
        get(old, "cluster/backup")

    assert restore(new, "m1", whole)[0] == 0
    client = new_cluster(new).client()
    assert list(client.job("report").results()) == [bytes(100_000)]
    fixed.touch()
    client.job("failed").retry()
    assert list(client.job("failed").results()) == [len(argument)]


def test_a_move_keeps_the_blobs_of_masters_and_executors_or_is_refused(
    new_cluster: Callable[..., Cluster], tmp_path: Path
):
    old = new_cluster(masters=1, executors=1, tls=True)
    client = old.client()
    start_map(client, "builtins:len", [os.urandom(700_000)], id="on-master", selectors=["new"])
    (on_master,) = blob_files(old, "m1")
    start_map(client, "builtins:len", [os.urandom(1_300_000)], id="on-executor", selectors=["new"])
    old.kill("m1", signal.SIGTERM)
    (on_executor,) = (path for path in blob_files(old, "m1") if path != on_master)
    on_executor.write_bytes(bytes(on_executor.stat().st_size))
    next(path for path in blob_files(old, "e1") if path.name == on_master.name).unlink()

    certificate = ["--ca-path", "certificates/ca.pem", "--cert-path", "certificates/m1.pem"]
    certificate += ["--key-path", "certificates/m1-key.pem"]
    whole, partial = tmp_path / "whole", tmp_path / "partial"
    assert run(old, "cluster", "backup", "--offline", old.data_dir("m1"), whole, *certificate)[1]["result"] == "ok"
    old.kill_host("e1")
    assert named(run(old, "cluster", "backup", "--offline", old.data_dir("m1"), partial, *certificate)[1]) == {
        "job on-executor"
    }
    from_disk = run(
        old,
        "cluster",
        "backup",
        "--offline",
        old.data_dir("m1"),
        tmp_path / "disk",
        "--executor-dir",
        old.data_dir("e1"),
    )
    assert from_disk[1]["result"] == "ok"

    new = Cluster(masters=1, executors=0)
    for code, expected in ((1, run(new, "cluster", "backup", "--verify", partial)), (5, restore(new, "m1", partial))):
        assert (expected[0], named(expected[1])) == (code, {"job on-executor"})
    assert restore(new, "m1", partial, "--data-from", whole)[1]["result"] == "ok"
    client = new_cluster(new).client()
    new.add_executor("e9", labels={"new": "yes"})
    for job, size in (("on-master", 700_000), ("on-executor", 1_300_000)):
        assert list(client.job(job).results()) == [size]


def test_a_move_keeps_the_results_of_ended_jobs_or_is_refused(new_cluster: Callable[..., Cluster], tmp_path: Path):
    old = new_cluster(masters=1, executors=1)
    start_map(old.client(), "builtins:bytes", [100_000], id="ended").wait(timeout=60)
    old.kill("m1", signal.SIGTERM)
    for path in blob_files(old, "m1"):  # as if another master had the copy
        path.unlink()
    whole, partial = tmp_path / "whole", tmp_path / "partial"
    assert run(old, "cluster", "backup", "--offline", old.data_dir("m1"), whole)[1]["result"] == "ok"
    old.kill_host("e1")
    code, report = run(old, "cluster", "backup", "--offline", old.data_dir("m1"), partial)
    assert (code, report["result"], named(report)) == (1, "incomplete", {"job ended"})

    new = Cluster(masters=1, executors=0)
    for code, expected in ((1, run(new, "cluster", "backup", "--verify", partial)), (5, restore(new, "m1", partial))):
        assert (expected[0], named(expected[1])) == (code, {"job ended"})
    assert restore(new, "m1", partial, whole)[1]["result"] == "ok"
    assert list(new_cluster(new).client().job("ended").results()) == [bytes(100_000)]


def test_a_restore_is_refused_without_the_ca_that_the_masters_had(
    new_cluster: Callable[..., Cluster], tmp_path: Path
):
    cluster = new_cluster(masters=1, executors=0)
    cluster.wait_leader()
    cluster.kill("m1", signal.SIGTERM)
    own, backup = cluster.data_dir("m1"), tmp_path / "backup"
    for directory in (own, tmp_path / "other", tmp_path / "successor"):
        create_authority(directory / "tls", days=1)
    Authority.in_directory(tmp_path / "successor/tls").succeed(Authority.in_directory(own / "tls"))
    create_authority(tmp_path / "newest/tls", days=1)
    Authority.in_directory(tmp_path / "successor/tls").drop_predecessor()
    Authority.in_directory(tmp_path / "newest/tls").succeed(Authority.in_directory(tmp_path / "successor/tls"))
    cluster.cli("cluster", "backup", "--offline", str(own), str(backup), check=True)

    def outcome(keys: Path) -> tuple[int, list[str]]:
        where = "--data-dir", tmp_path / f"with-{keys.name}", "--advertise-addr", "127.0.0.1:1"
        code, report = run(cluster, "cluster", "restore", backup, *where, "--keys", keys)
        return code, [one["kind"] for one in report["missing"]]

    assert outcome(tmp_path) == outcome(tmp_path / "other") == (5, ["cluster"])
    assert outcome(own) == outcome(tmp_path / "successor") == outcome(tmp_path / "newest") == (0, [])


def test_incomplete_scheduled_backups_are_reported_and_leave_the_last_complete_one(
    new_cluster: Callable[..., Cluster], tmp_path: Path
):
    directory = tmp_path / "backups"
    config = {"backup": {"to": str(directory), "every": "1s", "keep": 1}}
    cluster = new_cluster(masters=1, executors=1, master_config=config)
    client = cluster.client()
    argv = ["sh", "-c", "touch out; exit {index}"]  # the second task waits for its retry, so the job does not end
    job = start_command(client, argv, id="rerun", count=2, outputs=["out"], retries=1, backoff="1h")
    eventually(lambda: job.info().tasks.succeeded)
    eventually(lambda: leader_overview(client).metadata.backup_at_ms)  # a complete backup, before any data is lost
    start_map(client, "builtins:len", [os.urandom(200_000)], id="lost", selectors=["nowhere"])
    for path in (*blob_files(cluster, "m1"), *blob_files(cluster, "e1")):
        path.unlink()

    eventually(lambda: "lacks data" in leader_overview(client).metadata.backup_error)
    seen = set(directory.glob("*.incomplete.backup"))
    eventually(lambda: seen.isdisjoint(directory.iterdir()))
    cluster.kill("m1")
    assert len([path for path in directory.glob("*.backup") if "incomplete" not in path.name]) == 1
    code, report = run(cluster, "cluster", "backup", "--verify", directory)
    assert (code, named(report), named(report, "notes")) == (1, {"job lost"}, {"job rerun"})
    assert named(restore(cluster, "m1", directory)[1]) == {"job lost"}


def test_status_reports_a_bucket_that_tasks_can_read(new_cluster: Callable[..., Cluster]):
    cluster = new_cluster(masters=1, executors=1)
    client, (name,) = cluster.client(), cluster.masters
    with (cluster.directory / f"{name}.toml").open("a") as file:
        file.write('\n[backup]\nto = "s3://bucket/tiflow"\n')
    # The bucket is in memory, so nothing asks a cloud for credentials.
    fake = (
        "import os, fsspec, fsspec.implementations.memory as m; os.environ['HOME'] = '/nonexistent'; "
        "fsspec.register_implementation('s3', m.MemoryFileSystem, clobber=True)"
    )
    for key in ("", "own"):
        cluster.kill(name)
        cluster.patch(name, f"{fake}; os.environ['AWS_ACCESS_KEY_ID'] = {key!r}")
        cluster.restart(name)
        eventually(lambda: leader_overview(client).metadata.backup_file, within_s=60)
        client.start({"argv": ["true"]}).wait()
        assert any("cloud role" in alert.text for alert in client.admin.overview().alerts) == (not key)


def test_the_newest_backup_and_its_outcome_survive_the_leader(new_cluster: Callable[..., Cluster], tmp_path: Path):
    cluster = new_cluster(masters=3, executors=0)
    client = cluster.client()
    start_map(client, "builtins:len", [os.urandom(2_500_000)])  # the copies need several parts
    for name in cluster.masters:
        cluster.kill(name)
    for name in cluster.masters:
        # The path is the same for all masters, but leads to separate directories, as on separate machines.
        (tmp_path / name).mkdir()
        with (cluster.directory / f"{name}.toml").open("a") as file:
            file.write('\n[backup]\nto = "~/backups"\n')
        quick = "from tiflow.master.backups import scheduled_backups as s; s.RETRY_S = s.REST_FACTOR = 0.1"
        cluster.patch(name, f"import os; os.environ['HOME'] = '{tmp_path / name}'; {quick}")
        cluster.restart(name)
    eventually(lambda: len(leader_overview(client).metadata.backup_masters) == 3, within_s=60)
    first, leader = leader_overview(client).metadata, cluster.wait_leader()

    cluster.kill(leader)
    shutil.rmtree(tmp_path / leader)
    eventually(lambda: len(leader_overview(client).metadata.backup_masters) == 2, within_s=60)

    second = leader_overview(client).metadata
    assert (second.backup_at_ms, second.backup_file, second.backup_error) == (
        first.backup_at_ms,
        first.backup_file,
        "",
    )
    for name in set(cluster.masters) - {leader}:
        code, report = run(cluster, "cluster", "backup", "--verify", tmp_path / name / "backups")
        assert (code, report["jobs"], report["file"]) == (0, 1, Path(first.backup_file).name)

    [follower] = set(cluster.masters) - {leader, cluster.wait_leader()}
    cluster.pause(follower)
    shutil.rmtree(tmp_path / follower)
    (tmp_path / follower).touch()
    cluster.resume(follower)
    eventually(lambda: leader_overview(client).metadata.backup_error, within_s=60)


def test_a_backup_counts_delayed_calls_and_has_no_secret_that_is_the_default_of_a_parameter(
    new_cluster: Callable[..., Cluster], tmp_path: Path
):
    code = """
import os

@tiflow.task(limit=tiflow.Limit("per-bank", concurrency=1, key="bank"))
def charge(bank="north", card=os.environ["CARD"]):
    pass
"""
    cluster = new_cluster(masters=1, executors=1)
    client, backup = cluster.client(), tmp_path / "backup"
    client.secrets.put("default/card", "hunter2-hunter2")
    client.apps.deploy(write_app(tmp_path / "app", code, settings='secrets = { CARD = "default/card" }'))
    for _ in range(25):
        client.function("shop/charge").options(delay="1h").start()

    _, report = run(cluster, "cluster", "backup", backup)

    assert (report["jobs"], b"hunter2-hunter2" in backup.read_bytes()) == (25, False)
    assert named(report, "notes") == {"secret default/card"}
