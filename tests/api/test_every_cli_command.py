"""What holds for every command: exit codes, the schema of its JSON, the other formats, and a fast start."""

import subprocess
import sys

import pytest

from tests.support import commands
from tests.support.calls import start_command
from tests.support.cli_commands import COMMANDS, name_of
from tests.support.cli_commands import run as run
from tests.support.cluster import SLOWDOWN, Cluster
from tests.support.commands import LINES, OTHERS
from tests.support.ports import free_ports
from tiflow.cli.main import main

REMOTE = [
    line.text
    for line in LINES
    if line.stdin is None and "--offline" not in line.text and not getattr(COMMANDS[name_of(line.text)], "local", 0)
]


def test_there_are_at_most_71_commands():
    """A new command must replace another one."""
    assert len(COMMANDS.keys() | OTHERS) <= 71


def test_each_command_has_a_line():
    assert {name_of(line.text) for line in LINES} == COMMANDS.keys() - OTHERS


@pytest.mark.tier(2)
@pytest.mark.parametrize("text", REMOTE)
def test_without_a_master_each_command_says_so(text: str, run, tmp_path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("tiflow.cli.common.connection.REFUSED_S", 0.0)
    monkeypatch.chdir(tmp_path)
    for name in ("job", "bad", "stuck", "long"):
        (tmp_path / f"{name}.toml").write_text('argv = ["true"]')
    (tmp_path / "app").mkdir()
    (tmp_path / "app/pyproject.toml").write_text(commands.FILES["app/pyproject.toml"])
    address = f"127.0.0.1:{free_ports(1)[0]}"

    code, out, err = run("--master-addrs", address, *text.format(token="a" * 12, version="b" * 12).split())

    assert code == (1 if text == "doctor" else 7), err
    assert address in out + err


def test_the_shell_completes_names(cluster: Cluster, capfd, monkeypatch: pytest.MonkeyPatch):
    client = cluster.client()
    for id in ("nightly-1", "nightly-2", "at-night"):
        start_command(client, ["true"], id=id)

    def complete(words: str, addresses: str = cluster.master_addrs) -> set[str]:
        line = f"tiflow --master-addrs {addresses} {words}"
        for name, value in {"COMP_WORDS": line, "COMP_CWORD": str(line.count(" "))}.items():
            monkeypatch.setenv(name, value)
        monkeypatch.setenv("_TIFLOW_COMPLETE", "bash_complete")
        monkeypatch.setattr("tiflow.cli.common.names.TIMEOUT_S", 30.0 if addresses == cluster.master_addrs else 0.1)
        with pytest.raises(SystemExit):
            main([])
        return {one.removeprefix("plain,") for one in capfd.readouterr().out.split()}

    assert complete("job get nig") == {"nightly-1", "nightly-2"}
    assert complete("job cancel nightly-1 nig") == {"nightly-2"}
    assert complete("executor drain ") == {"e1", "e2"}
    assert complete("raft transfer ") == {"m1", "m2", "m3"}
    assert complete("job get ", "127.0.0.1:1") == set()


@pytest.mark.tier(2)
@pytest.mark.parametrize("args", ["status", "job list", "job cancel --all --search none --yes"])
def test_a_command_loads_no_large_library_that_it_does_not_need(cluster: Cluster, args: str):
    """Imports are most of the CPU time of a command."""
    code = f"""
import sys
from tiflow.cli.main import main
assert main({[*args.split(), "--master-addrs", cluster.master_addrs]}) == 0
large = "asyncio cloudpickle cryptography google.protobuf grpc re2 rich sqlalchemy structlog tiflow.sched"
large += " tomlkit yaml"
assert not (loaded := sys.modules.keys() & large.split()), loaded
"""
    subprocess.run([sys.executable, "-c", code], check=True)


@pytest.mark.tier(2)
@pytest.mark.parametrize("args", ["status >&-", "job list -q >&- 2>&-", "job list --watch | head -c 1 >/dev/null"])
def test_a_command_ends_if_nobody_reads_its_output(cluster: Cluster, args: str):
    command = f"{sys.executable} -m tiflow --master-addrs {cluster.master_addrs} {args}"

    subprocess.run(command, shell=True, check=True, timeout=30 * SLOWDOWN)


def test_an_outage_is_not_an_empty_list(run, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("tiflow.cli.common.connection.REFUSED_S", 0.0)

    assert run("job", "get", "a", "b", "--json", "--master-addrs", "127.0.0.1:1")[:2] == (7, "")
