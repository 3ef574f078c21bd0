"""`tiflow completion`, `tiflow version`."""

import platform

import click

from tiflow import __version__
from tiflow.cli.common.command import command
from tiflow.cli.common.output import echo, print_data


@click.command()
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
def completion(shell: str) -> None:
    """Print a completion script for your shell.

    \b
    bash:  source <(tiflow completion bash)
    zsh:   source <(tiflow completion zsh)
    fish:  tiflow completion fish | source
    """
    from click.shell_completion import get_completion_class

    from tiflow.cli.main import cli

    kind = get_completion_class(shell)
    assert kind is not None, f"click knows {shell}"
    echo(kind(cli, {}, "tiflow", "_TIFLOW_COMPLETE").source(), indent=0)


@command(local=True)
def version() -> None:
    """Print the versions of tiflow and of Python."""
    if not print_data({"tiflow": __version__, "python": platform.python_version()}):
        echo(f"tiflow {__version__} (Python {platform.python_version()})")
