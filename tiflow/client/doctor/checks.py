"""The checks of the cluster as a whole, and of this client: pure functions of `Facts`."""

from collections import Counter
from collections.abc import Iterator

from tiflow.client.doctor import host_checks
from tiflow.client.doctor.facts import Facts
from tiflow.client.doctor.host_checks import time_left
from tiflow.client.doctor.results import CLIENT, EXECUTOR, MASTER, Result, group
from tiflow.security.tokens import EXPIRY_WARNING_MS
from tiflow.views.diagnosis import FAIL, OK, UNKNOWN, WARN, Finding
from tiflow.views.executors import by_name
from tiflow.views.health import SILENT_REMEDY, diagnose
from tiflow.views.upgrade import obstacles, pending_upgrade

BEHIND_MAX = 10_000  #: entries, as in the alerts
GONE_WARN_MS = 3_600_000


def judge(facts: Facts) -> tuple[Finding, ...]:
    return group(result for check in (*CHECKS, *host_checks.CHECKS) for result in check(facts))


def _split(text: str) -> tuple[str, str]:
    """Split an error of tiflow into the problem and the remedy."""
    text = text.rpartition("; last error: ")[2]  # a gRPC error, whose first part is not informative
    problem, _, remedy = text.partition("; ")
    return problem, remedy


def connection(facts: Facts) -> Iterator[Result]:
    if facts.client_error:
        yield Result("connection", FAIL, *_split(facts.client_error), CLIENT)
    reached = [one for one in facts.contacts if one.has_answered]
    known = {master.address: master for master in facts.masters}
    for one in facts.contacts:
        master, (problem, remedy) = known.get(one.address), _split(one.error)
        if one.has_answered:
            name = one.own.name if one.own else one.address
            yield Result("connection", OK, "reachable from this client", "", MASTER, name)
        elif not reached:
            remedy = remedy or "start the masters, or specify the right ones with --master-addrs or --context"
            if problem == "no answer in time":
                remedy = "check whether its process or machine is hanging, and check the firewall"
            yield Result("connection", FAIL, problem, remedy, MASTER, one.address)
        elif master is None or master.reachable:  # `peers` reports one that is down
            remedy = remedy or "correct the address or open the port; other masters forward requests meanwhile"
            name = master.name if master else one.address
            yield Result("connection", WARN, f"this client cannot reach it: {problem}", remedy, MASTER, name)
    clusters = {one.own.cluster_id: one.address for one in facts.contacts if one.own and one.own.cluster_id}
    if len(clusters) > 1:
        text = f"{' and '.join(clusters.values())} belong to different clusters"
        yield Result("connection", FAIL, text, "specify only the masters of one cluster", CLIENT)


def credentials(facts: Facts) -> Iterator[Result]:
    refusals = [one for one in facts.contacts if one.is_refused]
    for one in refusals:
        problem, remedy = _split(one.error)
        remedy = remedy or "use a valid token (--token-file) or certificate with at least the role viewer"
        yield Result("credentials", FAIL, problem, remedy, MASTER, one.address)
    caller = facts.caller
    if caller:
        text = str(caller)
        if caller.role:
            text += f", role {caller.role}"
        left_ms = caller.expires_at_ms - facts.now_ms
        has_end = caller.proof == "token" and caller.expires_at_ms > 0
        if has_end:
            text += f"; the token expires in {time_left(left_ms)}"
        status = WARN if has_end and left_ms < EXPIRY_WARNING_MS else OK
        yield Result("credentials", status, text, "get a new one from `tiflow token create`", CLIENT)


def quorum(facts: Facts) -> Iterator[Result]:
    if not facts.masters:
        if facts.client_error:
            why = "the settings of this client are invalid"
        elif any(one.is_refused for one in facts.contacts):
            why = "the masters refuse this client"
        else:
            why = "no master answers"
        yield Result("quorum", UNKNOWN, f"the cluster was not checked: {why}")
    elif trouble := diagnose(facts.masters):
        problem, remedy = _split(trouble)
        yield Result("quorum", FAIL, problem, remedy or "see `tiflow raft status` and the runbooks")
    elif facts.leader_error:
        yield Result("quorum", FAIL, facts.leader_error, "retry; then see `tiflow raft status` and its log")
    else:
        up = [master for master in facts.masters if master.reachable and not master.silent]
        leader = max(up, key=lambda master: (master.role == "leader", master.term))
        yield Result("quorum", OK, f"{len(up)} of {len(facts.masters)} masters are up; the leader is {leader.name}")


def peers(facts: Facts) -> Iterator[Result]:
    if len(facts.masters) <= 1:
        return
    names = {master.address: master.name or master.address for master in facts.masters}
    followers = {peer.name: peer for master in facts.masters if master.role == "leader" for peer in master.peers}
    own_errors = {one.address: one.error for one in facts.contacts}
    for master in facts.masters:
        name, peer = names[master.address], followers.get(master.address) or followers.get(master.name)
        cut_off = [
            one.own.name
            for one in facts.contacts
            if one.own and any(seen.address == master.address and not seen.reachable for seen in one.view)
        ]
        if not master.reachable:
            problem, remedy = _split(own_errors.get(master.address) or master.error)
            status, text = FAIL, f"does not answer: {problem}"
            remedy = remedy or "start it; if it is running, check whether it hangs, then its log and the network"
        elif cut_off:
            status, text = FAIL, f"runs, but {', '.join(cut_off)} cannot reach it"
            remedy = "check the network and the certificates between the masters"
        elif peer and not peer.connected:
            status, text = FAIL, "answers, but gets no log from the leader"
            remedy = (
                "if it has just started, check again; otherwise open the Raft port ([raft] port), and see its log"
            )
        elif master.silent:
            status, text, remedy = FAIL, "runs, but does not answer the leader", SILENT_REMEDY
        elif master.learner or (peer and peer.lag > BEHIND_MAX):
            status, text = WARN, "is far behind the leader"
            if master.learner:
                text = "lost its data, and is catching up"
            remedy = "do not stop another master until `tiflow raft status` shows no lag"
        elif any(other.reachable and other is not master for other in facts.masters):
            status, text, remedy = OK, "reachable from the other masters", ""
        else:
            continue
        yield Result("peers", status, text, remedy, MASTER, name)


def executors(facts: Facts) -> Iterator[Result]:
    if facts.executors is None:
        if facts.masters:
            yield Result("executors", UNKNOWN, facts.leader_error)
        return
    listed = by_name(facts.executors).values()
    for one in listed:
        if one.state == "gone":
            if not one.drain and facts.now_ms - (one.gone_at_ms or 0) < GONE_WARN_MS:
                remedy = "start it again, unless it was stopped on purpose; the log on its machine says why"
                yield Result("executors", WARN, "gone within the last hour", remedy, EXECUTOR, one.name)
        elif not one.connected:
            remedy = "check that it is running and can reach the masters"
            yield Result("executors", WARN, "has no session with the leader", remedy, EXECUTOR, one.name)
        elif trouble := one.trouble or one.unhealthy or one.stuck:
            remedy = "see `tiflow executor get NAME` and `tiflow executor get NAME --log`"
            yield Result("executors", WARN, trouble, remedy, EXECUTOR, one.name, 0)
        elif one.relay:
            remedy = "repair the network between it and the leader; it still receives tasks meanwhile"
            yield Result("executors", WARN, f"its session is relayed by {one.relay}", remedy, EXECUTOR, one.name)
    counts = Counter(one.state for one in listed)
    text = ", ".join(f"{count} {state}" for state, count in sorted(counts.items())) or "none has registered"
    remedy = "jobs wait until you start an executor (`tiflow executor --help`), or undrain one"
    yield Result("executors", OK if counts["alive"] else WARN, text, remedy)


def metadata(facts: Facts) -> Iterator[Result]:
    if facts.cluster is None:
        if facts.masters:
            yield Result("metadata", UNKNOWN, facts.leader_error)
        return
    store = facts.cluster.metadata
    place = f"the database {store.url}"
    if store.archive_error:
        yield Result(
            "metadata", FAIL, f"the archive has an error: {store.archive_error}", "see the log of the leader"
        )
    elif not store.url:
        yield Result("metadata", OK, "the archive on the masters is available")
    elif store.state == "unavailable":
        remedy = "check the database server, and [metadata] url; jobs still run, but none expire from the masters"
        yield Result("metadata", FAIL, f"{place} is unavailable: {store.error}", remedy)
    elif store.state != "available" or store.note or store.has_backlog:
        text = f"{place} is {store.state}, {store.behind} changes behind"
        if store.note:
            text += f": {store.note}"
        yield Result("metadata", WARN, text, "see `tiflow status -o wide` and the runbooks")
    else:
        yield Result("metadata", OK, f"{place} is available")
    if store.backup_error:
        yield Result("backup", FAIL, store.backup_error, "check the masters' `[backup] to` setting")
    elif store.backup_at_ms:
        yield Result("backup", OK, f"the last one is {time_left(facts.now_ms - store.backup_at_ms)} old")


def versions(facts: Facts) -> Iterator[Result]:
    up = [master for master in facts.masters if master.reachable]
    if not up:
        return
    usual = Counter(master.version for master in up).most_common(1)[0][0]
    found = [(MASTER, master.name, master.version) for master in up]
    found += [(EXECUTOR, host.name, host.version) for host in facts.executor_hosts if not facts.executors]
    found += [(EXECUTOR, one.name, one.version) for one in facts.executors or () if one.state != "gone"]
    others = [one for one in (*found, (CLIENT, "", facts.client.version)) if one[2] not in ("", usual)]
    for kind, name, version in others:
        remedy = "install the same release everywhere, first on the masters"
        yield Result("versions", WARN, f"has {version}; most masters have {usual}", remedy, kind, name)
    upgrade = facts.cluster and pending_upgrade(facts.cluster.format or 0, facts.masters)
    if upgrade:
        remedy = "finish it, then run `tiflow cluster finalize-upgrade`"
        why = obstacles(upgrade)
        text = "an upgrade is not finalized"
        if why:
            text += f": {why}"
        yield Result("versions", WARN, text, remedy)
    elif not others:
        yield Result("versions", OK, f"all reachable processes run {usual}")


def security(facts: Facts) -> Iterator[Result]:
    for master in facts.masters:
        if master.auth == "insecure":
            text, remedy = "anyone who reaches its port can run code", "remove --insecure; see `tiflow cert --help`"
            yield Result("security", WARN, text, remedy, MASTER, master.name)


CHECKS = (connection, credentials, quorum, peers, executors, metadata, versions, security)
