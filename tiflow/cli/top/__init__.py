"""`tiflow top`: the cluster, live and full screen.

`keys` turns a state and a key into a state, and `screen` turns a state into lines. Only `fetch` calls the cluster,
and only `terminal` uses curses.
"""

import locale
import shutil
import sys

import click

from tiflow.base.startup import importing
from tiflow.cli.command import command
from tiflow.cli.connection import connect
from tiflow.cli.output import echo, is_live, is_wide, print_data
from tiflow.errors import FailedPrecondition

TIMEOUT_S, LOGS_TIMEOUT_S = 5.0, 10.0  #: they differ, so that `connect` returns two clients
WIDTH, WIDE_WIDTH = 120, 200  #: without a terminal, and with `-o wide`


@command(follows=True)
@click.option("--once", is_flag=True, help="Print one frame and exit. Default without a terminal.")
def top(once: bool) -> int:
    """Show jobs and executors live, on the full screen.

    Keys sort, filter, show errors and logs, cancel jobs and drain executors: press ? for a list, and q to quit.
    With --once the exit code is 1 if the cluster cannot schedule.

    \b
    Examples:
      tiflow top
      tiflow top --once
    """
    if once or not (is_live() and sys.stdin and sys.stdin.isatty()):
        return _print_once()
    if sys.platform == "win32":
        raise FailedPrecondition("the full screen needs curses, which Windows lacks; use `tiflow top --once`")
    try:
        with importing():
            from tiflow.cli.top.terminal import run
    except ImportError as error:
        if error.name not in ("curses", "_curses"):
            raise
        raise FailedPrecondition(
            f"{sys.executable} was built without curses; use another Python, or `tiflow status --watch`"
        ) from None
    return run(connect(TIMEOUT_S), connect(LOGS_TIMEOUT_S))


def _print_once() -> int:
    with importing():
        from tiflow.cli.top.fetch import snapshot
        from tiflow.cli.top.header import outage
        from tiflow.cli.top.screen import report
        from tiflow.cli.top.state import State
        from tiflow.cli.top.text import in_ascii, plain

    found = snapshot(client := connect(TIMEOUT_S))
    state = State(
        client.context, width=WIDE_WIDTH if is_wide() else shutil.get_terminal_size((WIDTH, 0)).columns, data=found
    )
    if not print_data(found, [job.id for job in found.jobs or ()]):
        lines = report(state) if locale.getencoding().upper() == "UTF-8" else map(in_ascii, report(state))
        echo("\n".join(plain(line).rstrip() for line in lines), indent=0)
    return 1 if outage(state) else 0
