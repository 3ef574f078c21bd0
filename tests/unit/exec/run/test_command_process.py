"""The agent's side of a running command."""

import contextlib
import os
from pathlib import Path

import pytest

from tests.unit.exec.conftest import context_in
from tiflow.exec.agent.actions import Assignment, Run
from tiflow.exec.run.commands import CommandProcess
from tiflow.spec.model import Command, TaskSpec


def slot(data_dir: Path) -> CommandProcess:
    assignment = Assignment(1, "j", 1, TaskSpec(Command(("true",))), 0, 1, 1)
    return CommandProcess(context_in(data_dir), "c1", Run(0, 1, assignment, 0, 1, ()))


async def test_output_that_is_left_in_the_pipes_is_read_after_the_process_has_ended(tmp_path: Path):
    command = slot(tmp_path)
    os.set_blocking(command.child_fds[0], False)
    written = 0
    while True:
        try:
            written += os.write(command.child_fds[0], b"x" * 4_096)
        except BlockingIOError:
            break

    command.close()

    assert (tmp_path / "logs/1/0.1.out").read_bytes() == b"x" * written
    for fd in command.child_fds:
        os.close(fd)


async def test_a_process_that_was_not_killed_and_keeps_writing_delays_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    command = slot(tmp_path)
    read = os.read
    reads = 0

    def refill_and_read(fd: int, size: int) -> bytes:
        """Simulate a process that fills the pipe as fast as it is read."""
        nonlocal reads
        reads += 1
        assert reads < 100, "the agent reads forever"
        with contextlib.suppress(BrokenPipeError):  # the other pipe is being read
            os.write(command.child_fds[0], b"y" * 4_096)
        return read(fd, size)

    os.write(command.child_fds[0], b"last output")
    monkeypatch.setattr(os, "read", refill_and_read)

    command.close()

    assert (tmp_path / "logs/1/0.1.out").read_bytes().startswith(b"last output")
    for fd in command.child_fds:
        os.close(fd)
