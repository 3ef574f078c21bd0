"""Every error in a file or on the command line is a single line that names the key, the value and the remedy."""

from pathlib import Path
from typing import Annotated, Any, get_args, get_origin

import click
import pytest
from msgspec import Struct
from msgspec.structs import fields

from tiflow.base.secret_patterns import masked_settings
from tiflow.cli.servers.executor import executor
from tiflow.cli.servers.master import master
from tiflow.config.executor import ExecutorConfig, load_executor
from tiflow.config.master import MasterConfig, load_master, metadata_warning
from tiflow.config.settings import prepare_data_dir
from tiflow.config.units import Duration, SettingRange, Size
from tiflow.errors import FailedPrecondition, InvalidArgument

ROOT = Path(__file__).parents[3]


def write(tmp_path: Path, text: str) -> str:
    file = tmp_path / "config.toml"
    file.write_text(text)
    return str(file)


def refusal(load: Any, path: str | None, **overrides: Any) -> str:
    with pytest.raises(InvalidArgument) as caught:
        load(path, **overrides)
    assert "\n" not in str(caught.value)
    return str(caught.value)


def test_a_master_needs_no_settings():
    config = load_master(None)

    assert (config.addr, config.advertise_addr, config.name) == ("127.0.0.1:10240",) * 3
    assert config.raft.peers == ()
    assert (config.lease.ms, config.silence_ms, config.keepalive_interval.ms) == (120_000, 5_000, 500)
    assert (config.raft.heartbeat.ms, config.raft.leader_fallback.ms) == (100, 1_000)
    assert (config.raft.election_timeout_min.ms, config.raft.election_timeout_max.ms) == (500, 1_000)


@pytest.mark.parametrize("path", [None, str(Path(__file__).parents[3] / "conf/master.toml")])
def test_the_default_lease_depends_on_the_number_of_masters(path: str | None):
    three = load_master(path, peers="127.0.0.1:10240,127.0.0.1:2,127.0.0.1:3", insecure=True)

    assert (load_master(path).lease.ms, three.lease.ms) == (120_000, 5_000)


def test_an_executor_needs_a_master():
    config = load_executor(None, join="http://ip0:10240,ip1:10240", token_file="token")

    assert config.join == ("ip0:10240", "ip1:10240")
    assert (config.addr, config.address_name) == ("127.0.0.1:10241", "127.0.0.1-10241")


def test_the_command_line_overrides_the_file(tmp_path: Path):
    path = write(tmp_path, 'name = "a"\naddr = "127.0.0.1:1"\n[log]\nlevel = "debug"\n[security]\ninsecure = true\n')

    config = load_master(path, name=None, addr="127.0.0.1:2", log_file="x.log", insecure=None, peers=())

    assert (config.name, config.addr, config.log.level, config.log.file) == ("a", "127.0.0.1:2", "debug", "x.log")
    assert config.security.insecure


@pytest.mark.parametrize(("command", "load"), [(master, load_master), (executor, load_executor)])
def test_an_option_that_is_not_given_keeps_the_value_of_the_file(command: click.Command, load: Any):
    file = str(ROOT / "tests" / "unit" / "config" / f"{command.name}.toml")
    given = command.make_context(str(command.name), ["--config", file], resilient_parsing=True).params
    for name in ("config", "restore_from_metadata", "dev"):
        given.pop(name, None)

    assert load(file, **given) == load(file)


def test_the_documented_options_fit_the_settings_for_docker_compose():
    engine = ROOT / "deployments/engine/docker-compose/config"

    master = load_master(str(engine / "master.toml"), addr="0.0.0.0:10240", advertise_addr="http://ip0:10240")
    executor = load_executor(
        str(engine / "executor.toml"), join=["ip0:10240"], addr="0.0.0.0:10241", advertise_addr="ip1:10241"
    )

    assert (master.addr, master.advertise_addr, master.raft.peers) == ("0.0.0.0:10240", "ip0:10240", ())
    assert (executor.join, executor.advertise_addr) == (("ip0:10240",), "ip1:10241")


def test_tokens_can_be_options_of_a_master():
    (token,) = load_master(None, tokens=("e-*:join:/keys/a:b",)).security.tokens

    assert (token.name, token.role, token.file) == ("e-*", "join", "/keys/a:b")
    with pytest.raises(InvalidArgument, match="--tokens: must be NAME:ROLE:FILE"):
        load_master(None, tokens=("/keys/a",))
    with pytest.raises(InvalidArgument, match="--tokens: role"):
        load_master(None, tokens=("ops:boss:/keys/a",))


def test_the_commented_files_contain_the_defaults():
    master, executor = load_master(str(ROOT / "conf/master.toml")), load_executor(str(ROOT / "conf/executor.toml"))

    assert master == load_master(None)
    assert executor == load_executor(None, join="127.0.0.1:10240")


def test_peers_can_be_one_list_or_repeated_options():
    own = {"addr": "127.0.0.1:1", "insecure": True}

    assert load_master(None, peers="127.0.0.1:1,b:2,c:3", **own).raft.peers == ("127.0.0.1:1", "b:2", "c:3")
    assert load_master(None, peers=("127.0.0.1:1", "b:2,c:3"), **own).raft.peers == ("127.0.0.1:1", "b:2", "c:3")


@pytest.mark.parametrize(
    ("text", "parts"),
    [
        ("adr = 1", ["unknown key adr = 1", "did you mean addr?"]),
        ("keepalive_ttl = '5s'", ["unknown key keepalive_ttl", "did you mean keepalive-ttl?"]),
        ("[raft]\nheartbeet = '1s'", ["unknown key raft.heartbeet", "did you mean raft.heartbeat?"]),
        ("[frobnicate]", ["unknown key frobnicate", "known keys are name, addr"]),
        ("addr = 10240", ["addr = 10240", "must be a string in quotes"]),
        ("[raft]\npeers = 'a:1'", ['raft.peers = "a:1"', "must be a list"]),
        ("[raft]\npeers = ['a:1', 2]", ["raft.peers[1] = 2", "must be a string"]),
        ("[raft]\nsnapshot-entries = 'x'", ['raft.snapshot-entries = "x"', "must be a whole number"]),
        ("[raft]\nsnapshot-entries = 1", ["raft.snapshot-entries = 1", "must be between 100 and 10000000"]),
        ("[raft]\nport = 70000", ["raft.port = 70000", "0 (any free port) and 65535"]),
        ("[raft]\nport = 10240", ["raft.port = 10240", "port of addr"]),
        ("raft = 1", ["raft = 1", "must be a table"]),
        ("[security]\ninsecure = 'yes'", ['security.insecure = "yes"', "must be true or false"]),
        ("[log]\nlevel = 'loud'", ['log.level = "loud"', "debug, info, warning, error"]),
        ("name = 'a b'", ['name = "a b"', "letters, digits"]),
        ("data-dir = ''", ["data-dir is empty"]),
        ("http-addr = '127.0.0.1:10240'", ["http-addr = 127.0.0.1:10240", "use another port"]),
        ("addr", ["is not TOML"]),
        ("[raft]\nheartbeat = '200ms'", ["raft.heartbeat = 200ms", "a third of raft.election-timeout-min = 500ms"]),
        ("[raft]\nelection-timeout-min = '1s'", ["raft.election-timeout-min = 1s", "raft.election-timeout-max = 1s"]),
        ("[raft]\nleader-fallback = '100ms'", ["raft.leader-fallback = 100ms", "raft.heartbeat = 100ms"]),
        ("keepalive-interval = '31s'", ["keepalive-interval = 31s", "a quarter of keepalive-ttl = 2m"]),
        (
            "keepalive-ttl = '2600ms'",
            ["keepalive-ttl = 2600ms", "more than 2600ms", "raft.election-timeout-max = 1s"],
        ),
        ("keepalive-ttl = '5'", ['keepalive-ttl = "5"', "is not a duration"]),
        ("[backup]\nkeep = 0", ["backup.keep = 0", "must be between 1 and"]),
        ("[backup]\nevry = '2h'", ["did you mean backup.every?"]),
        ("keepalive-ttl = 5", ["keepalive-ttl = 5", "write a number and a unit"]),
        ("[raft]\nfinalize-after = 'soon'", ['raft.finalize-after = "soon"', "is not a duration", 'or "never"']),
        ("[data]\nquota = '0B'", ['data.quota = "0B"', "must be between 1B and"]),
        ("keepalive-ttl = '2h'", ['keepalive-ttl = "2h"', "must be between 500ms and 1h"]),
    ],
)
def test_errors_in_the_file_of_a_master(tmp_path: Path, text: str, parts: list[str]):
    path = write(tmp_path, text)

    message = refusal(load_master, path)

    assert path in message
    assert all(part in message for part in parts), message


@pytest.mark.parametrize(
    ("overrides", "parts"),
    [
        ({"addr": "ip0"}, ['--addr = "ip0"', "has no port", "write HOST:PORT"]),
        ({"addr": "0.0.0.0:1"}, ["--addr = 0.0.0.0:1", "others cannot connect", "--advertise-addr HOST:1"]),
        ({"advertise_addr": "[::]:1"}, ["--advertise-addr = [::]:1", "others cannot connect"]),
        ({"peers": "127.0.0.1:10240,b:2,c:3"}, ["--peers = b:2", "tiflow cert ca", "--insecure"]),
        ({"ca_key_path": "key.pem"}, ["--ca-key-path is set, but not ca-path"]),
        ({"peers": "a:1,b:2,c:3"}, ["--peers = a:1, b:2, c:3", "own advertise-addr 127.0.0.1:10240"]),
        ({"peers": "127.0.0.1:10240,b:2"}, ["must list 1, 3, 5 or 7 masters, got 2"]),
        ({"peers": "127.0.0.1:10240,b:2,b:2"}, ["--peers", "b:2 is listed twice"]),
        ({"peers": "127.0.0.1:10240,b,c:3"}, ['--peers = "b"', "has no port"]),
        ({"log_level": "INFO"}, ['--log-level = "INFO"', "must be one of"]),
    ],
)
def test_errors_on_the_command_line_of_a_master(overrides: dict[str, Any], parts: list[str]):
    message = refusal(load_master, None, **overrides)

    assert all(part in message for part in parts), message


@pytest.mark.parametrize(
    ("text", "overrides", "parts"),
    [
        ("", {"join": None}, ["join is empty", "--join HOST:10240"]),
        ("", {"join": "ip0"}, ['--join = "ip0"', "has no port"]),
        ("", {"join": "127.0.0.1:10241"}, ["--join = 127.0.0.1:10241", "own address"]),
        ("", {"slots": -1}, ["--slots = -1", "must be between 0"]),
        ("slots = 1.5", {}, ["slots = 1.5", "must be a whole number"]),
        ("", {"resources": ["gpu"]}, ['--resources = "gpu"', "write NAME=VALUE, for example gpu=2"]),
        ("", {"resources": ["seats=-2"]}, ['--resources.seats = "-2"', "write a whole number"]),
        ("[resources]\nmemory = 'much'", {}, ['resources.memory = "much"', '"512MiB"']),
        ("", {"labels": ["zone"]}, ['--labels = "zone"', "write NAME=VALUE"]),
        ("[labels]\nzone = 1", {}, ['labels = {"zone": 1}', "must be a string"]),
        ("[labels]\n'a b' = 'c'", {}, ["labels: the label name"]),
        ("drain-timeout = '400d'", {}, ['drain-timeout = "400d"', "must be"]),
        ("log-size-max = '1B'", {}, ['log-size-max = "1B"', "must be"]),
        ("[worker]\ngrowth-max = '1GiB'", {}, ["unknown key worker", "growth-max", "remove it"]),
        ("[retention]\nlogs-size = '1KiB'", {}, ['retention.logs-size = "1KiB"', "must be between 1MiB and"]),
        ("[retention]\ndisk-reserve = ''", {}, ['retention.disk-reserve = ""', "is not a size"]),
        ("[env]\n'A=B' = 'c'", {}, ['env: "A=B"', "cannot be an environment variable"]),
        ("", {"name": "a:b"}, ['--name = "a:b"', "letters, digits"]),
        ("[sandbox]\nlevel = 'none'", {}, ['sandbox.level = "none"', "one of on, off"]),
        ("", {"sandbox": "user"}, ['--sandbox = "user"', "one of on, off"]),
        ("[sandbox]\nhide = ['/etc/app']", {}, ['sandbox.hide = "/etc/app"', "its permissions"]),
        ("[sandbox]\nusers = { shop = 'x' }", {}, ["sandbox.users", "needs sandbox.user"]),
        ("jion = ['a:1']", {}, ["unknown key jion", "did you mean join?"]),
    ],
)
def test_errors_in_the_settings_of_an_executor(
    tmp_path: Path, text: str, overrides: dict[str, Any], parts: list[str]
):
    message = refusal(load_executor, write(tmp_path, text), **{"join": "ip0:10240", **overrides})

    assert all(part in message for part in parts), message


def test_durations_and_sizes_are_numbers_in_code_and_text_in_diagnostics(tmp_path: Path):
    path = write(tmp_path, "drain-timeout = '1.5s'\n[limits]\ndisk = ''\n[retention]\nlogs-size = '2MiB'")

    config = load_executor(path, join="127.0.0.1:1")

    assert (config.drain_timeout.ms, config.drain_timeout.seconds) == (1_500, 1.5)
    assert config.retention.logs_size.bytes == 2 << 20
    assert config.limits.disk is None
    shown = masked_settings(config)
    assert (shown["drain-timeout"], shown["retention"]["logs-size"]) == ("1500ms", "2MiB")


@pytest.mark.parametrize("config", [MasterConfig(), ExecutorConfig()], ids=["master", "executor"])
def test_every_duration_and_size_has_a_range_that_contains_its_default(config: Struct):
    tables = [config]
    for table in tables:
        for field in fields(table):
            default = getattr(table, field.name)
            if isinstance(default, Struct):
                tables.append(default)
            elif isinstance(default, Duration | Size):
                assert get_origin(field.type) is Annotated, field.name
                between = get_args(field.type)[1]
                assert isinstance(between, SettingRange), field.name
                assert type(default)(str(default), field.name, between) == default


def test_a_missing_file():
    assert "--config = /no/such.toml: cannot be read (No such file" in refusal(load_master, "/no/such.toml")


@pytest.mark.parametrize(
    ("peers", "url", "warning"),
    [
        ("", "", None),
        ("127.0.0.1:1", "", None),
        ("127.0.0.1:1,127.0.0.1:2,127.0.0.1:3", "", None),
        ("127.0.0.1:1,127.0.0.1:2,127.0.0.1:3", "sqlite:////tmp/one", None),
        ("127.0.0.1:1,b:2,c:3", "", None),
        ("127.0.0.1:1,b:2,c:3", "sqlite:////tmp/one", "is SQLite, but the masters are on 3 hosts"),
        ("127.0.0.1:1,b:2,c:3", "mysql+pymysql://db/tiflow", None),
    ],
)
def test_a_warning_if_each_master_has_its_own_metadata(tmp_path: Path, peers: str, url: str, warning: str | None):
    file = write(tmp_path, f'[metadata]\nurl = "{url}"')

    shown = metadata_warning(load_master(file, addr="127.0.0.1:1", peers=peers, insecure=True))

    assert shown is None if warning is None else warning in str(shown)


def test_a_data_directory_that_is_not_writable(tmp_path: Path):
    (tmp_path / "file").touch()

    assert prepare_data_dir(str(tmp_path / "new/dir")).is_dir()
    with pytest.raises(FailedPrecondition, match=r"^data-dir = .*/file/x: cannot be written .*; make it writable"):
        prepare_data_dir(str(tmp_path / "file/x"))
