"""Contexts: their file, and which cluster gets which credentials."""

import io
import os
import pickle
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tiflow import Client
from tiflow.cli.main import main
from tiflow.cli.servers import dev
from tiflow.client.connecting.contexts import config_path, context_names, edit_config, read_config
from tiflow.errors import InvalidArgument
from tiflow.security.files import write_file
from tiflow.security.tokens import new_token, saved_token_path

PROD, PROD_2, TEST, OTHER, DEFAULT = (f"127.0.0.1:{port}" for port in (1, 2, 3, 4, 10240))
TOKENS = {name: new_token() for name in ("prod", "test", "environment", "argument", "saved")}
FILE = f"""\
current-context = "prod"

[contexts.prod]  # be careful
master-addrs = ["{PROD}", "{PROD_2}"]
token = "{TOKENS["prod"]}"
project = "research"

[contexts.test]
master-addrs = ["{TEST}"]
token-file = "test.token"
"""
WITH_TOKEN = {"TIFLOW_TOKEN": TOKENS["environment"]}
IN_TASK = {"TIFLOW_CLUSTER_ID": "c", "TIFLOW_MASTER_ADDRS": OTHER, **WITH_TOKEN}


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in [name for name in os.environ if name.startswith("TIFLOW_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.setattr("tiflow.cli.common.connection.REFUSED_S", 0.01)
    monkeypatch.chdir(tmp_path)
    write_file(config_path(), FILE.encode())
    write_file(config_path().with_name("test.token"), TOKENS["test"].encode())


def sent(client: Client) -> tuple[str, str]:
    """Return the first master of a client, and the name of the token that it gets."""
    address = client.services.masters.addresses[0]
    metadata = str(client.services.masters.metadata(address))
    return address, next((name for name, token in TOKENS.items() if token in metadata), "")


@pytest.mark.parametrize(
    ("arguments", "variables", "expected"),
    [
        ({}, {}, (PROD, "prod")),
        ({}, {"TIFLOW_CONTEXT": "test"}, (TEST, "test")),
        ({}, {"TIFLOW_MASTER_ADDRS": OTHER}, (OTHER, "")),
        ({}, {"TIFLOW_MASTER_ADDRS": OTHER, **WITH_TOKEN}, (OTHER, "environment")),
        ({}, {"TIFLOW_CONTEXT": "prod", **IN_TASK}, (OTHER, "environment")),
        ({"address": OTHER}, {"TIFLOW_CONTEXT": "prod"}, (OTHER, "")),
        ({"context": "test"}, {"TIFLOW_CONTEXT": "prod", "TIFLOW_CA_PATH": "/none", **IN_TASK}, (TEST, "test")),
        ({"context": "prod", "address": PROD_2}, {}, (PROD_2, "prod")),
        ({"token": TOKENS["argument"]}, {"TIFLOW_CONTEXT": "test"}, (TEST, "argument")),
        ({"context": "prod", "address": OTHER}, {}, "is not a master of context = prod"),
        ({}, {"TIFLOW_CONTEXT": "prod", "TIFLOW_MASTER_ADDRS": OTHER}, "is not a master of TIFLOW_CONTEXT = prod"),
        ({}, WITH_TOKEN, "the context prod does not use TIFLOW_TOKEN"),
        ({}, {"TIFLOW_MASTER_ADDRS": ""}, "the context prod does not use TIFLOW_MASTER_ADDRS"),
        ({}, {"TIFLOW_CONTEXT": ""}, "no such context; use one of prod, test"),
    ],
)
def test_which_cluster_gets_which_token(
    arguments: dict, variables: dict[str, str], expected: tuple[str, str] | str, monkeypatch: pytest.MonkeyPatch
):
    for name, value in variables.items():
        monkeypatch.setenv(name, value)

    if isinstance(expected, str):
        with pytest.raises(InvalidArgument, match=expected):
            Client(**arguments)
    else:
        assert sent(Client(**arguments)) == expected


def test_without_tls_a_master_that_the_context_does_not_name_gets_no_token():
    masters = Client().services.masters

    assert [TOKENS["prod"] in str(masters.only(one, 1).metadata(one)) for one in (PROD_2, OTHER)] == [True, False]


def test_a_pickled_client_has_no_token_and_uses_its_context_only_outside_of_tasks(monkeypatch: pytest.MonkeyPatch):
    first, second = pickle.dumps(Client()), pickle.dumps(Client())
    monkeypatch.setenv("TIFLOW_TOKEN", TOKENS["environment"])

    assert TOKENS["prod"].encode() not in first
    assert sent(pickle.loads(first)) == (PROD, "prod")
    monkeypatch.setenv("TIFLOW_CLUSTER_ID", "c")
    assert sent(pickle.loads(second)) == (PROD, "environment")


def test_an_empty_token_is_not_replaced_by_the_saved_one(monkeypatch: pytest.MonkeyPatch):
    write_file(saved_token_path(OTHER), TOKENS["saved"].encode())
    assert sent(Client(OTHER)) == (OTHER, "saved")
    monkeypatch.setenv("TIFLOW_TOKEN", "")

    assert sent(Client(TEST)) == (TEST, "")
    with pytest.raises(InvalidArgument, match="TIFLOW_TOKEN: is empty"):
        sent(Client(OTHER))


def test_commands_change_the_file_and_never_show_a_token(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
):
    Path("ca.pem").touch()
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(TOKENS["argument"].encode() + b"\n")))
    for line in (
        "set-context new --master-addrs ip0:10240 --ca-path ca.pem --token-stdin",
        "set-context prod --project=",
        "set-context new --use",
        "delete-context test",
        *(f"list -o {format}" for format in ("wide", "json")),
    ):
        assert main(["config", *line.split()]) == 0

    saved, shown = read_config(), capsys.readouterr()
    assert (saved.current_context, context_names(), saved.contexts["prod"].project) == ("new", ["new", "prod"], "")
    assert (saved.contexts["new"].ca_path, saved.contexts["new"].token) == (f"{tmp_path}/ca.pem", TOKENS["argument"])
    assert (config_path().stat().st_mode & 0o777, "# be careful" in config_path().read_text()) == (0o600, True)
    assert not any(token[-20:] in shown.out + shown.err for token in TOKENS.values())
    assert main(["config", "delete-context", "new"]) == 0
    assert sent(Client()) == (DEFAULT, "")


@pytest.mark.parametrize(
    ("line", "code", "current"),
    [
        ("test --use", 0, "test"),
        (f"new --master-addrs {OTHER} --use", 0, "new"),
        ("test --project other", 0, "prod"),
        ("test --no-use", 0, "prod"),
        ("prod --no-use", 0, ""),
        ("mistyped --use", 3, "prod"),
    ],
)
def test_set_context_chooses_the_current_context(line: str, code: int, current: str):
    assert main(["config", "set-context", *line.split()]) == code
    assert read_config().current_context == current


def test_concurrent_writers_lose_nothing():
    def add(number: int) -> None:
        with edit_config() as document:
            document["contexts"][f"c{number}"] = {"master-addrs": [OTHER]}

    with ThreadPoolExecutor(8) as threads:
        list(threads.map(add, range(8)))

    assert len(context_names()) == 10


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("token =", "tokn =", 'unknown key contexts.prod.tokn = "tf_***'),
        (f'["{TEST}"]', "5", "contexts.test.master-addrs = 5: must be a list"),
        ('= "prod"', '= "gone"', 'current-context = "gone": there is no such context'),
        ('"research"', "research", "is not TOML"),
    ],
)
def test_a_broken_file_stops_only_commands_that_need_it(
    old: str, new: str, message: str, capsys: pytest.CaptureFixture[str]
):
    config_path().write_text(FILE.replace(old, new))

    assert main(["job", "list"]) == 2
    assert f"{config_path()}: {message}" in capsys.readouterr().err
    assert (main(["token", "create", "--offline"]), main(["job", "list", "--master-addrs", OTHER])) == (0, 7)


def test_errors_name_the_context_and_a_public_file_gets_a_warning(
    capsys: pytest.CaptureFixture[str], caplog: pytest.LogCaptureFixture
):
    config_path().chmod(0o644)

    assert main(["--context", "test", "job", "list"]) == 7
    assert f"no master answered at {TEST} (context test)" in capsys.readouterr().err
    assert f"chmod 600 {config_path()}" in caplog.text


def test_the_hints_of_dev_lead_away_from_a_context(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
):
    write_file(tmp_path / "m0/admin-token", b"tf_a_b")
    cluster = dev.DevCluster(tmp_path, dev._plan(tmp_path, 1, 1, 10_240), 1)

    dev._welcome(cluster)
    assert f"    export TIFLOW_MASTER_ADDRS={DEFAULT}\n" in capsys.readouterr().out
    monkeypatch.setenv("TIFLOW_CONTEXT", "test")
    dev._welcome(cluster)
    assert "    unset TIFLOW_CONTEXT\n    export" in capsys.readouterr().out
