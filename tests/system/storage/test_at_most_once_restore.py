"""A call with `at_most_once` that is waiting in a backup or in the database."""

import shutil
from collections.abc import Callable
from pathlib import Path
from signal import SIGTERM

import pytest

from tests.support.apps import write_app
from tests.support.cluster import Cluster, eventually, leader_overview
from tiflow.errors import TaskFailed

APP = """
@tiflow.task(at_most_once=True)
def send(book):
    with open(book, "a") as file:
        print("sent", file=file)

@tiflow.task
def confirm(sent):
    return "confirmed"
"""


def retry_failed(cluster: Cluster) -> None:
    for job_id in ("sms", "confirmation"):
        with pytest.raises(TaskFailed, match="restored or rebuilt"):
            cluster.client().job(job_id).result(timeout=120)
    cluster.cli("job", "retry", "--all", "--error", "restored or rebuilt", "--yes", check=True)


@pytest.mark.parametrize("recovery", ["restore", "rebuild", "move"])
def test_the_call_fails_until_it_is_retried_unless_the_cluster_has_only_moved(
    new_cluster: Callable[..., Cluster], tmp_path: Path, recovery: str
):
    config = {}
    if recovery == "rebuild":
        config["metadata"] = {"url": f"sqlite:///{tmp_path}/db", "on-lost-data": "restore"}
    cluster = new_cluster(masters=1, executors=1, master_config=config)
    client, data_dir, address = cluster.client(), str(cluster.data_dir("m1")), cluster.master_addrs
    app, book, backup = write_app(tmp_path / "app", APP), tmp_path / "book", str(tmp_path / "backup")
    client.apps.deploy(app)
    client.admin.drain("e1")
    sms = client.function("shop/send").options(id="sms").start(str(book))
    client.function("shop/confirm").options(id="confirmation").start(sms)

    if recovery == "restore":
        cluster.cli("cluster", "backup", backup, check=True)
    elif recovery == "rebuild":
        eventually(lambda: leader_overview(client).metadata.state == "available")
        eventually(lambda: leader_overview(client).metadata.behind == 0)
    cluster.kill("e1", SIGTERM)
    cluster.kill("m1", SIGTERM)
    if recovery == "move":
        cluster.cli("cluster", "backup", "--offline", data_dir, backup, check=True)
    shutil.rmtree(data_dir)
    if recovery != "rebuild":
        place = "--data-dir", data_dir, "--advertise-addr", address, "--peers", address
        cluster.cli("cluster", "restore", backup, *place, check=True)
    cluster.restart("m1")
    if recovery == "restore":
        retry_failed(cluster)
    cluster.restart("e1")
    eventually(lambda: cluster.log("e1").count("executor_registered") >= 2, within_s=60)
    client = cluster.client()
    cluster.cli("executor", "drain", "e1", "--undo", check=True)
    if recovery == "rebuild":
        client.apps.deploy(app)
        retry_failed(cluster)
        client.admin.resume()

    assert client.job("confirmation").result(timeout=120) == "confirmed"
    assert book.read_text() == "sent\n"
