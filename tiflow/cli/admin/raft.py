"""`tiflow raft`: the masters and their leader."""

from collections.abc import Sequence

import click

from tiflow.base.terminal import known_size, size
from tiflow.cli.common.command import Group
from tiflow.cli.common.connection import connect
from tiflow.cli.common.names import MASTER
from tiflow.cli.common.output import echo, note, print_data, print_outcome, print_table, span
from tiflow.views.health import (
    alone_warning,
    can_vote,
    diagnose,
    disk_shortage,
    leader_of,
    majority_of,
    master_warnings,
    role_of,
)
from tiflow.views.records import MasterInfo


@click.group(cls=Group)
def raft() -> None:
    """Inspect and manage the Raft group of the masters."""


@raft.command(reads=True)
def status() -> int:
    """Show the state of all masters.

    The exit code is 1 if the cluster cannot schedule, because it has no quorum, no leader, or a full disk.

    \b
    ROLE     a learner has lost its data and votes again when it has caught up;
             a silent master runs, but has not answered the leader for 5 s;
             an ex-leader has lost its majority and is about to step down
    LEADER   the leader that a master follows, or none if that leader is gone
    LAG      how many entries a follower is behind the leader
    DISK     free space; below raft.disk-reserve a leader accepts no new work
    CONTACT  time since the last response to the leader

    \b
    -o wide adds more columns, including:
    MATCH    last log entry that a follower has on disk
    CLOCK    how far a master's clock is ahead of the leader's; warns above 500 ms

    \b
    Example: tiflow raft status --master-addrs ip0:10240,ip1:10240,ip2:10240
    """
    from tiflow.rpc.status import reason
    from tiflow.views.overview import RaftHealth

    masters = connect().admin.raft_status()
    trouble, warnings = diagnose(masters), tuple(text for _, text in master_warnings(masters))
    if alone := alone_warning([one.address for one in masters]):
        warnings = (alone, *warnings)
    if not print_data(RaftHealth(not trouble, trouble, warnings, masters), [one.name for one in masters]):
        print_masters(masters)
        for master in masters:
            if master.error:
                echo(f"{master.name}: {reason(master.error)}", err=True)
        for warning in warnings:
            echo(f"warning: {warning}", err=True)
        if trouble:
            echo(trouble, err=True)
        elif len(masters) > 1 and all(map(can_vote, masters)):
            note(f"a majority needs any {majority_of(masters)} of the {len(masters)} masters")
    return 1 if trouble else 0


@raft.command()
@click.argument("to", required=False, default="", metavar="[MASTER]", type=MASTER)
def transfer(to: str) -> None:
    """Transfer leadership to another master.

    MASTER is a name or an address. Default: the most up-to-date follower.

    \b
    Example, before you shut down the leader's machine:
      tiflow raft transfer
    """
    leader = connect().admin.transfer_leadership(to)
    print_outcome({"leader": leader}, f"{leader} is the leader")


HEADERS = ("NAME", "ADDRESS", "ROLE", "TERM", "LEADER", "LAG", "DISK", "CONTACT")
WIDE = ("COMMIT", "APPLIED", "MATCH", "LOG", "DATA", "SNAPSHOT", "CLOCK", "VERSION")


def print_masters(masters: Sequence[MasterInfo]) -> None:
    rows = (_cells(master, masters) for master in masters)
    print_table(HEADERS + WIDE, [[row.get(name, "-") for name in HEADERS + WIDE] for row in rows], WIDE)


def _cells(master: MasterInfo, masters: Sequence[MasterInfo]) -> dict[str, object]:
    """Return the known cells of a master's row. Peers are listed by address, but a single master by its name."""
    leader = leader_of(masters)
    cells: dict[str, object] = {"NAME": master.name, "ADDRESS": master.address, "ROLE": role_of(master, masters)}
    leader_cell = "none"
    if leader:
        if master.leader in (leader.name, leader.address):
            leader_cell = leader.name
        for peer in leader.peers:
            if peer.name in (master.name, master.address):
                cells |= {"MATCH": peer.match_index, "LAG": peer.lag, "CONTACT": "none since the election"}
                if peer.last_contact_ms is not None:
                    cells["CONTACT"] = f"{span(peer.last_contact_ms / 1_000)} ago"
    if not master.reachable:
        return cells
    if leader and (offset_ms := leader.master_clocks_ms.get(master.address)) is not None:
        cells["CLOCK"] = ("-" if offset_ms < 0 else "+") + span(abs(offset_ms) / 1_000)
    if master.snapshot_age_s is not None:
        cells["SNAPSHOT"] = f"{master.snapshot_index}, {span(master.snapshot_age_s)} ago"
    return cells | {
        "TERM": master.term,
        "LEADER": leader_cell,
        "DISK": f"{size(master.disk_free_bytes)} free" if master.disk == "ok" else disk_shortage(master),
        "COMMIT": master.commit_index,
        "APPLIED": master.applied_index,
        "LOG": size(master.log_bytes),
        "DATA": known_size(master.data_bytes),
        "VERSION": master.version,
    }
