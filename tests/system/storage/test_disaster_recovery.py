"""Restore a cluster after all masters have lost their disks: from the metadata database, and from a backup."""

import json
import re
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import tiflow
from tests.support.apps import write_app
from tests.support.calls import start_command, start_map
from tests.support.cluster import Cluster, channel_of, eventually, leader_overview
from tests.support.mysql import Server
from tests.support.verdicts import assert_verdict
from tests.system.storage.recovery import logs, lose_all_disks, metadata, restore
from tiflow import Job
from tiflow.errors import AlreadyExists, FailedPrecondition, NotFound
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.rpc import tiflow_pb2_grpc as rpc
from tiflow.spec.model import Command, JobSpec, Selector, TaskSpec

#: records in the first file that it runs, and waits for the second file
MARK = """
import os, sys, time
open(sys.argv[1], 'a').write('x')
while not os.path.exists(sys.argv[2]): time.sleep(0.05)
"""

SHOP = """
import os

@tiflow.task
def send(order):
    return order

@tiflow.workflow(limit=tiflow.Limit("per-order", concurrency=1, key="name"))
def payment(name):
    tiflow.signal("pay").result()
    return name, os.environ["BANK"], VERSION

@tiflow.workflow(env={"BANK": "north"})
def order(name):
    return payment.options(id=f"payment-{name}").submit(name).result()
"""

GREETING = """
@tiflow.task
def greet(book):
    with open(book, "a") as file:
        print("greeting", file=file)

@tiflow.workflow
def signup(book):
    job = greet.options(id="greeting").start(book)
    tiflow.signal("confirm").result()
    return job.id
"""

FAMILY = """
@tiflow.task
def write(book, line):
    with open(book, "a") as file:
        print(line, file=file)

@tiflow.workflow
def notify(book):
    write(book, "notified")

@tiflow.workflow
def price(book):
    write(book, "priced")
    return 7

@tiflow.workflow
def charge(book):
    notify.submit(book).result()
    return price.submit(book).result()

@tiflow.workflow
def listen(book):
    tiflow.signal("one").result()
    tiflow.signal("two").result()
    write(book, "heard")

@tiflow.workflow
def decline(book):
    tiflow.signal("card").result()
    write(book, tiflow.current().key)
    raise ValueError("declined")

@tiflow.workflow
def saga(book):
    job = decline.start(book)
    job.signal("card")
    write(book + ".between", "step")
    try:
        job.result()
    except ValueError:
        return tiflow.signal("ship").result()

@tiflow.workflow
def order(book, child):
    try:
        write.start(book, "started").result()
        if child == "start":
            value = price.start(book).result()
        elif child == "saga":
            return saga.options(id="inner").submit(book).result()
        elif child == "listen":
            listener = listen.options(id="listener").submit(book)
            tiflow.signal("one", 1, to=listener)
            tiflow.signal("two", 2, to="listener")
            value = listener.result()
            listener.cancel()
        else:
            value = {"notify": notify, "price": price, "charge": charge}[child].submit(book).result()
    except Exception:
        write(book, "refunded")
        raise
    tiflow.signal("ship").result()
    return value
"""


@pytest.mark.mysql
def test_a_new_cluster_restores_the_jobs_from_the_database(
    new_cluster: Callable[..., Cluster], own_server: Server, tmp_path: Path
):
    """It waits for the database, which is down at first."""
    own_server.start()
    url = own_server.create_database("disaster")
    config = {"keepalive-ttl": "3s", "keepalive-stretch-max": "0s"}
    cluster = new_cluster(masters=3, executors=1, slots=2, metadata_url=url, master_config=config)
    client = cluster.client()
    ran, go = tmp_path / "ran", tmp_path / "go"
    done = start_map(client, "operator:neg", [1, 2, 3], id="done")
    assert list(done.results()) == [-1, -2, -3]
    half = start_command(client, [sys.executable, "-c", MARK, str(ran), str(go)], id="half")
    eventually(ran.exists)
    was_paused = tmp_path / "was-paused"
    start_command(client, ["sh", "-c", f"until test -e {was_paused}; do sleep 0.05; done"], count=5, id="paused")
    client.job("paused").pause()
    was_paused.touch()
    eventually(lambda: client.job("paused").info().state == "paused")
    start_command(client, ["sleep", "600"], count=5, id="canceled")
    client.job("canceled").cancel()
    start_command(client, ["true"], id="gone")
    client.job("gone").wait(timeout=20)
    client.job("gone").delete()
    client.secrets.put("default/db", "password")
    client.start(JobSpec("secretive", TaskSpec(Command(("true",)), secrets={"DB": "default/db"}, resources={"x": 1})))
    lost_id = leader_overview(client).cluster_id
    eventually(lambda: metadata(client).state == "available" and metadata(client).behind == 0, within_s=30)

    lose_all_disks(cluster)
    own_server.kill()
    restore(cluster)
    eventually(lambda: "restore_delayed" in logs(cluster), within_s=30)
    own_server.start()

    eventually(lambda: "jobs_restored" in logs(cluster), within_s=30)
    eventually(lambda: leader_overview(client).metadata.state == "available", within_s=30)
    assert leader_overview(client).cluster_id != lost_id
    with pytest.raises(FailedPrecondition, match="has no results"):
        list(client.job("done").results())
    assert (client.job("done").info().uid, client.job("done").info().state) == (done.uid, "succeeded")
    assert client.admin.resume().missing_secrets == ("default/db",)
    assert client.job("half").info().uid == half.uid
    assert client.job("paused").info().state == "paused"
    with pytest.raises(NotFound):
        client.job("gone").info()
    cluster.wait_executors(1, within_s=30)
    eventually(lambda: len(ran.read_text()) == 2, within_s=40)
    go.write_text("")
    assert client.job("half").wait(timeout=40).state == "succeeded"
    assert len(ran.read_text()) == 2, "it ran exactly once more"
    assert client.job("canceled").wait(timeout=20).state == "canceled"
    client.job("paused").resume()
    assert client.job("paused").wait(timeout=20).state == "succeeded"
    kinds = [event.kind for event in client.job("half").history().events]
    assert kinds == ["submitted", "started", "restored", "started", "ended"]
    assert start_command(client, ["true"]).wait(timeout=20).state == "succeeded"

    leader = cluster.wait_leader()
    cluster.kill(leader)
    cluster.restart(leader)  # still with --restore-from-metadata
    cluster.wait_leader()
    assert client.job("half").info().state == "succeeded"
    eventually(lambda: metadata(client).state == "available" and metadata(client).behind == 0, within_s=30)


def test_after_a_rebuild_ids_stay_taken_and_nothing_runs_until_the_cluster_is_resumed(
    new_cluster: Callable[..., Cluster], tmp_path: Path
):
    config = {"keepalive-ttl": "3s", "keepalive-stretch-max": "0s"}
    cluster = new_cluster(masters=1, executors=1, metadata_url=f"sqlite:///{tmp_path}/db", master_config=config)
    client, book = cluster.client(), tmp_path / "book"

    def write(name: str, **options: Any) -> Job:
        return start_command(client, ["sh", "-c", f"echo {name} >> {book}"], id=name, **options)

    write("charge").wait(timeout=60)
    client.apps.deploy(write_app(tmp_path / "app", GREETING))
    signup = client.function("shop/signup").start(str(book))
    eventually(lambda: client.job("greeting").info().state == "succeeded", retry=(NotFound,), within_s=60)
    client.limits.set("mail", rate="1/m", paused=True)
    newsletter = write("newsletter", limit=tiflow.Limit("mail", rate="100/s"))
    eventually(lambda: metadata(client).state == "available" and metadata(client).behind == 0)
    lose_all_disks(cluster)
    restore(cluster)
    eventually(lambda: "jobs_restored" in logs(cluster))
    cluster.kill("m1")  # the next leader knows no more than the log
    cluster.restart("m1")
    cluster.wait_executors(1, within_s=30)

    with pytest.raises(AlreadyExists):
        start_command(client, ["true"], id="charge")
    new = write("new")
    assert "tiflow cluster resume" in new.info().waiting[0]
    assert "tiflow cluster resume" in cluster.cli("status").stdout
    assert not client.admin.diagnose().healthy
    assert_verdict(cluster, "critical", "cannot run tasks", "paused after a rebuild")
    client.apps.deploy(tmp_path / "app")
    refused = cluster.cli("cluster", "resume")
    assert (refused.returncode, "checkpoints" in refused.stdout, leader_overview(client).paused) == (2, True, True)

    cluster.cli("cluster", "resume", "--yes", check=True)
    new.wait(timeout=60)
    assert "limit mail is paused" in newsletter.info().waiting[0]
    client.admin.resume(limits=True)
    newsletter.wait(timeout=60)
    assert signup.info().state == "paused"
    signup.resume()
    signup.signal("confirm")
    assert signup.result(timeout=60) == "greeting"
    assert book.read_text().split() == ["charge", "greeting", "new", "newsletter"]


def test_after_a_rebuild_a_workflow_passes_an_ended_child_or_is_reported_with_a_remedy(
    new_cluster: Callable[..., Cluster], tmp_path: Path
):
    config = {"keepalive-ttl": "3s", "keepalive-stretch-max": "0s"}
    cluster = new_cluster(masters=1, executors=1, metadata_url=f"sqlite:///{tmp_path}/db", master_config=config)
    client = cluster.client()
    client.apps.deploy(write_app(tmp_path / "app", FAMILY))
    order = client.function("shop/order")
    names = "notify", "price", "charge", "start", "listen"
    saga = order.start(str(tmp_path / "saga"), "saga")
    runs = {name: order.options(id=name).start(str(tmp_path / name), name) for name in names}
    runs["inner"] = eventually(lambda: client.job("inner").info() and client.job("inner"), retry=(NotFound,))
    eventually(lambda: all("signal ship" in "".join(run.info().waiting) for run in runs.values()), within_s=60)
    eventually(lambda: metadata(client).state == "available" and metadata(client).behind == 0)
    lose_all_disks(cluster)
    restore(cluster)
    cluster.wait_executors(1, within_s=30)
    client.apps.deploy(tmp_path / "app")
    printed = cluster.cli("cluster", "resume", "--yes", check=True).stdout

    def finish(name: str) -> tuple[object, list[str]]:
        runs[name].signal("ship")
        return runs[name].result(timeout=60), (tmp_path / name).read_text().split()

    runs["notify"].resume()
    assert finish("notify") == (None, ["started", "notified"])
    runs["listen"].resume()
    assert finish("listen") == (None, ["started", "heard"])

    lost = client.admin.resume(dry_run=True).lost_children
    assert {name: len(children) for name, children in lost.items()} == {"price": 1, "charge": 2}
    assert lost["price"][0] in printed
    cluster.cli("job", "delete", *lost["charge"], check=True)
    assert list(client.admin.resume(dry_run=True).lost_children) == ["price"]
    runs["charge"].resume()
    assert finish("charge") == (7, ["started", "notified", "priced", "priced"])

    def follow_remedy(run: Job) -> None:
        eventually(lambda: "has lost the outcome" in "".join(run.info().waiting), within_s=60)
        run.resume()  # this alone repeats nothing
        eventually(lambda: run.info().state == "paused", within_s=60)
        (reason,) = run.info().waiting
        assert f"job {run.id} is paused: a rebuild has lost" in cluster.cli("status").stdout
        for command in re.findall("`tiflow (.*?)`", reason):
            cluster.cli(*command.split(), check=True)

    for name in ("price", "start"):
        runs[name].resume()
        follow_remedy(runs[name])
        assert finish(name) == (7, ["started", "priced", "priced"]), "a job that had succeeded causes no refund"

    saga.resume()
    follow_remedy(runs["inner"])
    runs["inner"].signal("ship", "shipped")
    assert saga.result(timeout=60) == "shipped"
    _, first_key, second_key = (tmp_path / "saga").read_text().split()
    assert first_key == second_key
    assert (tmp_path / "saga.between").read_text().split() == ["step", "step"], "once in each cluster"


@pytest.mark.parametrize("choice", ["refuse", "restore"])
def test_a_lost_data_directory_is_not_replaced_silently(
    new_cluster: Callable[..., Cluster], tmp_path: Path, choice: str
):
    database = tmp_path / "database"
    database.mkdir()
    config = {"metadata": {"on-lost-data": choice}}
    cluster = new_cluster(masters=1, executors=0, metadata_url=f"sqlite:///{database}/db", master_config=config)
    client = cluster.client()
    start_command(client, ["true"], id="waiting")
    eventually(lambda: metadata(client).state == "available" and metadata(client).behind == 0)

    lose_all_disks(cluster)
    away = database.rename(tmp_path / "away")  # after a reboot, the database may start later than the masters
    cluster.restart("m1")
    eventually(lambda: "_delayed" in logs(cluster))
    if choice == "refuse":
        assert metadata(client).state != "available", "the master answers without its database"
    else:
        assert "is still restoring jobs" in cluster.cli("raft", "status").stderr
    away.rename(database)

    if choice == "refuse":
        assert cluster.wait_exit("m1") != 0
        cluster.restart("m1")
        assert cluster.wait_exit("m1") != 0
        assert "has unfinished jobs of another cluster (1)" in logs(cluster)
        restore(cluster)
    eventually(lambda: "jobs_restored" in logs(cluster))
    assert not client.job("waiting").info().ended_at_ms


def test_after_a_rebuild_a_job_of_a_project_gets_its_data_and_keeps_its_result_and_follow_up(
    new_cluster: Callable[..., Cluster], tmp_path: Path
):
    config = {"keepalive-ttl": "3s", "keepalive-stretch-max": "0s", "data": {"lease": "2s"}}
    cluster = new_cluster(masters=1, executors=1, metadata_url=f"sqlite:///{tmp_path}/db", master_config=config)
    client, data = cluster.client(), bytes(range(256)) * 1_000
    cluster.cli("project", "set", "shop", check=True)
    start_map(client, bytes, [data], id="copy", project="shop", selectors=["later"])
    work = TaskSpec(Command(("true",)), selectors=(Selector("later", "exists"),))
    report = JobSpec("", TaskSpec(Command(("touch", str(tmp_path / "reported")))))
    client.start(JobSpec("work", work, project="shop", on_success=report))
    eventually(lambda: metadata(client).state == "available" and metadata(client).behind == 0)

    lose_all_disks(cluster)
    restore(cluster)
    eventually(lambda: "jobs_restored" in logs(cluster))
    cluster.wait_executors(1, within_s=30)
    cluster.add_executor("e2", labels={"later": "1"})
    client.admin.resume()

    assert list(client.job("shop:copy").results()) == [data]
    eventually((tmp_path / "reported").exists, within_s=30)


def test_after_a_rebuild_the_jobs_of_an_app_continue_when_it_is_deployed_again(
    new_cluster: Callable[..., Cluster], tmp_path: Path
):
    config = {"keepalive-stretch-max": "0s"}
    cluster = new_cluster(masters=1, executors=1, metadata_url=f"sqlite:///{tmp_path}/db", master_config=config)
    client = cluster.client()
    client.apps.deploy(write_app(tmp_path / "app", f"{SHOP}VERSION = 1"))
    for name in ("a", "b"):
        client.function("shop/order").options(id=name).start(name)
    client.function("shop/send").options(id="queued", selectors=["later"]).start(7)
    eventually(lambda: client.job("payment-a").info() and client.job("payment-b").info(), retry=(NotFound,))
    eventually(lambda: metadata(client).state == "available" and metadata(client).behind == 0)

    lose_all_disks(cluster)
    restore(cluster)
    eventually(lambda: "jobs_restored" in logs(cluster))
    cluster.add_executor("e2", labels={"later": "1"})
    cluster.wait_executors(2, within_s=30)
    with pytest.raises(FailedPrecondition, match="these apps would fail: shop;"):
        client.admin.resume()
    client.apps.deploy(write_app(tmp_path / "app", f"{SHOP}VERSION = 2"))
    assert set(client.admin.resume(limits=True).paused_workflows) == {"a", "b", "payment-a", "payment-b"}
    assert "job a is paused: its steps were lost" in cluster.cli("status").stdout

    client.job("a").resume()
    client.job("payment-a").signal("pay")
    assert client.job("a").result(timeout=120) == ("a", "north", 2), "an adopted child has its parent's version"
    client.job("payment-b").resume()
    client.job("payment-b").signal("pay")
    assert client.job("payment-b").result(timeout=120) == ("b", "north", 2), "a child can run before its parent"
    client.job("b").resume()
    assert client.job("b").result(timeout=120) == ("b", "north", 2)
    assert client.job("queued").result(timeout=120) == 7
    clone = client.start(from_job="payment-a")
    clone.signal("pay")
    assert clone.result(timeout=120) == ("a", "north", 2), "the clone of a child has no parent either"


def test_a_backup_of_a_running_cluster_is_restored_as_another_cluster(
    new_cluster: Callable[..., Cluster], tmp_path: Path
):
    one = new_cluster(masters=3, executors=1)
    client = one.client()
    start_map(client, "operator:neg", [1, 2], id="done").wait(timeout=20)
    start_command(client, ["sleep", "600"], count=2, id="running")
    eventually(lambda: client.job("running").info().running)
    file = str(tmp_path / "online.backup")
    follower = next(name for name in one.masters if name != one.wait_leader())
    asked = one.addresses[follower]
    shown = one.cli("cluster", "backup", file, "--master-addrs", asked, "--json", check=True).stdout
    again = one.cli("cluster", "backup", file)
    assert (again.returncode, "choose another file" in again.stderr) == (4, True)
    start_command(client, ["true"], id="later")
    assert json.loads(shown)["jobs"] == 2
    assert Path(file).stat().st_mode & 0o777 == 0o600
    assert {one.data_dir(name).stat().st_mode & 0o777 for name in ("m1", "e1")} == {0o700}

    two = Cluster(masters=1, executors=0)
    for name, address in two.addresses.items():
        where = ["--data-dir", str(two.data_dir(name)), "--advertise-addr", address, "--peers", two.master_addrs]
        two.cli("cluster", "restore", file, *where, check=True)
    with two:
        clone = two.client()
        assert leader_overview(clone).cluster_id != leader_overview(client).cluster_id
        assert list(clone.job("done").results()) == [-1, -2]
        with pytest.raises(NotFound):
            clone.job("later").info()
        assert clone.job("running").info().uid == client.job("running").info().uid
        # the executor of the first cluster is not affected
        assert [(executor.state, executor.running) for executor in client.admin.executors()] == [("alive", 1)]
        assert_foreign_executors_are_refused(two.master_addrs)
        assert "stray" not in [executor.name for executor in clone.admin.executors()]
        two.add_executor("e9")
        clone.job("running").cancel()
        assert start_command(clone, ["true"], id="new").wait(timeout=30).state == "succeeded"
    assert client.job("running").info().state == "running"
    client.job("running").cancel()
    client.job("running").wait(timeout=20)


def assert_foreign_executors_are_refused(address: str) -> None:
    hello = pb.Hello(uid="u", boot_id="b", name="stray", address="127.0.0.1:1", slots=1, cluster_id="other")
    with channel_of("executor", address) as channel:
        for incarnation, gone in ((0, False), (7, False), (7, True)):
            hello.incarnation, hello.gone = incarnation, gone
            answer = next(rpc.SessionsStub(channel).Session(iter([pb.ExecutorMessage(hello=hello)]), timeout=60))
            assert answer.WhichOneof("body") == "refused"
            assert "the executor belongs to other" in answer.refused.reason
