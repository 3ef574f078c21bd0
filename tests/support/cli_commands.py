"""The list of all commands of the command line, and a fixture that runs a command in this process."""

from collections.abc import Iterator

import click
import pytest

from tiflow.cli.main import cli, main


def leaves(group: click.Group = cli, prefix: str = "") -> Iterator[tuple[str, click.Command]]:
    context = click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        assert command is not None
        if not isinstance(command, click.Group) or command.invoke_without_command:
            yield prefix + name, command
        if isinstance(command, click.Group):
            yield from leaves(command, f"{prefix}{name} ")


COMMANDS = dict(leaves())


def name_of(text: str) -> str:
    return max((name for name in COMMANDS if f"{text} ".startswith(f"{name} ")), key=len)


@pytest.fixture
def run(capfd: pytest.CaptureFixture[str]):
    def run(*args: str) -> tuple[int, str, str]:
        return main(args), *capfd.readouterr()

    return run
