"""Tokens expire by default, with a warning before and a clear error after."""

from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from tiflow.client.admin.tokens import Tokens
from tiflow.master.api.overview import expiring_tokens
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
    ],
)
def test_the_holder_and_administrators_are_warned(tokens: list[AccessToken], day: int, warned: list[Principal]):
    assert [one for one in (ADMIN, HOLDER, OTHER) if expiring_tokens(tokens, one, day * DAY_MS)] == warned
