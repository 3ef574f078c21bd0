"""`tiflow cluster`: the maintenance of the cluster."""

from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from tiflow.base.terminal import size
from tiflow.cli.admin.backup import restore, save, verify
from tiflow.cli.admin.raft import print_masters
from tiflow.cli.common.command import Command, Group, only_on_linux
from tiflow.cli.common.connection import connect
from tiflow.cli.common.output import echo, print_data, print_fields, span, when
from tiflow.cli.common.paths import OutputPath
from tiflow.errors import InvalidArgument, Unavailable
from tiflow.views.health import diagnose

if TYPE_CHECKING:
    from tiflow.views.records import ClusterInfo, HoldInfo

ELECTION_S = 2.0  #: how long `status` waits if no master is the leader


@click.group(cls=Group)
def cluster() -> None:
    """Back up, restore, hold and upgrade the cluster.

    \b
    Example: tiflow cluster status
    """


@cluster.command(reads=True)
def status() -> int:
    """Show the masters, the archive, the metadata database, backups, an upgrade and a hold in detail.

    `tiflow status` has executors, jobs and all that is wrong. The exit code is 1 if the cluster cannot schedule.

    "behind" is the number of changes that the metadata database lacks. Scheduling does not need the database, and
    the leader writes these changes when it is available again.

    \b
    Example: tiflow cluster status --master-addrs ip0:10240
    """
    from tiflow.views.overview import ClusterHealth

    info = _ask_status()
    trouble = diagnose(info.masters) or ("the leader does not answer; retry" if info.jobs is None else "")
    if print_data(ClusterHealth(not trouble, trouble, info), [info.cluster_id or None]):
        return 1 if trouble else 0
    _show(info)
    if trouble:
        echo(trouble, err=True)
    return 1 if trouble else 0


def _ask_status() -> "ClusterInfo":
    from tiflow.views.records import ClusterInfo

    client = connect()
    masters = client.raft_status()
    if any(master.role == "leader" for master in masters):
        return client.cluster_status()
    # an election may be about to end, or only the master that has answered is cut off from the leader
    with suppress(Unavailable):
        return connect(ELECTION_S).cluster_status()
    return ClusterInfo(masters=masters)


class _BackupCommand(Command):
    """`backup FILE`, or `backup verify FILE`."""

    def make_context(self, info_name: str | None, args: list[str], *more: Any, **extra: Any) -> click.Context:
        if args[:1] == ["verify"]:
            return verify.make_context(f"{info_name} verify", args[1:], *more, **extra)
        return super().make_context(info_name, args, *more, **extra)


@cluster.command(cls=_BackupCommand)
@click.argument("file", type=OutputPath(path_type=Path))
def backup(file: Path) -> None:
    """Back up the running cluster to FILE.

    The backup contains jobs, schedules, projects, executors, archived jobs and checkpoints, and the code and data of
    unfinished jobs and schedules. It contains no keys. `tiflow cluster backup verify FILE` checks it. For scheduled
    backups, see [backup] in the settings of the masters.

    `tiflow cluster restore` creates a new cluster from FILE. To move a cluster, stop its masters and use `tiflow raft
    backup`.

    \b
    Example: tiflow cluster backup tiflow-$(date +%F).backup
    """
    only_on_linux()
    save(connect().backup(), file)


@cluster.command("finalize-upgrade")
def finalize_upgrade() -> None:
    """Finalize an upgrade: enable the new features. Masters can no longer go back to the previous release.

    All masters must be running the new release. Without this command, the upgrade is finalized after [raft]
    finalize-after, 24 hours by default.

    \b
    Example: tiflow cluster finalize-upgrade
    """
    format = connect().finalize_upgrade()
    if not print_data({"format": format}):
        echo(f"the upgrade is final: the cluster uses format {format}")


@cluster.command("close-joining")
def close_joining() -> None:
    """Require a token from every executor that joins from now on.

    A new cluster with [security] open-join lets executors join without a token for an hour. This command ends that
    hour early, and cannot be undone. Executors that have joined stay; `tiflow cert revoke NAME` removes one.

    \b
    Example: tiflow cluster close-joining
    """
    connect().close_joining()
    if not print_data({"joining": "closed"}):
        echo("joining is closed: new executors need a token from `tiflow executor token`")


cluster.add_command(restore)


@cluster.command()
@click.argument("duration")
@click.option("--new-masters", metavar="HOST:PORT,...", multiple=True, help="Addresses of the future masters.")
def hold(duration: str, new_masters: tuple[str, ...]) -> int:
    """Keep tasks running while all masters are stopped.

    For DURATION (at most 1h), executors keep their tasks without a leader, and no master places them elsewhere, even
    if their machine dies. A hold can be extended, but not ended early. The exit code is 1 if an executor has not
    confirmed it within 10 s.

    \b
    Example: tiflow cluster hold 10m --new-masters ip0:10240,ip1:10240,ip2:10240
    """
    from tiflow.base.values import parse_duration_ms
    from tiflow.rpc.api import HOLD_MS_MAX, HOLD_MS_MIN

    duration_ms = parse_duration_ms(duration, "DURATION")
    if not HOLD_MS_MIN <= duration_ms <= HOLD_MS_MAX:
        raise InvalidArgument(f"DURATION = {duration}: must be between 1s and 1h")
    info = connect().hold(duration_ms / 1_000, new_masters=new_masters)
    if not print_data(info):
        print_fields(_hold_fields(info))
    return 1 if info.unconfirmed else 0


def _hold_fields(info: "HoldInfo") -> list[tuple[str, str]]:
    from tiflow.views.alerts import describe_hold

    names = ", ".join(info.unconfirmed)
    return [
        ("hold", describe_hold(info)),
        ("new masters", ", ".join(info.new_masters)),
        ("not confirmed", names and f"{names} (not connected); their tasks may be stopped"),
    ]


def _show(info: "ClusterInfo") -> None:
    print_masters(info.masters)
    database = info.metadata
    echo()
    if info.jobs is None:
        print_fields([("metadata", "unknown (no leader answers)")])
        return
    print_fields(
        [
            ("cluster", info.cluster_id),
            ("revision", f"{info.revision} (format {info.format})"),
            ("upgrade", _upgrade(info)),
            *(_hold_fields(info.hold) if info.hold else ()),
            ("archived jobs", info.archived or ""),
            ("archive", _archive(info)),
            ("metadata", _metadata(info)),
            ("database", database.url),
            ("error", database.error),
            ("note", database.note),
            ("last backup", when(database.backup_at_ms) if database.backup_at_ms else ""),
            ("backup failed", database.backup_error),
        ]
    )


def _upgrade(info: "ClusterInfo") -> str:
    from tiflow.views.alerts import describe_upgrade
    from tiflow.views.upgrade import obstacles

    if (upgrade := info.upgrade) is None:
        return ""
    wait = "" if upgrade.finalize_in_ms is None else f", or wait {span(upgrade.finalize_in_ms / 1_000)}"
    return describe_upgrade(upgrade) + (
        "" if obstacles(upgrade) else f"; run `tiflow cluster finalize-upgrade`{wait}"
    )


def _archive(info: "ClusterInfo") -> str:
    storage = info.metadata
    parts = [f"{size(storage.archive_bytes)} of {size(storage.archive_bytes_max)}", storage.archive_error]
    parts += [f"{master.name} is still copying {master.missing} items" for master in info.masters if master.missing]
    return "; ".join(filter(None, parts))


def _metadata(info: "ClusterInfo") -> str:
    database = info.metadata
    if not database.url:
        return "no database"
    return f"{database.state}, at revision {database.revision}, {database.behind} behind"
