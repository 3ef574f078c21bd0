"""`tiflow raft`: the Raft group of the masters."""

from collections.abc import Sequence
from typing import TYPE_CHECKING

import click

from tiflow.cli.backup import backup, restore
from tiflow.cli.command import Group
from tiflow.cli.connection import connect
from tiflow.cli.output import echo, print_data, print_table, span
from tiflow.cli.raft_log import log
from tiflow.clock import OFFSET_MS_MAX, show_offset
from tiflow.spec.health import diagnose, disk_shortage
from tiflow.terminal import size

if TYPE_CHECKING:
    from tiflow.spec.views import MasterInfo


@click.group(cls=Group)
def raft() -> None:
    """Inspect and manage the Raft group of the masters."""


@raft.command(reads=True)
def status() -> int:
    """Show all masters. The exit code is 1 if the cluster cannot schedule: no quorum, no leader, or a full disk.

    \b
    ROLE     a learner has lost its data and votes again when it has caught up
    MATCH    last log entry that a follower has on disk
    LAG      entries by which a follower is behind the leader
    DISK     free space; below raft.disk-reserve-bytes a leader accepts no new work
    CONTACT  time since the last response to the leader
    CLOCK    how far its clock is ahead of the leader's; above 500 ms there is a warning, also for executors

    \b
    Example: tiflow raft status --master-addrs ip0:10240,ip1:10240,ip2:10240
    """
    from tiflow.rpc.status import reason

    masters = connect().raft_status()
    trouble, warnings = diagnose(masters), _clock_warnings(masters)
    if not print_data({"healthy": not trouble, "trouble": trouble, "warnings": warnings, "masters": masters}):
        print_table(HEADERS, _rows(masters))
        for master in masters:
            if master.error:
                echo(f"{master.name or master.address}: {reason(master.error)}", err=True)
        for warning in warnings:
            echo(f"warning: {warning}", err=True)
        if trouble:
            echo(trouble, err=True)
    return 1 if trouble else 0


@raft.command()
@click.argument("to", required=False, default="", metavar="[MASTER]")
def transfer(to: str) -> None:
    """Transfer the leadership to another master.

    MASTER is a name or an address. Default: the most up-to-date follower.

    \b
    Example, before the leader's machine is shut down:
      tiflow raft transfer
    """
    leader = connect().transfer_leadership(to)
    if not print_data({"leader": leader}):
        echo(f"{leader} is the leader")


@raft.command()
def snapshot() -> None:
    """Write a snapshot on every master and truncate the logs.

    \b
    Example: tiflow raft snapshot
    """
    indexes = connect().raft_snapshot()
    if not print_data(indexes):
        print_table(("MASTER", "SNAPSHOT INDEX"), list(indexes.items()))


raft.add_command(backup)
raft.add_command(restore)
raft.add_command(log)


HEADERS = (
    "NAME",
    "ADDRESS",
    "ROLE",
    "TERM",
    "LEADER",
    "COMMIT",
    "APPLIED",
    "MATCH",
    "LAG",
    "LOG",
    "SNAPSHOT",
    "DISK",
    "CONTACT",
    "CLOCK",
)


def _leader(masters: Sequence["MasterInfo"]) -> "MasterInfo | None":
    return max((one for one in masters if one.role == "leader"), key=lambda one: one.term, default=None)


def _clock_warnings(masters: Sequence["MasterInfo"]) -> list[str]:
    if (leader := _leader(masters)) is None:
        return []
    offsets = {f"master {one.name}": leader.master_clocks_ms.get(one.address, 0) for one in masters if one.reachable}
    offsets |= {f"executor {name}": offset_ms for name, offset_ms in leader.executor_clocks_ms.items()}
    return [
        f"the clock of {name} is {show_offset(offset_ms)} the leader's; synchronize the clocks with NTP"
        for name, offset_ms in offsets.items()
        if abs(offset_ms) > OFFSET_MS_MAX
    ]


def _rows(masters: Sequence["MasterInfo"]) -> list[tuple[object, ...]]:
    leader = _leader(masters)
    peers = {peer.name: peer for peer in leader.peers} if leader is not None else {}
    names = {master.address: master.name for master in masters if master.reachable}
    names |= {name: name for name in names.values()}  # a single master knows itself by name
    rows: list[tuple[object, ...]] = []
    for master in masters:
        peer = peers.get(master.name) or peers.get(master.address)  # masters know each other by address
        followed: tuple[object, ...] = ("-", "-", "-")
        if peer is not None:
            contact = "never" if peer.last_contact_ms is None else f"{span(peer.last_contact_ms / 1_000)} ago"
            followed = (peer.match_index, peer.lag, contact)
        if not master.reachable:
            unknown = ("-", "-", "-", "-")
            rows.append(
                (master.name, master.address, "unreachable", *unknown, *followed[:2], "-", "-", "-", followed[2], "-")
            )
            continue
        offset_ms = leader.master_clocks_ms.get(master.address) if leader is not None else None
        age_s = master.snapshot_age_s
        rows.append(
            (
                master.name,
                master.address,
                "learner" if master.learner else master.role,
                master.term,
                names.get(master.leader, "unknown"),
                master.commit_index,
                master.applied_index,
                *followed[:2],
                size(master.log_bytes),
                "-" if age_s is None else f"{master.snapshot_index}, {span(age_s)} ago",
                f"{size(master.disk_free_bytes)} free" if master.disk == "ok" else disk_shortage(master),
                followed[2],
                "-" if offset_ms is None else ("-" if offset_ms < 0 else "+") + span(abs(offset_ms) / 1_000),
            )
        )
    return rows
