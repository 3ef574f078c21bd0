"""`tiflow completion`, `tiflow version`."""

import platform

import click

from tiflow import __version__
from tiflow.cli.common import echo, print_json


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


@click.command()
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
def version(as_json: bool) -> None:
    """Print the versions of tiflow and of Python."""
    if as_json:
        print_json({"tiflow": __version__, "python": platform.python_version()})
    else:
        echo(f"tiflow {__version__} (Python {platform.python_version()})")
