"""`tiflow replicate`."""

import click

from tiflow.cli.plugin import Group
from tiflow_replicate.cli.precheck import precheck
from tiflow_replicate.cli.running import check, cutover, skip, status


@click.group(cls=Group, commands=[precheck, status, check, cutover, skip])
def replicate() -> None:
    """Inspect, check and finish jobs that replicate a database (beta).

    Use `tiflow job` to start, pause, update and cancel them, like any other job.

    \b
    Example:
      tiflow replicate precheck replicate.toml
      tiflow job run -d replicate.toml --id shop
      tiflow replicate status shop --watch
      tiflow replicate cutover shop
    """
