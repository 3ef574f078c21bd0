"""`tiflow audit`."""

import click

from tiflow.cli.common.command import command
from tiflow.cli.common.connection import connect
from tiflow.cli.common.options import Duration
from tiflow.cli.common.output import echo, local_time, print_data, print_record, print_table, shows_data
from tiflow.security.audit import AuditCheck, AuditLine


@command()
@click.option("--by", default="", metavar="NAME", help="Only calls made by this user or process.")
@click.option("--project", default="", metavar="NAME", help="Only calls that concern this project.")
@click.option("--refused", is_flag=True, help="Only calls that were refused.")
@click.option("--since", "since_s", default="1d", type=Duration(1), help="Only recent calls. Default: 1d.")
@click.option(
    "--limit",
    default=100,
    type=click.IntRange(0),
    metavar="N",
    help="Show the newest N lines; 0 shows all. Default: 100.",
)
@click.option(
    "--verify", is_flag=True, help="Check that no line was changed, removed or inserted. Exit with 1 otherwise."
)
def audit(by: str, project: str, refused: bool, since_s: float, limit: int, verify: bool) -> int:
    """Show the audit log of all masters, oldest line first.

    The log records every change, every refused call, and every read of secrets, results and backups. With --json,
    each line is an object that also includes the caller's credential and the revision.

    \b
    Examples:
      tiflow audit --by ops --since 1d
      tiflow audit --verify
    """
    if verify:
        return _verify()
    lines = connect().admin.audit.read(since=since_s, by=by, project=project, refused=refused, limit=limit)
    if shows_data():
        for line in lines:
            print_record(line, line.object)
    else:
        print_table(("TIME", "BY", "FROM", "METHOD", "OBJECT", "PROJECT", "OUTCOME"), map(_row, lines))
    if 0 < limit == len(lines):
        echo(f"these are the newest {limit} lines; --limit 0 shows all", err=True)
    for message in lines.missing:
        echo(f"warning: {message}", err=True)
    return 0


def _verify() -> int:
    checks = connect().admin.audit.verify()
    if not print_data(checks):
        rows = ((one.master, one.lines, one.head[:16] or "-", _state(one)) for one in checks)
        print_table(("MASTER", "LINES", "LAST HASH", "STATE"), rows)
    return int(any(one.problems for one in checks))


def _state(check: AuditCheck) -> str:
    state = "; ".join(check.problems) or "intact"
    if check.power_cuts:
        state += f" (power cuts that may have lost lines: {check.power_cuts})"
    return state


def _row(line: AuditLine) -> list[str]:
    who = line.principal
    if line.kind != "user":
        who = f"{line.kind} {who}".strip()
    outcome = line.outcome
    if line.count > 1:
        outcome += f" ({line.count} times)"
    cells = (
        local_time(int(line.time.timestamp() * 1_000))[:19],
        who,
        line.peer,
        line.method,
        line.object,
        line.project,
        outcome,
    )
    return [cell or "-" for cell in cells]
