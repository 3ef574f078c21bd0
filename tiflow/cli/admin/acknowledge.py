"""`tiflow acknowledge`: takes failures out of what needs attention."""

import click

from tiflow.cli.common.command import command
from tiflow.cli.common.connection import connect
from tiflow.cli.common.output import echo, print_outcome
from tiflow.cli.common.several import for_each
from tiflow.views.overview import Problem


@command()
@click.argument("names", nargs=-1, metavar="[NAME]...")
@click.option("--executor", is_flag=True, help="The names are those of lost executors.")
@click.option("--all", "everything", is_flag=True, help="All failures so far, also those that are not shown.")
def acknowledge(names: tuple[str, ...], *, executor: bool, everything: bool) -> int:
    """Mark failures as seen, so that they need no attention.

    NAME is a job that has failed or is failing, or a schedule that could not start. The failure leaves `tiflow
    status` and the dashboard for everybody, and later failures show again. The job itself does not change.
    Conditions that last, such as a job that waits, stay until their cause is removed.

    \b
    Examples:
      tiflow acknowledge nightly-20261125T013000Z
      tiflow acknowledge --executor gpu-3
      tiflow acknowledge --all
    """
    if everything == bool(names) or (everything and executor):
        raise click.UsageError("give names, or only --all")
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
