"""Tests of the helm chart: rendered manifests match the schemas of Kubernetes, and invalid values are rejected."""

import os
import re
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from textwrap import dedent

import pytest

from tests.deploy.tools import ENGINE, run, tool
from tiflow import chaos
from tiflow.config.settings import load_executor, load_master

CHART = str(ENGINE / "helm" / "tiflow")
HELMS = ("helm3", "helm4")
SECRETS = "tls.serverMasterSecret=m,tls.executorSecret=e,tls.clientSecret=c"
VALUES = {
    "defaults": "",
    "one master": "serverMaster.replicas=1,executor.replicas=1,executor.taskUser=",
    "five masters, hard": "serverMaster.replicas=5,serverMaster.antiAffinity=hard,executor.antiAffinity=none",
    "tls by secrets": f"tls.enabled=true,{SECRETS}",
    "tls by cert-manager": "tls.enabled=true,tls.certManager.enabled=true,tls.certManager.issuerRef.name=ca",
    "own database": "metadata.mysql.enabled=false,metadata.externalUrlSecret=db",
    "no database": "metadata.mysql.enabled=false",
    "chaos": "chaosTestCase.enabled=true",
    "chaos with tls": f"chaosTestCase.enabled=true,tls.enabled=true,{SECRETS}",
    "everything": "chaosTestCase.enabled=true,networkPolicy.enabled=true,serviceMonitor.enabled=true,"
    "serviceMonitor.executors=true,prometheusRule.enabled=true,grafanaDashboard.enabled=true,"
    "executor.labels.zone=eu,executor.slots=4",
}
INVALID = {
    "serverMaster.replicas=2": "replicas",
    "serverMster.replicas=3": "serverMster",
    "executor.slots=-1": "slots",
    "executor.antiAffinity=maybe": "antiAffinity",
    "metadata.mysql.storage.size=big": "size",
    "image.pullPolicy=Sometimes": "pullPolicy",
    "chaosTestCase.enabled=true,chaosTestCase.duration=soon": "duration",
    "chaosTestCase.workers=0": "workers",
    "serviceMonitor.interval=often": "interval",
    "executor.config=[security]": "config",
    "tls.enabled=true,tls.serverMasterSecret=m": "tls.executorSecret",
    "tls.enabled=true,tls.certManager.enabled=true": "issuerRef.name",
}
Output = tuple[int, str, str]  #: exit code, stdout, stderr


def template(helm: str, settings: str, *options: str) -> Output:
    done = run(tool(helm), "template", "test", CHART, *(("--set", settings) if settings else ()), *options)
    return done.returncode, done.stdout, done.stderr


def templates(settings: Mapping[str, str]) -> dict[tuple[str, str], Output]:
    """Render the chart with each of the settings and each version of helm, in parallel."""
    keys = [(helm, name) for helm in HELMS for name in settings]
    with ThreadPoolExecutor(os.cpu_count()) as pool:
        return dict(zip(keys, pool.map(lambda key: template(key[0], settings[key[1]]), keys), strict=True))


@pytest.fixture(scope="module")
def rendered() -> dict[tuple[str, str], Output]:
    return templates(VALUES)


@pytest.mark.parametrize("helm", HELMS)
def test_the_chart_passes_lint(helm: str):
    done = run(tool(helm), "lint", "--strict", CHART)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.parametrize("version", ["1.31", "1.37"])
def test_the_rendered_manifests_are_valid(version: str, rendered: dict[tuple[str, str], Output], tmp_path: Path):
    for (helm, name), (code, _, stderr) in rendered.items():
        assert code == 0, f"{helm}, {name}: {stderr}"
    # remove duplicates, because most documents do not depend on the values
    documents = dict.fromkeys(text for _, all, _ in rendered.values() for text in all.split("\n---\n"))
    masters = sum("kind: StatefulSet\nmetadata:\n  name: test-server-master\n" in text for text in documents)
    file = tmp_path / "all.yaml"
    file.write_text("\n---\n".join(documents))

    done = run(tool("venv/bin/kubernetes-validate"), "--strict", "-k", version, str(file))

    assert done.returncode == 0, done.stdout + done.stderr
    assert (done.stdout + done.stderr).count("passed for resource statefulset/test-server-master ") == masters > 3


def test_pods_have_the_documented_names_and_peers(rendered: dict[tuple[str, str], Output]):
    _, text, _ = rendered["helm4", "defaults"]
    peers = ",".join(f"test-server-master-{number}.test-server-master.default.svc:10240" for number in range(3))
    assert f"--peers={peers}" in text
    assert f"--join={peers}" in text
    for name in ("test-server-master", "test-executor", "test-metastore-framework-mysql"):
        assert f"kind: StatefulSet\nmetadata:\n  name: {name}\n" in text
    assert "replicas: 4" in text
    assert "publishNotReadyAddresses: true" in text
    assert "chaos" not in text


def test_the_chaos_test_case_has_valid_options():
    settings = "chaosTestCase.enabled=true,chaosTestCase.duration=90s,chaosTestCase.jobs=3,tls.enabled=true"
    _, text, _ = template("helm4", f"{settings},{SECRETS}", "--show-only", "templates/chaos-test-case.yaml")
    assert "kind: Job\nmetadata:\n  name: test-chaos-test-case\n" in text
    assert "backoffLimit: 0" in text
    assert "restartPolicy: Never" in text
    assert "command: [tini, --, python3, -m, tiflow.chaos]" in text
    given = dict(re.findall(r"^ +- (--[a-z-]+)=(.*)$", text, re.MULTILINE))
    assert (given["--duration"], given["--jobs"], given["--advertise-host"]) == ("90s", "3", "$(POD_IP)")
    assert given.keys() <= {option for parameter in chaos.cli.params for option in parameter.opts}
    variables = {parameter.envvar for parameter in chaos.cli.params if parameter.envvar}
    assert set(re.findall(r"TIFLOW_[A-Z_]+", text)) == variables


@pytest.mark.parametrize("name", ["everything", "chaos with tls"])
def test_the_settings_of_pods_are_valid(name: str, rendered: dict[tuple[str, str], Output], tmp_path: Path):
    for kind, load, others in (
        ("master", load_master, {"addr": "0.0.0.0:10240", "advertise_addr": "m0:10240"}),
        ("executor", load_executor, {"addr": "0.0.0.0:10241", "advertise_addr": "e0:10241", "join": ("m0:10240",)}),
    ):
        text = re.search(rf"^  {kind}\.toml: \|\n((?:    .*\n)+)", rendered["helm4", name][1], re.MULTILINE)
        assert text
        file = tmp_path / f"{kind}.toml"
        file.write_text(dedent(text[1]))
        assert load(str(file), **others).security.insecure == (name == "everything")


def test_a_setting_restarts_only_the_pods_that_use_it():
    def checksums(settings: str) -> list[str]:
        _, text, stderr = template("helm4", settings)
        assert "checksum/config" in text, stderr
        return re.findall(r"checksum/config: (\w+)", text)

    executor, master = checksums("")
    assert checksums("executor.slots=3")[1] == master
    assert checksums("executor.slots=3")[0] != executor
    assert checksums("serverMaster.config=keepalive-ttl = '7s'")[0] == executor


def test_invalid_values_are_rejected_with_the_name_of_the_key():
    for (helm, settings), (code, _, stderr) in templates({settings: settings for settings in INVALID}).items():
        assert code != 0, f"{helm} accepts {settings}"
        assert INVALID[settings] in stderr, f"{helm}, {settings}: {stderr}"


def test_only_executors_can_read_their_key():
    _, text, _ = template("helm4", "tls.enabled=true,tls.serverMasterSecret=m,tls.executorSecret=e")
    (executor,) = (document for document in text.split("\n---\n") if re.search(r"secretName: e\b", document))
    assert "--sandbox-user=tiflow-task" in executor
    assert "defaultMode: 0400" in executor
    assert "fsGroup:" not in executor


def test_the_passwords_of_the_database_are_kept_like_its_volume(rendered: dict[tuple[str, str], Output]):
    (secret,) = (text for text in rendered["helm4", "defaults"][1].split("\n---\n") if "kind: Secret" in text)
    assert "helm.sh/resource-policy: keep" in secret
