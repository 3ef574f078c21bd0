"""Signs the tickets with which clients and other holders of data may call an executor."""

from tiflow.master.executors.session import Session
from tiflow.master.replica.replica import Replica
from tiflow.security.task_tokens_and_tickets import Ticket, sign_ticket

TICKET_MS = 600_000


def ticket_for(
    replica: Replica,
    session: Session | None,
    *,
    job_uid: int = 0,
    project: str = "",
    expires_at_ms: int = 0,
) -> bytes:
    """Return a ticket for the executor of `session`, or b"" if the executor has no session.

    The ticket is valid for TICKET_MS, but not after `expires_at_ms`, the end of the caller's own credentials.
    """
    if session is None or not session.key:
        return b""
    until_ms = replica.proposer.wall_ms() + TICKET_MS
    if expires_at_ms:
        until_ms = min(until_ms, expires_at_ms)
    revision = replica.state.access.revoked_revision
    return sign_ticket(session.key, Ticket(job_uid, until_ms, revision, project))
