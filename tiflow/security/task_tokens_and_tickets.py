"""Task tokens and executor tickets: claims that are signed with keyed BLAKE2b (RFC 7693) and never stored.

Each executor generates its own key at startup and sends it to each leader. An executor can therefore only create
tokens for the tasks that are placed on it, and tickets for itself.
"""

import hmac
import re
from hashlib import blake2b

from msgspec import Struct, msgpack

KEY_BYTES = 32
#: The tokens of trials (`tiflow.master.executors.trials`) have numbers from here on. No fence reaches it before 2112.
TRIAL_FENCE_MIN = 1 << 52
_MAC_BYTES = 32
_TASK_TOKEN = re.compile(r"tt_([0-9a-f]{16})([0-9a-f]{8})([0-9a-f]{8})_[0-9a-f]{64}")


class Ticket(Struct, frozen=True, array_like=True):
    """The leader's permission to call one executor about one job, or about the blobs of one project."""

    job_uid: int
    expires_at_ms: int  #: according to the leader's clock
    #: revision of the last revocation that the leader had seen; a later one invalidates the ticket
    revoked_revision: int
    project: str = ""  #: the project whose blobs the caller may read and write; if set, `job_uid` is 0


def sign_ticket(key: bytes, ticket: Ticket) -> bytes:
    data = msgpack.encode(ticket)
    return _mac(key, b"ticket" + data) + data


def read_ticket(key: bytes, signed: bytes) -> Ticket | None:
    """Decode a ticket. Return None unless it was signed with this key."""
    data = signed[_MAC_BYTES:]
    is_signed = hmac.compare_digest(signed[:_MAC_BYTES], _mac(key, b"ticket" + data))
    if not is_signed:
        return None
    return msgpack.decode(data, type=Ticket)


def task_token(key: bytes, fence: int, start: int, stop: int) -> str:
    """Return the token of tasks [start, stop) of a lease, which determines their job and attempt. All
    such tokens have the same length."""
    claim = f"tt_{fence:016x}{start:08x}{stop:08x}"
    return f"{claim}_{_mac(key, claim.encode()).hex()}"


def claim_of(token: str) -> tuple[int, int, int] | None:
    """Return the unchecked arguments of `task_token`; None for any other text."""
    found = _TASK_TOKEN.fullmatch(token)
    return found and (int(found[1], 16), int(found[2], 16), int(found[3], 16))


def _mac(key: bytes, data: bytes) -> bytes:
    """Each call gets a token, and HMAC through OpenSSL takes several times as long."""
    return blake2b(data, key=key, digest_size=_MAC_BYTES).digest()
