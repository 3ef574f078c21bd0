"""The command line without a cluster. Its output for a real cluster is tested in tests/api."""

import json
import pickle
import subprocess
import sys
from collections.abc import Callable
from unittest.mock import Mock

import click
import pytest
from click.testing import CliRunner

from tiflow.base.terminal import size
from tiflow.cli.common.options import Options
from tiflow.cli.common.output import span
from tiflow.cli.job import log_printer
from tiflow.cli.main import cli, main
from tiflow.client.display.progress import counts
from tiflow.client.logs import LogChunk
from tiflow.views.health import diagnose
from tiflow.views.records import JobInfo, MasterInfo, TaskCounts

Run = Callable[..., tuple[int, str, str]]


@pytest.fixture
def run(capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> Run:
    monkeypatch.delenv("TIFLOW_MASTER_ADDRS", raising=False)

    def run(*args: str) -> tuple[int, str, str]:
        code = main(args)
        captured = capfd.readouterr()
        return code, captured.out, captured.err

    return run


def all_commands(group: click.Group, prefix: tuple[str, ...] = ()) -> list[tuple[str, ...]]:
    context = click.Context(group)
    found = []
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        found.append((*prefix, name))
        if isinstance(command, click.Group):
            found += all_commands(command, (*prefix, name))
    return found


@pytest.mark.parametrize("command", all_commands(cli), ids=" ".join)
def test_every_command_has_help(command: tuple[str, ...]):
    result = CliRunner().invoke(cli, [*command, "--help"])

    assert result.exit_code == 0
    assert f"Usage: cli {' '.join(command)}" in result.output
    needs_example = command != ("raft",)
    assert not needs_example or "tiflow " in result.output.split("Options:")[0]


@pytest.mark.parametrize("command", ["logs", "history", "retry", "files"])
def test_a_task_is_given_by_its_index(run: Run, command: str):
    code, _, error = run("job", command, "nightly", "--task", "x")
    assert code == 2
    assert "'x' is not a valid integer" in error


@pytest.mark.parametrize("timestamps", [False, True])
def test_logs_as_json_keep_characters_that_span_chunks(timestamps: bool, capfd, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(log_printer, "LINE_BYTES_MAX", 4)
    text = "aé€\N{GRINNING FACE}" * 3
    job = Mock()
    job.logs.return_value = [LogChunk(name, bytes([byte]), 1) for byte in text.encode() for name in ("out", "err")]

    with click.Context(cli, obj=Options(format="json")):
        log_printer.LogPrinter(job, timestamps=timestamps).print_task(0, 0, follow=False)

    records = map(json.loads, capfd.readouterr().out.splitlines())
    assert "".join(one["data"] for one in records if one["stream"] == "out") == text


def master(role: str, term: int = 1) -> MasterInfo:
    return MasterInfo(role=role, term=term)


@pytest.mark.parametrize(
    ("masters", "trouble"),
    [
        ([master("leader")], ""),
        ([master("leader"), master("follower"), master("unreachable")], ""),
        ([master("leader"), master("unreachable"), master("unreachable")], "no quorum: 1 of 3 masters respond"),
        ([master("candidate", 2), master("follower"), master("unreachable")], "no leader"),
        ([master("leader", 1), master("candidate", 2), master("unreachable")], "no leader"),
    ],
)
def test_explains_why_the_cluster_cannot_schedule(masters: list[MasterInfo], trouble: str):
    assert diagnose(masters).startswith(trouble)
    assert bool(diagnose(masters)) == bool(trouble)


def test_progress_shows_the_tasks_by_state():
    tasks = TaskCounts(total=10, succeeded=4, failed=1, running=2)

    assert counts(JobInfo(tasks=tasks)) == "4 succeeded, 1 failed, 2 running, 3 waiting"
    assert counts(JobInfo()) == "no tasks yet"


def test_formats_durations_and_sizes():
    assert [span(seconds) for seconds in (0.35, 2.4, 192, 18_420, 273_600)] == [
        "350ms",
        "2.4s",
        "3m12s",
        "5h07m",
        "3d04h",
    ]
    assert [size(number) for number in (0, 512, 1_536, 5 << 20)] == ["0 B", "512 B", "1.5 KiB", "5 MiB"]


def test_the_process_of_a_command_cannot_load_a_pickle():
    code = """
import pickle
from tiflow.cli.main import main
assert main() == 0
pickle.loads(pickle.dumps(print))
"""
    argv = [sys.executable, "-c", code, "token", "create", "--offline"]

    done = subprocess.run(argv, capture_output=True, text=True)

    assert "commands never load pickles" in done.stderr
    assert main(argv[3:]) == 0
    assert pickle.loads(pickle.dumps(print)) is print, "a program that calls `main` keeps its pickles"


@pytest.mark.parametrize("command", ["sh -c 'exit {item}'", "/bin/sh {item}", "'/my tools/sh' {item}"])
def test_the_call_of_a_command_names_its_program(command: str):
    assert JobInfo(command=command, arguments="item=3").call == "sh(item=3)"
    assert JobInfo(command=command).call == command
