"""Tokens expire by default, with a warning before and a clear error after."""

from contextlib import suppress
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from tiflow.client.admin.tokens import Tokens
from tiflow.daemon.metrics import MetricsPage
from tiflow.errors import Unauthenticated
from tiflow.master.api.overview import expiring_tokens
from tiflow.master.auth import token_expiry
from tiflow.master.auth.authentication import Authenticator
from tiflow.sched.machine import Machine
from tiflow.sched.state.access import AccessToken
from tiflow.security.principal import USER, Principal
from tiflow.spec.model import DAY_MS
from tiflow.web.handlers.access import TokenSettings

ADA = AccessToken("a", b"", "ada", "viewer", created_at_ms=DAY_MS, expires_at_ms=91 * DAY_MS)
ADMIN, OTHER = Principal(USER, "ops", "admin"), Principal(USER, "bob", "viewer")
HOLDER = Principal(USER, "ada", "viewer", proof_id=ADA.id)


@pytest.mark.parametrize(("options", "ttl_ms"), [({}, 90 * DAY_MS), ({"ttl": None}, 0)])
def test_a_token_expires_unless_it_is_told_not_to(options: dict[str, None], ttl_ms: int):
    masters = Mock(call=Mock(return_value=""))
    Tokens(masters).create("ada", "viewer", **options)

    assert masters.call.call_args.args[0].ttl_ms == ttl_ms
    assert TokenSettings(name="ada", role="viewer").ttl_ms == 90 * DAY_MS


@pytest.mark.parametrize(
    ("tokens", "day", "warned"),
    [
        ([ADA], 70, []),
        ([ADA], 80, [ADMIN, HOLDER]),
        ([ADA, replace(ADA, id="b", expires_at_ms=0)], 80, [HOLDER]),
        ([replace(ADA, revoked_at_ms=1)], 80, []),
        ([replace(ADA, role="join")], 80, []),
        ([replace(ADA, created_at_ms=79 * DAY_MS)], 80, []),
        ([replace(ADA, created_at_ms=90 * DAY_MS)], 90.9, []),  # like the token of a login
    ],
)
def test_the_holder_and_administrators_are_warned(tokens: list[AccessToken], day: float, warned: list[Principal]):
    assert [one for one in (ADMIN, HOLDER, OTHER) if expiring_tokens(tokens, one, day * DAY_MS)] == warned


@pytest.mark.parametrize(
    ("token", "used_on", "day", "is_reported"),
    [
        (ADA, 80, 81, True),
        (ADA, 80, 82, False),
        (ADA, 70, 70, False),
        (ADA, 95, 95, True),
        (replace(ADA, revoked_at_ms=1), 80, 80, False),
        (replace(ADA, created_at_ms=87 * DAY_MS), 90.5, 90.5, False),
    ],
)
def test_the_metric_has_the_tokens_in_use(token: AccessToken, used_on: float, day: float, is_reported: bool):
    identity = Mock(is_insecure=False, configured=(token,))
    authenticator, page = Authenticator(identity, Machine(), lambda: used_on * DAY_MS), MetricsPage()
    with suppress(Unauthenticated):
        authenticator.check(replace(HOLDER, proof="token", expires_at_ms=token.expires_at_ms))

    token_expiry.write_metrics(page, authenticator.tokens, authenticator.used_at_ms, day * DAY_MS)

    samples = [(sample.labels, sample.value) for sample in page.families[0].samples]
    assert samples == ([({"token": "a"}, 91 * 86_400)] if is_reported else [])
