"""Tests of the helm chart: rendered manifests match the schemas of Kubernetes, and invalid values are rejected."""

import os
import re
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from textwrap import dedent

import pytest

from tests.deploy.api_server import api_server
from tests.deploy.manifests import Manifests
from tests.deploy.tools import ENGINE, run, tool
from tiflow import chaos
from tiflow.config.settings import load_executor, load_master
from tiflow.master.access.identity import Identity
from tiflow.rpc.tls import MASTER_HOST

CHART = str(ENGINE / "helm" / "tiflow")
HELMS = ("helm3", "helm4")
SECRETS = "security.caSecret=c,security.joinSecret=j,security.metricsSecret=m,security.testSecret=t"
VALUES = {
    "defaults": "",
    "one master": "serverMaster.replicas=1,executor.replicas=1,executor.taskUser=",
    "five masters, hard": "serverMaster.replicas=5,serverMaster.antiAffinity=hard,executor.antiAffinity=none",
    "own secrets": SECRETS,
    "own database": "metadata.mysql.enabled=false,metadata.externalUrlSecret=db",
    "no database": "metadata.mysql.enabled=false",
    "chaos": "chaosTestCase.enabled=true",
    "insecure": "security.insecure=true,chaosTestCase.enabled=true,serviceMonitor.enabled=true",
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
    "tls.enabled=false": "tls: was replaced by security",
    "security.caSecret=c": "create it first, or also set security.joinSecret",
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
    # remove duplicates, because most documents do not depend on the values; only random keys differ
    texts = (re.sub(r"(?m)^(  [\w.]+: )[\w+/=]{80,}$", r"\1eA==", all) for _, all, _ in rendered.values())
    documents = dict.fromkeys(text for all in texts for text in all.split("\n---\n"))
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
    settings = "chaosTestCase.enabled=true,chaosTestCase.duration=90s,chaosTestCase.jobs=3"
    _, text, _ = template("helm4", settings, "--show-only", "templates/chaos-test-case.yaml")
    assert "kind: Job\nmetadata:\n  name: test-chaos-test-case\n" in text
    assert "backoffLimit: 0" in text
    assert "restartPolicy: Never" in text
    assert "command: [tini, --, python3, -m, tiflow.chaos]" in text
    given = dict(re.findall(r"^ +- (--[a-z-]+)=(.*)$", text, re.MULTILINE))
    assert (given["--duration"], given["--jobs"], given["--advertise-host"]) == ("90s", "3", "$(POD_IP)")
    assert given.keys() <= {option for parameter in chaos.cli.params for option in parameter.opts}
    assert set(re.findall(r"TIFLOW_[A-Z_]+", text)) == {"TIFLOW_MASTER_ADDRS", "TIFLOW_CA_PATH", "TIFLOW_TOKEN_FILE"}


@pytest.mark.parametrize("name", ["defaults", "insecure"])
def test_the_settings_of_pods_are_valid_and_secure_by_default(
    name: str, rendered: dict[tuple[str, str], Output], tmp_path: Path
):
    for kind, load, others in (
        ("master", load_master, {"addr": "0.0.0.0:10240", "advertise_addr": "m0:10240"}),
        ("executor", load_executor, {"addr": "0.0.0.0:10241", "advertise_addr": "e0:10241", "join": ("m0:10240",)}),
    ):
        text = re.search(rf"^  {kind}\.toml: \|\n((?:    .*\n)+)", rendered["helm4", name][1], re.MULTILINE)
        assert text
        file = tmp_path / f"{kind}.toml"
        file.write_text(dedent(text[1]))
        assert load(str(file), **others).security.insecure == (name == "insecure")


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


def test_executors_get_only_the_token_for_joining_and_tasks_cannot_read_it(rendered: dict[tuple[str, str], Output]):
    manifests = Manifests(rendered["helm4", "everything"][1])
    pod, secrets = manifests.pod("StatefulSet", "test-executor"), manifests.secrets()
    files = {path: file for volume in pod["volumes"] for path, file in manifests.files(volume).items()}

    assert files.keys() == {"executor.toml", "ca.crt", "token"}
    assert files["token"] == (secrets["test-join"]["token"], 0o400)
    assert "--sandbox-user=tiflow-task" in pod["containers"][0]["args"]
    assert "fsGroup" not in pod["securityContext"]
    assert re.findall(r"'(?:secretName|secretKeyRef)': '?([^,']+)", str(pod)) == ["test-join"]
    assert secrets["test-join"].keys() == {"ca.crt", "token"}, "the node of an executor can read the whole Secret"


def test_masters_accept_the_generated_keys_and_tokens(rendered: dict[tuple[str, str], Output], tmp_path: Path):
    manifests = Manifests(rendered["helm3", "defaults"][1])
    for volume in manifests.pod("StatefulSet", "test-server-master")["volumes"]:
        for path, (text, _) in manifests.files(volume).items():
            (tmp_path / path).write_text(text.replace('"/keys/', f'"{tmp_path}/'))
    config = load_master(str(tmp_path / "master.toml"), data_dir=str(tmp_path / "data"))

    identity = Identity(config)

    assert identity.auth == "required"
    assert len({token.digest for token in identity.configured}) == 3


def test_prometheus_sends_its_token_only_to_masters(rendered: dict[tuple[str, str], Output]):
    objects = Manifests(rendered["helm4", "everything"][1]).objects
    for endpoint in objects["ServiceMonitor", "test-server-master"]["spec"]["endpoints"]:
        assert endpoint["authorization"] == {"credentials": {"name": "test-metrics", "key": "token"}}
        ca = {"secret": {"name": "test-metrics", "key": "ca.crt"}}
        assert endpoint["tlsConfig"] == {"ca": ca, "serverName": MASTER_HOST}
    assert "authorization" not in str(objects["PodMonitor", "test-executor"])


def test_with_own_secrets_the_chart_creates_no_keys(rendered: dict[tuple[str, str], Output]):
    text = rendered["helm4", "own secrets"][1]
    assert Manifests(text).secrets().keys() == {"test-metastore-framework-mysql"}
    assert not re.search(r"ame: test-(ca|join|metrics)\b", text)


def test_secrets_are_kept_like_the_volumes(rendered: dict[tuple[str, str], Output]):
    objects = Manifests(rendered["helm4", "defaults"][1]).objects
    annotations = [one["metadata"]["annotations"] for (kind, _), one in objects.items() if kind == "Secret"]
    assert annotations == [{"helm.sh/resource-policy": "keep"}] * 5


def test_an_upgrade_keeps_keys_and_tokens(rendered: dict[tuple[str, str], Output], tmp_path: Path):
    installed = Manifests(rendered["helm3", "defaults"][1])
    before = installed.secrets()
    del installed.objects["Secret", "test-metrics"]

    with api_server(installed, tmp_path) as options:
        code, text, stderr = template("helm3", "", *options)

    assert code == 0, stderr
    after = Manifests(text).secrets()
    assert (after["test-ca"], after["test-join"]) == (before["test-ca"], before["test-join"])
    assert after["test-metrics"]["token"] != before["test-metrics"]["token"]
    assert after["test-metrics"]["ca.crt"] == before["test-ca"]["tls.crt"]


def test_an_upgrade_of_insecure_pods_is_refused_with_a_remedy(
    rendered: dict[tuple[str, str], Output], tmp_path: Path
):
    with api_server(Manifests(rendered["helm3", "insecure"][1]), tmp_path) as options:
        assert "run `kubectl delete statefulset" in template("helm3", "", *options)[2]
        assert template("helm3", "security.insecure=true", *options)[0] == 0
