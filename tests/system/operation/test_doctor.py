"""`tiflow doctor`, and the commands that show and drain executors."""

import json
import tarfile
from pathlib import Path

import pytest

import tiflow
from tests.support.calls import start_command
from tests.support.cluster import Cluster, eventually
from tests.support.ports import free_ports
from tiflow.cli.main import main


def found(diagnosis: tiflow.types.Diagnosis) -> set[tuple[str, str]]:
    return {(alert.level, alert.topic) for alert in diagnosis.alerts}


def unpack(path: Path) -> dict[str, str]:
    with tarfile.open(path) as archive:
        return {one.name.partition("/")[2]: archive.extractfile(one).read().decode() for one in archive}


@pytest.mark.tier(3)
def test_a_cluster_is_diagnosed_until_its_last_master_is_gone(new_cluster, tmp_path: Path, monkeypatch):
    cluster: Cluster = new_cluster(
        executors=2,
        tls=True,
        master_config={"results": {"store": "s3://key:planted/store@bucket/results?signature=planted-query"}},
        executor_config={"env": {"OF_EXECUTOR": "planted-in-settings"}},
    )
    client, bundle = cluster.client(), tmp_path / "report.tar.gz"
    token = client.tokens.create("ann", "viewer")
    client.secrets.put("default/key", "planted-secret")
    leak = ["sh", "-c", "echo $OF_JOB $OF_EXECUTOR >&2; exit 3", "planted-argument"]
    job = start_command(
        client,
        leak,
        env={"OF_JOB": "planted-env"},
        retries=0,
        id="leaks",
        labels={"db_password": "planted-label"},
    )
    assert "planted-env" in eventually(lambda: (info := job.info()).ended and info.error)

    def diagnose(client: tiflow.Client, masters: int) -> tiflow.types.Diagnosis:
        """Repeat it if a master was too slow, on a busy machine."""
        return eventually(
            lambda: len((one := client.admin.diagnose(bundle=str(bundle))).reached) == masters and one, 30
        )

    for name, value in cluster.client_environment().items():
        monkeypatch.setenv(name, value)
    eventually(lambda: main(["doctor"]) == 0, 30)
    diagnosis = eventually(lambda: (one := diagnose(client, 3)).healthy and not one.missing and one, 30)
    files = unpack(bundle)
    assert diagnosis.alerts == client.admin.overview().alerts
    assert found(diagnosis) == {("warning", "failed")}
    assert bundle.stat().st_mode & 0o777 == 0o600
    assert (files["missing.txt"], json.loads(files["jobs.json"])[0]["id"]) == ("", "leaks")
    assert "master_started" in files["masters/m3/log.txt"]
    assert "OF_EXECUTOR" in files["executors/e2/settings.json"]
    assert [name for name, text in files.items() if "planted" in text or cluster.admin_token() in text] == []

    with tiflow.connect(cluster.master_addrs, token=token, ca_path=cluster.tls.ca_path) as viewer:
        diagnosis = diagnose(viewer, 3)
        assert "masters/m1: needs the role admin" in diagnosis.missing
        secret = token.split("_")[2]  # the token ends with the fingerprint of the CA, which is public
        assert secret not in "".join(unpack(bundle).values())
    with tiflow.connect(cluster.master_addrs, token=token[:-4] + "zzzz", ca_path=cluster.tls.ca_path) as stranger:
        assert ("critical", "credentials") in found(stranger.admin.diagnose())

    for name in ("m1", "m2", "e2"):
        cluster.kill_host(name)
    diagnosis = diagnose(client, 1)
    assert not diagnosis.healthy
    assert diagnosis.alerts[0].text.startswith("no quorum")
    assert "executor_started" in unpack(bundle)["executors/e1/log.txt"]
    assert "executor_started" in client.admin.executor_log("e1")

    cluster.kill_host("e1")
    cluster.kill("m3")
    done = cluster.cli("doctor")
    assert done.returncode == 1
    assert done.stdout.startswith("This client cannot connect.")
    assert done.stdout.count("cannot reach master") == 3


def test_invalid_settings_of_the_client_are_explained(tmp_path: Path, capsys):
    address, bundle = f"127.0.0.1:{free_ports(1)[0]}", tmp_path / "report.tar.gz"
    assert main(["doctor", "--master-addrs", address, "--ca-path", "no.pem", "--bundle", str(bundle)]) == 1
    assert "ca-path = no.pem: cannot be read" in capsys.readouterr().out
    assert "no.pem" in unpack(bundle)["alerts.json"]


@pytest.mark.tier(3)
def test_executors_are_shown_selected_and_drained(new_cluster):
    cluster: Cluster = new_cluster(masters=1, executors=2, executor_config={"labels": {"zone": "eu"}})
    client = cluster.client()
    job = start_command(client, ["sleep", "600"], id="long")
    name = eventually(lambda: job.tasks()[0].executor)
    other = "e1" if name == "e2" else "e2"

    def run(*args: str) -> str:
        return cluster.cli("executor", *args, check=True).stdout

    assert run("get", name).splitlines()[-1].split()[:3] == ["long", "0", "1"]
    assert "executor_started" in run("get", name, "--log")
    got = cluster.cli("executor", "get", name, "e9", other, "--json")
    assert (got.returncode, [one["running"] for one in json.loads(got.stdout)]) == (3, [1, 0])

    assert run("drain", "--label", "zone=eu", "--dry-run").count("would be drained") == 2
    for wrong, code in ((["-l", "zone=us"], 3), (["-l", ""], 2), ([], 2), ([name, "-l", "zone=eu"], 2)):
        assert cluster.cli("executor", "drain", *wrong).returncode == code
    assert not any(one.drain for one in client.admin.executors())
    run("drain", other)
    assert run("list", "--state", "drained,gone", "-l", "zone=eu", "-q") == f"{other}\n"
    drained = json.loads(run("drain", name, other, "--deadline", "0s", "--wait", "--json"))
    assert [one["state"] for one in drained] == ["drained", "drained"]
    assert run("drain", "--undo", "-l", "zone=eu", "-q") == "e1\ne2\n"
    assert len(client.admin.executors(state="alive")) == 2
    job.cancel()
