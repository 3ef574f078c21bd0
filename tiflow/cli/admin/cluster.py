"""`tiflow cluster`: cluster maintenance."""

import sys

import click

from tiflow.cli.admin.backup import backup
from tiflow.cli.admin.restore import restore
from tiflow.cli.common.command import Group
from tiflow.cli.common.connection import connect
from tiflow.cli.common.options import DurationType
from tiflow.cli.common.output import echo, print_data, print_fields, print_outcome, shows_data
from tiflow.rpc.api.cluster import HOLD_MS_MAX, HOLD_MS_MIN
from tiflow.views.alerts import describe_hold
from tiflow.views.overview import RebuildReport


@click.group(cls=Group)
def cluster() -> None:
    """Back up, restore, grow, resume, hold and upgrade the cluster.

    \b
    Example: tiflow cluster backup tiflow.backup
    """


@cluster.command("finalize-upgrade")
def finalize_upgrade() -> None:
    """Finalize an upgrade and enable its new features.

    Afterwards, masters can no longer be downgraded to the previous release. All masters and all connected
    executors must be running the new release, and older executors are refused afterwards. Without this command, the
    upgrade is finalized automatically after [raft] finalize-after (24 hours by default).

    \b
    Example: tiflow cluster finalize-upgrade
    """
    format = connect().admin.finalize_upgrade()
    print_outcome({"format": format}, f"the upgrade is final: the cluster uses format {format}")


@cluster.command("close-joining")
def close_joining() -> None:
    """Stop executors from joining without a token.

    A new cluster with [security] open-join lets executors join without a token for an hour. This command ends that
    hour early, and cannot be undone. Executors that have already joined stay in the cluster; to remove one, use
    `tiflow token revoke --certificates NAME`.

    \b
    Example: tiflow cluster close-joining
    """
    connect().admin.close_joining()
    print_outcome(
        {"joining": "closed"},
        "joining is closed: new executors need a token from `tiflow token create --role executor`",
    )


cluster.add_command(backup)
cluster.add_command(restore)


@cluster.command()
@click.option("--limits", is_flag=True, help="Also resume the limits that the rebuild has paused.")
@click.option("--dry-run", is_flag=True, help="Only list the losses.")
@click.option("-y", "--yes", is_flag=True, help="Do not ask for confirmation. Required without a terminal.")
def resume(*, limits: bool, dry_run: bool, yes: bool) -> None:
    """Resume the cluster after a rebuild from MySQL.

    The command lists what the rebuild has lost, and asks before it lets jobs run. Restored workflows stay paused,
    because they would repeat all their steps. Limits stay paused too, because the database does not know which of
    them you had paused. --limits resumes the limits that have values, unless you have paused them again.

    \b
    Example: tiflow cluster resume --limits
    """
    admin = connect().admin
    report = admin.resume(dry_run=True)
    if not shows_data():
        _print_losses(report)
    if dry_run:
        print_data(report)
        return
    if not yes and (shows_data() or not sys.stdin.isatty()):
        raise click.UsageError("cannot ask for confirmation; read the losses with --dry-run, then add --yes")
    if not yes and not click.confirm("Resume the cluster?", err=True):
        raise click.ClickException("not confirmed; nothing has changed")
    report = admin.resume(limits=limits)
    print_outcome(report, "the cluster is resumed")
    if report.paused_workflows:
        echo(f"workflows that stay paused until `tiflow job resume ID`: {len(report.paused_workflows):,}", err=True)
    if report.paused_limits:
        echo(
            f"limits that stay paused until `tiflow limit set NAME --resume`: {len(report.paused_limits):,}", err=True
        )


def _print_losses(report: RebuildReport) -> None:
    remedies = [
        f"{workflow} would pause at a child that has ended; if these children may run again, first use "
        f"`tiflow job delete {' '.join(children)}`"
        for workflow, children in report.lost_children.items()
    ]
    print_fields(
        [
            ("cluster", "paused" if report.paused else "not paused"),
            ("lost", "\n".join(report.lost)),
            ("missing apps", ", ".join(report.missing_apps)),
            ("missing secrets", ", ".join(report.missing_secrets)),
            ("paused workflows", ", ".join(report.paused_workflows)),
            ("lost children", "\n".join(remedies)),
            ("paused limits", ", ".join(report.paused_limits)),
            ("active apps", ", ".join(report.active_apps)),
            ("active schedules", ", ".join(report.active_schedules)),
        ]
    )


@cluster.command()
@click.argument("duration", type=DurationType(HOLD_MS_MIN, HOLD_MS_MAX))
@click.option("--new-masters", metavar="HOST:PORT,...", multiple=True, help="Addresses of the future masters.")
def hold(duration: float, new_masters: tuple[str, ...]) -> int:
    """Keep tasks running while all masters are stopped.

    For DURATION (at most 1h), executors keep running their tasks without a leader, and masters do not reschedule
    these tasks, even if an executor's machine dies. A hold can be extended, but not ended early. The exit code is 1
    if an executor does not confirm the hold within 15 s.

    \b
    Example: tiflow cluster hold 10m --new-masters ip0:10240,ip1:10240,ip2:10240
    """
    info = connect().admin.hold(duration, new_masters=new_masters)
    if not print_data(info):
        names = ", ".join(info.unconfirmed)
        print_fields(
            [
                ("hold", describe_hold(info)),
                ("new masters", ", ".join(info.new_masters)),
                ("not confirmed", names and f"{names} (not connected); their tasks may be stopped"),
            ]
        )
    return 1 if info.unconfirmed else 0
