"""`tiflow acknowledge`: dismisses the alerts for failures."""

import click

from tiflow.cli.common.command import command
from tiflow.cli.common.connection import connect
from tiflow.cli.common.output import echo, print_outcome
from tiflow.cli.common.several import for_each
from tiflow.views.overview import Problem


@command()
@click.argument("names", nargs=-1, metavar="[NAME]...")
@click.option("--executor", is_flag=True, help="Acknowledge lost executors instead of jobs.")
@click.option("--all", "everything", is_flag=True, help="Acknowledge all failures so far, even those not shown.")
def acknowledge(names: tuple[str, ...], *, executor: bool, everything: bool) -> int:
    """Mark failures as seen, and dismiss their alerts.

    NAME is a job that has failed or is failing, or a schedule that could not start a run. The alert disappears from
    `tiflow status` and the dashboard for all users. For a failed job, this includes the earlier jobs of its
    function with the same error. Later failures raise a new alert, and no job changes. Alerts for ongoing conditions,
    such as a waiting job, remain until you remove their cause.

    \b
    Examples:
      tiflow acknowledge nightly-20261125T013000Z
      tiflow acknowledge --executor gpu-3
      tiflow acknowledge --all
    """
    if everything == bool(names) or (everything and executor):
        raise click.UsageError("specify names, or --all on its own")
    admin = connect().admin
    if everything:
        admin.acknowledge_all()
        left = admin.overview().problems
        text = "acknowledged all failures in your projects"
        if left:
            text += "; `tiflow status` shows what still needs attention"
        print_outcome(left, text)
        return 0
    return for_each(names, admin.acknowledge_executor if executor else admin.acknowledge, _show)


def _show(problems: tuple[Problem, ...]) -> None:
    for problem in problems:
        echo(f"acknowledged {problem.kind} {problem.name} ({problem.state})")
