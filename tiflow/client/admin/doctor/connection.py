"""What keeps this client from using the masters: addresses, TLS, credentials and the clock."""

from collections.abc import Iterator

from tiflow.base.durations import OFFSET_MS_MAX, show_offset
from tiflow.client.admin.doctor.facts import Contact, Facts
from tiflow.views.alerts import CRITICAL, WARNING
from tiflow.views.health import describe_expiry
from tiflow.views.overview import Alert

CLOCK_CRITICAL_MS = 60_000  #: beyond this offset, new certificates are refused


def client_alerts(facts: Facts) -> tuple[Alert, ...]:
    return (*_connection(facts), *_credentials(facts), *_clock(facts))


def _connection(facts: Facts) -> Iterator[Alert]:
    if facts.client_error:
        yield Alert(CRITICAL, "connection", facts.client_error, "")
    if facts.overview_error:
        yield Alert(
            CRITICAL, "connection", f"the status cannot be read: {facts.overview_error}", "tiflow raft status"
        )
    has_answer = any(one.has_answered for one in facts.contacts)
    masters = facts.overview.masters if facts.overview else ()
    down = {master.address for master in masters if not master.reachable}  # the alerts of the cluster report these
    for one in facts.contacts:
        if not has_answer:
            remedy = "start the masters, or specify the right ones with --master-addrs or --context"
            if one.error == "no answer in time":
                remedy = "check whether its process or machine is hanging, and check the firewall"
            yield Alert(CRITICAL, "connection", f"cannot reach {_describe(one, remedy)}", "")
        elif not one.has_answered and one.address not in down:
            remedy = "correct the address or open the port; other masters forward requests meanwhile"
            yield Alert(WARNING, "connection", f"cannot reach {_describe(one, remedy)}", "")
    clusters = {one.own.cluster_id: one.address for one in facts.contacts if one.own and one.own.cluster_id}
    if len(clusters) > 1:
        addresses = " and ".join(clusters.values())
        text = f"{addresses} belong to different clusters; specify only the masters of one cluster"
        yield Alert(CRITICAL, "connection", text, "")


def _credentials(facts: Facts) -> Iterator[Alert]:
    for one in facts.contacts:
        if one.is_refused:
            remedy = "use a valid token (--token-file) or certificate with at least the role viewer"
            yield Alert(CRITICAL, "credentials", f"refused by {_describe(one, remedy)}", "")
    if facts.certificate_due_ms is not None:
        level = CRITICAL if facts.certificate_due_ms <= facts.now_ms else WARNING
        yield Alert(level, "credentials", describe_expiry("this client", facts.certificate_due_ms), "")


def _clock(facts: Facts) -> Iterator[Alert]:
    offsets = [one.clock_ms for one in facts.contacts if one.clock_ms is not None]
    offset_ms = min(offsets, key=abs, default=0)  # the alerts of the cluster report a master with a wrong clock
    if abs(offset_ms) > OFFSET_MS_MAX:
        level = CRITICAL if abs(offset_ms) > CLOCK_CRITICAL_MS else WARNING
        text = f"the clock of this client is {show_offset(offset_ms)} the masters'; synchronize the clocks with NTP"
        yield Alert(level, "clock", text, "timedatectl")


def _describe(contact: Contact, default_remedy: str) -> str:
    """Return the master, its error, and a remedy. Most errors of tiflow name their own remedy."""
    error = contact.error.rpartition("; last error: ")[2]  # the first part of a gRPC error is not informative
    problem, _, remedy = error.partition("; ")
    return f"master {contact.address}: {problem}; {remedy or default_remedy}"
