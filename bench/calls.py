"""Shows the Python function calls that one operation costs in each process of a cluster.

tests/support/python_calls.py explains what is counted, and defines the budgets.
"""

from itertools import islice

import click
from rich.console import Console
from rich.table import Table

from tests.support.python_calls import BUDGETS, ROLES, Calls, counted_cluster

REPETITIONS = 25


def show_functions(console: Console, operation: str, calls: Calls, most: int) -> None:
    for role, counts in calls.items():
        table = Table("calls", "function", title=f"{operation}: {role}", title_justify="left", box=None)
        for name, count in counts.most_common(most):
            table.add_row(str(count), name)
        if counts:
            console.print(table)


@click.command(help=__doc__)
@click.argument("operations", nargs=-1, type=click.Choice(list(BUDGETS)))
@click.option("--functions", default=0, metavar="N", help="Also list the N most frequent functions of each role.")
def main(operations: tuple[str, ...], functions: int) -> None:
    console = Console(width=118, highlight=False)
    table = Table("", *ROLES, "total", "budget", title="Python function calls for one operation")
    with counted_cluster() as cluster:
        for operation in operations or BUDGETS:
            *_, calls = islice(cluster.measure(operation), REPETITIONS)
            counts = [calls[role].total() for role in ROLES]
            table.add_row(operation, *(f"{count:,}" for count in (*counts, sum(counts), BUDGETS[operation])))
            if functions:
                show_functions(console, operation, calls, functions)
    console.print(table)


if __name__ == "__main__":
    main()
