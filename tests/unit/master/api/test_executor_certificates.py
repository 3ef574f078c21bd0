"""Requests for the certificates of executors, while the masters have different settings."""

from unittest.mock import AsyncMock, Mock

import pytest

from tiflow.errors import Unavailable
from tiflow.master.api.access.executor_certificates import JoinService
from tiflow.rpc.api.access import IssueCertificate
from tiflow.security.principal import JOIN, USER, Caller, Principal


async def test_a_token_that_only_a_follower_knows_must_wait():
    principal = Principal(USER, "gpu-#", JOIN, proof="token", proof_id="a" * 12)
    context = Mock(read=AsyncMock(), authenticator=Mock(tokens={}, check=lambda one: one))
    context.config.http.allowed_hosts = context.replica.addresses = ()
    context.config.security.executor_cert_ttl.ms = 1_000

    with pytest.raises(Unavailable, match="not of the leader"):
        await JoinService(context).issue_certificate(IssueCertificate("gpu-0", "node", b"key"), Caller(principal))
