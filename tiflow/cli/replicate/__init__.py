"""`tiflow replicate`."""

import click

from tiflow.cli.command import LazyGroup

COMMANDS = {
    "precheck": "tiflow.cli.replicate.precheck:precheck",
    "status": "tiflow.cli.replicate.running:status",
    "check": "tiflow.cli.replicate.running:check",
    "skip": "tiflow.cli.replicate.running:skip",
}


@click.group(cls=LazyGroup, paths=COMMANDS)
def replicate() -> None:
    """Check and inspect jobs that replicate a database.

    `tiflow job` starts, pauses, updates and cancels them, like other jobs.

    \b
    Example:
      tiflow replicate precheck replicate.toml
      tiflow job submit replicate.toml --id shop
      tiflow replicate status shop --watch
    """
