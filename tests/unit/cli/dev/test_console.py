"""The parts of the terminal of `tiflow dev`. tests/system/clients/test_dev_terminal.py uses a real terminal."""

import os
import socket
from contextlib import closing
from pathlib import Path

import pytest

from tiflow.base.env_file import read_env_file
from tiflow.cli.dev import breakpoints
from tiflow.cli.dev.calls import CallPrinter
from tiflow.cli.dev.workspace import Workspace
from tiflow.errors import InvalidArgument
from tiflow.exec.agent.actions import Assignment, EndedAttempt
from tiflow.exec.dev.debugger import Debugger
from tiflow.exec.dev.feed import Feed
from tiflow.exec.dev.protocol import Ended, Printed
from tiflow.exec.ends import TaskEnd
from tiflow.python import running
from tiflow.spec.causes import Cause
from tiflow.spec.model import Command, Python, TaskSpec


@pytest.fixture
def workspace(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Workspace:
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("VIRTUAL_ENV", raising=False)
    return Workspace(Path("/data"))


def test_a_flood_is_counted_and_hides_neither_failures_nor_other_functions(workspace: Workspace, capsys):
    printer = CallPrinter(workspace)
    for index in range(1_000):
        printer.show(Printed(0, "busy", "job", index, "", ["noise"]))
        printer.show(Ended(0, "busy", "job", index, "", "succeeded", 1))
    printer.show(Ended(1, "busy", "job", 1_000, "", "failed", 1, "rare"))
    printer.show(Printed(1, "quiet", "other", None, "", ["hello"]))
    printer.show(Printed(6, "busy", "job", 7, "", ["later"]))

    assert [line[9:] for line in capsys.readouterr().err.splitlines()[220:]] == [
        "busy[1000] failed after 0ms (job job): rare",
        "quiet | hello",
        "busy: 980 more calls, 800 more output lines; see `tiflow job logs job`",
        "busy[7] | later",
    ]


def test_a_traceback_that_the_task_has_logged_is_not_repeated(workspace: Workspace, capsys):
    printer = CallPrinter(workspace)
    printer.show(Printed(0, "f", "job", None, "", ["Traceback", "  line 1", "Error"]))
    for line in (1, 2):
        printer.show(Ended(0, "f", "job", None, "", "failed", 1, "Error", f"Traceback\n  line {line}\nError\n"))

    text = capsys.readouterr().err
    assert text.count("line 1") == text.count("line 2") == 1


def test_a_job_is_named_with_its_project():
    lines: list[str] = []
    task = Assignment(1, "staging:mail-1", 1, TaskSpec(work=Command(argv=("mail",))), 0, 1, 1)

    Feed(lines.append).printed(task, 0, [b"hello"])

    assert '"staging:mail-1"' in lines[0]


@pytest.mark.parametrize(("cause", "count"), [(Cause.SUCCEEDED, 0), (Cause.RAISED, 1)])
def test_a_sweep_of_the_outbox_is_shown_only_if_it_fails(cause: Cause, count: int):
    lines: list[str] = []
    task = Assignment(1, "sweep-1", 1, TaskSpec(work=Python(function="shop:outbox._sweep")), 0, 1, 1)

    Feed(lines.append).ended(EndedAttempt(task, 0, 0, 1, TaskEnd(cause, 1)), "")

    assert len(lines) == count


def test_output_cannot_control_the_terminal(workspace: Workspace, capsys):
    CallPrinter(workspace).show(Printed(0, "f", "job", None, "", ["1%\r\x1b[31m100%\x1b]0;title\x07\r"]))

    text = capsys.readouterr().err.strip()
    assert "f | 100%" in text
    assert text.isprintable()


def test_only_copies_of_existing_files_are_renamed(workspace: Workspace, tmp_path: Path):
    (tmp_path / "a.py").touch()

    for copy in ("/data/e0/work/3/w12", "/data/e1/work/482019374655/w4"):
        assert workspace.with_own_paths(f'"{copy}/a.py" "{copy}/b.py"') == f'"{tmp_path}/a.py" "{copy}/b.py"'


def test_an_edit_of_the_env_file_is_reported_once(workspace: Workspace, tmp_path: Path, capsys):
    (tmp_path / ".env").write_text("A=1")
    workspace.report_env_edit()
    workspace.report_env_edit()

    assert capsys.readouterr().err.count("restart `tiflow dev`") == 1


@pytest.mark.parametrize("content", [b"A=\xff", b"A=\0"])
def test_a_broken_env_file_is_named(tmp_path: Path, content: bytes):
    (tmp_path / ".env").write_bytes(content)

    with pytest.raises(InvalidArgument, match=r"\.env: "):
        read_env_file(tmp_path)


def is_skipped(address: str) -> bool:
    skips = []
    with running.at_end_of_task():
        Debugger(address, lambda _: None, lambda: skips.append(1)).set_trace()
    return skips == [1]


def test_without_a_terminal_a_breakpoint_is_skipped(workspace: Workspace, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(os, "isatty", lambda _: False)
    with closing(breakpoints.BreakpointServer(workspace)) as server:
        server.start()

        assert is_skipped(server.address)


def test_a_debugger_tells_another_user_nothing(monkeypatch: pytest.MonkeyPatch):
    address = f"tiflow-test-{os.getpid()}"
    monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)
    with socket.create_server(f"\0{address}", family=socket.AF_UNIX) as server:
        assert is_skipped(address)

        with server.accept()[0] as connection:
            assert connection.recv(1) == b""
