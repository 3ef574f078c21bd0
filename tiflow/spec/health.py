"""Judges the health of a cluster by the status of its masters."""

from collections.abc import Sequence
from typing import TYPE_CHECKING

from tiflow.terminal import size

if TYPE_CHECKING:
    from tiflow.spec.views import MasterInfo


def leader_of(masters: Sequence["MasterInfo"]) -> "MasterInfo | None":
    """Return the leader that has answered. One of an earlier term has not noticed yet that it was replaced."""
    newest = max(master.term for master in masters)
    return next((master for master in masters if master.role == "leader" and master.term == newest), None)


def diagnose(masters: Sequence["MasterInfo"]) -> str:
    """Return why the cluster cannot schedule, with the remedy; "" if it can."""
    majority = len(masters) // 2 + 1
    reachable = [master for master in masters if master.reachable]
    if len(reachable) < majority:
        down = [master.name or master.address for master in masters if not master.reachable]
        return (
            f"no quorum: {len(reachable)} of {len(masters)} masters respond, {majority} are needed; "
            f"start {majority - len(reachable)} of {', '.join(down)}"
        )
    newest = max(master.term for master in reachable)
    leaders = [master for master in reachable if master.role == "leader" and master.term == newest]
    learners = [master.name or master.address for master in reachable if master.learner]
    if not leaders and len(reachable) - len(learners) < majority:
        return (
            f"no leader: {', '.join(learners)} lost its data and cannot vote until it has caught up; start the "
            "masters that are down, or restore the cluster from a backup"
        )
    if not leaders:
        return "no leader: an election is in progress; retry in a second"
    if leaders[0].restoring:
        return f"the leader {leaders[0].name} first restores jobs from the metadata database; check that it is up"
    if leaders[0].disk in ("low", "full"):
        shortage = disk_shortage(leaders[0])
        return f"the disk of the leader {leaders[0].name} is {shortage}; free space: it accepts no new work"
    differs = [f"{master.name}: {master.differs}" for master in reachable if master.differs]
    return "; ".join(differs)


def disk_shortage(master: "MasterInfo") -> str:
    return f"{master.disk}: {size(master.disk_free_bytes)} free, {size(master.disk_reserve_bytes)} needed"
