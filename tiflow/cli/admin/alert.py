"""`tiflow alert`."""

import sys

import click

from tiflow.base.user_text import decode_text
from tiflow.cli.common.command import Group
from tiflow.cli.common.connection import connect
from tiflow.cli.common.names import DESTINATION, PROJECT
from tiflow.cli.common.output import echo, note, print_data, print_error, print_outcome, print_table, when
from tiflow.cli.common.several import delete_each
from tiflow.errors import FailedPrecondition
from tiflow.views.overview import DestinationInfo

NO_DESTINATIONS = "alerts have no destinations; add one with `tiflow alert add URL`"


@click.group(cls=Group)
def alert() -> None:
    """Send what needs attention to chat or mail.

    The leader sends the warnings of `tiflow status` to each destination. A destination is any URL of Apprise, which
    supports more than 100 services. The URL is stored like a secret, and no command shows it.

    \b
    Examples:
      tiflow alert add 'slack://TOKEN/#ops'
      tiflow alert test
    """


@alert.command()
@click.argument("url", required=False)
@click.option("--name", default="", help="Name of the destination. Default: the URL's scheme, and the project.")
@click.option("--project", type=PROJECT, default="", help="Send only the problems of this project.")
def add(url: str | None, name: str, project: str) -> None:
    """Add a destination.

    Without URL, prompts for it or reads it from stdin, which keeps it out of the shell's history.

    \b
    Examples:
      tiflow alert add 'slack://TOKEN/#ops'
      tiflow alert add --project shop --name shop-team < url.txt
    """
    from tiflow.spec.secrets import URL_CHARS_MAX

    if url is None and sys.stdin.isatty():
        url = click.prompt("URL", hide_input=True, err=True)
    elif url is None:
        url = decode_text(sys.stdin.buffer.read(4 * URL_CHARS_MAX), "stdin")
    info = connect().alerts.add(url.strip(), name=name, project=project)
    print_outcome(info, f"alerts go to {info.name}; try it with `tiflow alert test {info.name}`")


@alert.command("list")
def list_() -> None:
    """List the destinations, and the ongoing conditions that they were told of.

    `tiflow status` shows everything that needs attention now, including failed jobs.

    \b
    Example: tiflow alert list
    """
    _print_destinations(list(connect().alerts.list()))


@alert.command()
@click.argument("names", nargs=-1, required=True, type=DESTINATION, metavar="NAME...")
def remove(names: tuple[str, ...]) -> int:
    """Remove destinations.

    \b
    Example: tiflow alert remove slack
    """
    return delete_each(names, connect().alerts.remove, "destination")


@alert.command()
@click.argument("names", nargs=-1, type=DESTINATION, metavar="[NAME]...")
@click.option("--project", type=PROJECT, default="", help="Without NAME, test only this project's destinations.")
@click.option("--dry-run", is_flag=True, help="Only list the destinations, without their URLs.")
def test(names: tuple[str, ...], project: str, *, dry_run: bool) -> int:
    """Send a test message to the destinations.

    The leader sends the message, as it does for real alerts. Exits with 1 if a message was not delivered.

    \b
    Examples:
      tiflow alert test
      tiflow alert test slack
    """
    if names and (project or dry_run):
        raise click.UsageError("NAME cannot be combined with --project or --dry-run")
    alerts = connect().alerts
    destinations = [one for one in alerts.list() if project in ("", one.project)]
    if dry_run:
        _print_destinations(destinations)
        return 0
    names = names or tuple(one.name for one in destinations)
    if not names:
        raise FailedPrecondition(NO_DESTINATIONS)
    tested = [alerts.test(name) for name in names]
    if not print_data(tested):
        for one in tested:
            if one.error:
                print_error(f"the test message did not reach {one.name}: {one.error}")
            else:
                echo(f"sent a test message to {one.name}")
    return 1 if any(one.error for one in tested) else 0


def _print_destinations(destinations: list[DestinationInfo]) -> None:
    if print_data(destinations):
        return
    if not destinations:
        note(NO_DESTINATIONS)
        return
    rows = (
        (one.name, f"{one.scheme}://", one.project or "all", when(one.added_at_ms), one.by, one.error or "-")
        for one in destinations
    )
    print_table(("NAME", "URL", "PROJECT", "ADDED", "BY", "ERROR"), rows)
    told: dict[str, list[str]] = {}
    for one in destinations:
        for summary in one.ongoing:
            told.setdefault(summary, []).append(one.name)
    if told:
        echo("")
        print_table(("SENT TO", "ONGOING PROBLEM"), ((", ".join(names), text) for text, names in told.items()))
