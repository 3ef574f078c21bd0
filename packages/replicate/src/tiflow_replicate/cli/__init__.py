"""`tiflow replicate`."""

import click

from tiflow.cli.plugin import Group
from tiflow_replicate.cli.precheck import precheck
from tiflow_replicate.cli.running import check, skip, status


@click.group(cls=Group, commands=[precheck, status, check, skip])
def replicate() -> None:
    """Check and inspect jobs that replicate a database (beta).

    `tiflow job` starts, pauses, updates and cancels them, like other jobs.

    \b
    Example:
      tiflow replicate precheck replicate.toml
      tiflow job run -d replicate.toml --id shop
      tiflow replicate status shop --watch
    """
