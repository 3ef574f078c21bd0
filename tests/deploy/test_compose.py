"""Tests of the docker-compose files, as docker-compose itself parses them."""

import json
import re
from pathlib import Path

import pytest

from tests.deploy.tools import ENGINE, run, tool

COMPOSE = ENGINE / "docker-compose"
CLUSTERS = {"1m1e": (1, 1), "1m3e": (1, 3), "3m1e": (3, 1), "3m3e": (3, 3), "3m3e_with_tls": (3, 3)}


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
        published += [port["published"] for port in services[service].get("ports", [])]
    assert len(set(published)) == len(published) == 2 * len(masters)
    data = {services[master]["volumes"][-1 if name != "3m3e_with_tls" else -2]["source"] for master in masters}
    assert data == {f"/tmp/df/master/{number}" for number in range(1, len(masters) + 1)}


def test_the_files_of_the_monitoring_exist():
    files = [word for name in ("3m1e", "monitoring") for word in ("-f", str(COMPOSE / f"{name}.yaml"))]
    done = run(tool("venv/bin/docker-compose"), *files, "config", "--format", "json")
    assert done.returncode == 0, done.stderr
    services = json.loads(done.stdout)["services"]
    mounts = [
        mount["source"]
        for name in ("prometheus", "grafana")
        for mount in services[name]["volumes"]
        if mount["type"] == "bind"
    ]
    assert len(mounts) == 5
    assert all(Path(mount).is_file() for mount in mounts)

    targets = re.findall(r"([\w-]+):10250", (COMPOSE / "monitoring/prometheus.yml").read_text())
    assert targets == [name for name in services if name.startswith("server-master-")]


def test_masters_and_executors_share_no_volumes(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("TIFLOW_DATA", "/srv/tiflow")
    done = run(
        tool("venv/bin/docker-compose"), "-f", str(COMPOSE / "3m3e_with_tls.yaml"), "config", "--format", "json"
    )
    sources = [
        mount["source"]
        for name, service in json.loads(done.stdout)["services"].items()
        for mount in service["volumes"]
        if name.startswith(("server-master-", "executor-")) and mount["target"] in ("/certs", "/tmp/df/master")
    ]
    assert len(set(sources)) == 6 + 3
    assert "certificates" not in sources, "it has the key of the authority"
    assert "/srv/tiflow/3" in sources
