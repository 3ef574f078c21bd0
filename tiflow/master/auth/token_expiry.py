"""Decides which tokens expire soon, and which of them callers still use."""

from collections.abc import Mapping
from heapq import nsmallest
from operator import attrgetter

from tiflow.daemon.metrics import MetricsPage
from tiflow.sched.state.access import AccessToken
from tiflow.security.principal import JOIN
from tiflow.security.tokens import EXPIRY_WARNING_MS
from tiflow.spec.model import DAY_MS, Millis

IN_USE_MS = 25 * 3_600_000  #: a token is in use for this long after a call, which covers a program that runs nightly
LIFETIME_MS_MIN = 7 * DAY_MS  #: a token with a shorter life is meant to expire while it is in use
SHOWN_MAX = 20


def is_near_end(token: AccessToken, now_ms: Millis) -> bool:
    """Whether to warn that a long-lived token expires soon or has expired. The warning never begins before the last
    quarter of the token's lifetime."""
    lifetime_ms = token.expires_at_ms - token.created_at_ms
    if lifetime_ms < LIFETIME_MS_MIN or token.revoked_at_ms or token.role == JOIN or token.is_login:
        return False
    warning_ms = min(EXPIRY_WARNING_MS, lifetime_ms // 4)
    return token.expires_at_ms < now_ms + warning_ms


def write_metrics(
    page: MetricsPage, tokens: Mapping[str, AccessToken], used_at_ms: Mapping[str, Millis], now_ms: Millis
) -> None:
    """Report the tokens that callers of this master must replace. An expired token stays while it is still sent.

    The label is the id and not the name, because only administrators may see who has a token.
    """
    in_use = (tokens[id] for id, at_ms in used_at_ms.items() if id in tokens and now_ms - at_ms < IN_USE_MS)
    ending = (token for token in in_use if is_near_end(token, now_ms))
    earliest = nsmallest(SHOWN_MAX, ending, key=attrgetter("expires_at_ms"))
    times_s = {token.id: token.expires_at_ms / 1_000 for token in earliest}
    page.gauge("tiflow_token_expiry_timestamp_seconds", "End of a token in use that expires soon", times_s, "token")
