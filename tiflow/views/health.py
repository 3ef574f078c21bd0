"""Judges the health of a cluster by the status of its masters."""

from collections.abc import Iterator, Sequence
from datetime import UTC, datetime

from msgspec.structs import replace

from tiflow.base.addresses import is_local_address
from tiflow.base.durations import OFFSET_MS_MAX, show_offset
from tiflow.base.terminal import size
from tiflow.views.records import MasterInfo

SILENT_REMEDY = "check whether its disk hangs, then its log and the Raft port ([raft] port)"


def majority_of(masters: Sequence[MasterInfo]) -> int:
    return len(masters) // 2 + 1


def leader_of(masters: Sequence[MasterInfo]) -> MasterInfo | None:
    """Return the current leader, if it answered.

    A leader from an earlier term, or without a majority, is about to step down and is ignored.
    """
    if sum(master.reachable or master.is_slow for master in masters) < majority_of(masters):
        return None
    newest = max(master.term for master in masters)
    return next((master for master in masters if master.role == "leader" and master.term == newest), None)


def mark_silent(masters: Sequence[MasterInfo]) -> list[MasterInfo]:
    """Set `silent` on the members that run but do not answer the leader. Such a master cannot detect this."""
    leader = leader_of(masters)
    if leader is None:
        return list(masters)
    names = {peer.name for peer in leader.peers if peer.silent}
    return [replace(one, silent=can_vote(one) and bool(names & {one.name, one.address})) for one in masters]


def role_of(master: MasterInfo, masters: Sequence[MasterInfo]) -> str:
    if master.role == "leader" and master is not leader_of(masters):
        return "ex-leader"
    if master.learner:
        return "learner"
    if master.silent:
        return "silent"
    return master.role


def can_vote(master: MasterInfo) -> bool:
    return master.reachable and not master.learner and not master.silent and master.role != "forming"


def diagnose(masters: Sequence[MasterInfo]) -> str:
    """Return why the cluster cannot schedule, with the remedy; "" if it can."""
    majority = majority_of(masters)
    reachable = [master for master in masters if master.reachable]
    down = [master.name or master.address for master in masters if not master.reachable]
    if unformed := _why_not_formed(reachable, down):
        return unformed
    leader = leader_of(masters)
    for master in masters:
        if master.is_slow and not any(one.role == "leader" for one in masters):  # a follower hears only its leader
            return f"the leader {master.name} is slow to answer; check the load of its machine"
    if leader is None and len(reachable) < majority:
        return (
            f"no quorum: {len(reachable)} of {len(masters)} masters respond, {majority} are needed; "
            f"start {majority - len(reachable)} of {', '.join(down)}"
        )
    learners = [master.name or master.address for master in reachable if master.learner]
    if leader is None and len(reachable) - len(learners) < majority:
        return (
            f"no leader: {', '.join(learners)} lost its data and cannot vote until it has caught up; start the "
            "masters that are down, or restore the cluster from a backup"
        )
    if leader is None:
        return "no leader: an election is in progress; retry in a second"
    if leader.restoring:
        return (
            f"the leader {leader.name} is still restoring jobs; its log shows the progress. If the jobs come from "
            "the metadata database, check that the database is up"
        )
    if leader.disk in ("low", "full"):
        shortage = disk_shortage(leader)
        return f"the disk of the leader {leader.name} is {shortage}; free space: it accepts no new work"
    return ""


def _why_not_formed(reachable: Sequence[MasterInfo], down: Sequence[str]) -> str:
    forming = [master for master in reachable if master.role == "forming"]
    if not forming:
        return ""
    for master in reachable:
        if master.role == "leader" and not master.peers:
            return (
                f"master {master.name} runs alone, but is among the peers of {forming[0].name}; restart it with the "
                "same peers, and follow its instructions"
            )
    if len(forming) < len(reachable):
        return ""
    if down:
        return f"the cluster has not formed yet, which needs all of its masters to be up; start {', '.join(down)}"
    return "the cluster is forming; if this persists, check in the logs that all masters have the same peers"


def alone_warning(addresses: Sequence[str]) -> str:
    """Return a warning if the cluster has a single master that serves other machines, or else ""."""
    if len(addresses) != 1 or is_local_address(addresses[0]):
        return ""
    return (
        f"master {addresses[0]} is alone, so the cluster is not highly available; for three masters, list all their "
        "addresses in [raft] peers or --peers on each of them"
    )


def master_warnings(masters: Sequence[MasterInfo]) -> Iterator[tuple[str, str]]:
    """Yield the `Alert.subject` and the text of each warning about the masters of a cluster that has a leader."""
    if (leader := leader_of(masters)) is None:
        return
    for one in masters:
        # A master that is down cannot tell its name, so only its address identifies it.
        owner = f"master {one.address}"
        if one.is_slow:
            text = f"master {one.name} follows the leader, but has not answered in time; check the load of both"
            yield f"the load of {owner}", text  # if the master then dies, that is a new problem
        elif not can_vote(one):
            yield owner, f"master {one.name} {_why_no_vote(one)}; {_describe_majority(masters)}"
        if one.silent:
            yield f"the log of {owner}", f"master {one.name} runs, but does not store the log; {SILENT_REMEDY}"
        if one.disk != "ok" and one is not leader:
            yield f"the disk of {owner}", f"the disk of master {one.name} is {disk_shortage(one)}; free space"
        elif one.disk == "ok" and one.disk_filling:
            yield f"the disk of {owner}", _describe_filling(f"master {one.name}", one.disk_free_bytes)
        if one.certificate_due_ms is not None:
            yield f"the certificate of {owner}", describe_expiry(f"master {one.name}", one.certificate_due_ms)
    for name, due_ms in leader.executor_certificates_due_ms.items():
        yield f"the certificate of executor {name}", describe_expiry(f"executor {name}", due_ms)
    for name, free_bytes in leader.filling_executors.items():
        yield f"the disk of executor {name}", _describe_filling(f"executor {name}", free_bytes)
    offsets = leader.master_clocks_ms
    clocks = [("master", one.address, one.name, offsets.get(one.address, 0)) for one in masters if one.reachable]
    clocks += [("executor", name, name, offset_ms) for name, offset_ms in leader.executor_clocks_ms.items()]
    for kind, key, name, offset_ms in clocks:
        if abs(offset_ms) > OFFSET_MS_MAX:
            text = f"the clock of {kind} {name} is {show_offset(offset_ms)} the leader's"
            yield f"the clock of {kind} {key}", f"{text}; synchronize the clocks with NTP"


def _describe_filling(owner: str, free_bytes: int) -> str:
    return f"the disk of {owner} is nearly full; {size(free_bytes)} is left, so free space or enlarge the disk"


def _why_no_vote(master: MasterInfo) -> str:
    if not master.reachable:
        return "is down"
    if master.role == "forming":
        return "waits for masters that have other peers, which its log names"
    if master.learner:
        return "is catching up and cannot vote"
    return "does not answer the leader"


def _describe_majority(masters: Sequence[MasterInfo]) -> str:
    voters, majority = [one.name for one in masters if can_vote(one)], majority_of(masters)
    if len(voters) > majority:
        return f"a majority needs {majority} of {', '.join(voters)}"
    advice = "do not stop them"
    if any(one.role == "forming" for one in masters):
        advice = "begin a `tiflow cluster hold` before you restart them with the new peers"
    return f"a majority needs {' and '.join(voters)}, so {advice}"


def describe_expiry(owner: str, at_ms: int) -> str:
    at = f"{datetime.fromtimestamp(at_ms / 1_000, UTC):%Y-%m-%d %H:%M} UTC"
    return f"the certificate of {owner}, or its CA, is valid only until {at}; replace it (`tiflow cert --help`)"


def disk_shortage(master: MasterInfo) -> str:
    return f"{master.disk}: {size(master.disk_free_bytes)} free, {size(master.disk_reserve_bytes)} needed"
