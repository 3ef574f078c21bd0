"""Tests of the docker-compose files, as docker-compose itself parses them."""

import json
import re
from pathlib import Path
from typing import Any

import pytest

from tests.system.deploy.tools import ENGINE, run, tool
from tiflow.cli.main import main
from tiflow.config.master import load_master

COMPOSE = ENGINE / "docker-compose"
CLUSTERS = {"1m1e": (1, 1), "1m3e": (1, 3), "3m1e": (3, 1), "3m3e": (3, 3)}


def mounts(service: dict[str, Any]) -> dict[str, str]:
    """Return the sources of the volumes by their targets; "" for an anonymous one."""
    return {mount["target"]: mount.get("source", "") for mount in service["volumes"]}


@pytest.mark.parametrize("name", CLUSTERS)
def test_a_cluster_has_the_masters_and_executors_in_its_name(name: str):
    done = run(tool("venv/bin/docker-compose"), "-f", str(COMPOSE / f"{name}.yaml"), "config", "--format", "json")
    assert done.returncode == 0, done.stderr
    services = json.loads(done.stdout)["services"]
    masters = [service for service in services if service.startswith("server-master-")]
    executors = [service for service in services if service.startswith("executor-")]
    assert (len(masters), len(executors)) == CLUSTERS[name]
    peers = ",".join(f"{master}:10240" for master in masters)
    published: list[str] = []
    for service in (*masters, *executors):
        command = services[service]["command"]
        assert f"{service}:{10240 if service in masters else 10241}" == command[command.index("--advertise-addr") + 1]
        if service in executors or len(masters) > 1:
            assert peers == command[command.index("--peers" if service in masters else "--join") + 1]
        assert services[service]["read_only"]
        assert all(",size=" in mount for mount in services[service]["tmpfs"])
        assert (int(services[service]["shm_size"]), services[service]["pids_limit"]) == (64 << 20, 20_000)
        assert services[service]["logging"]["options"]["max-size"]
        assert "--ca-path=/keys/ca.pem" in services[service]["entrypoint"]
        assert mounts(services[service])["/keys"] == ("keys-masters" if service in masters else f"keys-{service}")
        published += [port["published"] for port in services[service].get("ports", [])]
    assert len(set(published)) == len(published) == 2 * len(masters)
    for number, master in enumerate(sorted(masters), 1):
        assert "--data-dir=/var/lib/tiflow/master" in services[master]["entrypoint"]
        assert mounts(services[master])["/var/lib/tiflow/master"] == f"master-{number}"
        assert mounts(services["prepare"])[f"/masters/{number}"] == f"master-{number}"
    assert "/tmp/df" not in done.stdout


@pytest.mark.parametrize("name", CLUSTERS)
def test_no_container_can_be_joined_without_a_token(name: str, monkeypatch: pytest.MonkeyPatch):
    """Containers load the settings for demonstrations, so their command lines must turn open joining off."""
    done = run(tool("venv/bin/docker-compose"), "-f", str(COMPOSE / f"{name}.yaml"), "config", "--format", "json")
    loaded = []
    monkeypatch.setattr("tiflow.master.main.run", lambda settings, **_: loaded.append(settings))
    monkeypatch.setattr("tiflow.exec.main.run", lambda settings, *_: loaded.append(settings))
    monkeypatch.setattr("tiflow.daemon.eventloop.prepare_grpc", lambda: None)

    for service in json.loads(done.stdout)["services"].values():
        program, *options = service.get("entrypoint") or [""]
        if program == "/tiflow":
            options = [option.replace("=/config/", f"={COMPOSE}/config/") for option in options]
            assert main([*options, *service["command"]]) == 0

    assert [settings.security.open_join for settings in loaded] == [False] * sum(CLUSTERS[name])


@pytest.mark.parametrize("name", CLUSTERS)
def test_the_passwords_of_mysql_are_generated_before_it_starts(name: str):
    done = run(tool("venv/bin/docker-compose"), "-f", str(COMPOSE / f"{name}.yaml"), "config", "--format", "json")
    services = json.loads(done.stdout)["services"]
    mysql = services["mysql"]

    passwords = {key for key in mysql["environment"] if "PASSWORD" in key}
    assert passwords == {"MYSQL_PASSWORD_FILE", "MYSQL_ROOT_PASSWORD_FILE"}
    assert mysql["depends_on"]["prepare"]["condition"] == "service_healthy"
    assert {name for name, one in services.items() if "keys-mysql" in mounts(one).values()} == {"mysql", "prepare"}
    assert "//tiflow@" in services["server-master-0"]["environment"]["TIFLOW_METADATA_URL"]


def test_the_files_of_the_monitoring_exist():
    files = [word for name in ("3m1e", "monitoring") for word in ("-f", str(COMPOSE / f"{name}.yaml"))]
    done = run(tool("venv/bin/docker-compose"), *files, "config", "--format", "json")
    assert done.returncode == 0, done.stderr
    services = json.loads(done.stdout)["services"]
    sources = [
        mount["source"]
        for name in ("prometheus", "grafana")
        for mount in services[name]["volumes"]
        if mount["type"] == "bind"
    ]
    assert len(sources) == 5
    assert all(Path(source).is_file() for source in sources)
    for name in ("prometheus", "grafana"):
        assert not services[name]["networks"].keys() & services["executor-0"]["networks"].keys(), "it has no login"

    targets = re.findall(r"([\w-]+):10250", (COMPOSE / "monitoring/prometheus.yml").read_text())
    assert targets == [name for name in services if name.startswith("server-master-")]


def test_executors_share_no_keys_and_no_data_with_masters_or_each_other(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("TIFLOW_DATA", "/srv/tiflow")
    done = run(tool("venv/bin/docker-compose"), "-f", str(COMPOSE / "3m3e.yaml"), "config", "--format", "json")
    services = json.loads(done.stdout)["services"]

    master = services["server-master-2"]
    assert mounts(master)["/var/lib/tiflow/master"] == mounts(services["prepare"])["/masters/3"] == "/srv/tiflow/3"
    assert services["prepare"]["environment"]["TIFLOW_DATA"] == "/srv/tiflow"
    for name in ("executor-0", "executor-1", "executor-2"):
        own = {"/config": str(COMPOSE / "config"), "/keys": f"keys-{name}", "/var/lib/tiflow/executor": ""}
        assert "--data-dir=/var/lib/tiflow/executor" in services[name]["entrypoint"]
        assert mounts(services[name]) == own
        assert f"--tokens={name}:join:/keys/{name}.token" in master["entrypoint"]


@pytest.mark.parametrize("name", CLUSTERS)
def test_a_variable_binds_the_token_of_one_executor(name: str, monkeypatch: pytest.MonkeyPatch):
    last = CLUSTERS[name][1] - 1
    monkeypatch.setenv(f"TIFLOW_EXECUTOR_{last}_PROJECTS", "a,b")
    done = run(tool("venv/bin/docker-compose"), "-f", str(COMPOSE / f"{name}.yaml"), "config", "--format", "json")
    services = json.loads(done.stdout)["services"]
    options = [one.removeprefix("--tokens=") for one in services["server-master-0"]["entrypoint"] if ":join" in one]

    tokens = load_master(None, tokens=options).security.tokens

    assert {one.name: one.projects for one in tokens if one.projects} == {f"executor-{last}": ("a", "b")}
    assert services[f"executor-{last}"]["labels"] == {"tiflow.projects": "a,b"}


def test_no_master_gets_an_empty_volume_if_the_cluster_has_its_data_in_a_directory(tmp_path: Path):
    script = re.sub(r'(?<=[ "])/(keys|masters)/', rf"{tmp_path}/\1/", (COMPOSE / "prepare.sh").read_text())
    (tmp_path / "masters/1").mkdir(parents=True)
    (tmp_path / "keys/masters").mkdir(parents=True)
    (tmp_path / "keys/masters/ca.pem").touch()

    done = run("sh", "-c", script.partition("for number in")[0], env={"TIFLOW_DATA": ""})

    assert done.returncode == 1
    assert "set TIFLOW_DATA to that directory" in done.stderr


def test_no_file_of_docker_compose_or_systemd_turns_security_off():
    files = [path for directory in (COMPOSE, ENGINE / "systemd") for path in directory.rglob("*") if path.is_file()]
    assert [path.name for path in files if "insecure" in path.read_text()] == []
