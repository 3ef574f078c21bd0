"""An executor that has joined, at its next start."""

import asyncio
import time
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from tests.support.principals import named
from tests.unit.exec.fake_leader import eventually
from tiflow.config.executor import ExecutorConfig
from tiflow.config.security import ExecutorSecurity
from tiflow.errors import Internal, Unauthenticated
from tiflow.exec.net import joining
from tiflow.security import certificates, tokens


def test_an_executor_waits_while_its_certificate_seems_expired(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    own = tmp_path / "tls"
    authority = certificates.Authority(certificates.create_authority(own, days=9), own / "ca-key.pem")

    def issue(days: int) -> None:
        authority.issue(own, "executor", named("e0"), ["127.0.0.1"], days)

    issue(-1)
    monkeypatch.setattr(joining, "time", SimpleNamespace(time=time.time, sleep=lambda _: issue(1)))
    monkeypatch.setattr(joining, "CALL_S", 0.01)  # no master answers
    config = ExecutorConfig(join=("127.0.0.1:1",), advertise_addr="127.0.0.1:10241")

    tls = joining.Enrollment(config, str(tmp_path)).wait()

    assert tls.own()[1].name == "e0"


async def test_a_running_executor_that_cannot_renew_says_how_to_give_it_a_token(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    own = tmp_path / "tls"
    authority = certificates.Authority(certificates.create_authority(own, days=9), own / "ca-key.pem")
    authority.issue(own, "executor", named("e0"), ["127.0.0.1"], -1)
    monkeypatch.setattr(joining, "CHECK_S", 0.001)
    monkeypatch.setattr(joining, "log", log := Mock())
    monkeypatch.setattr(joining.Enrollment, "_renew", Mock(side_effect=Unauthenticated("it has expired")))
    config = ExecutorConfig(name="e0", join=("127.0.0.1:1",), advertise_addr="127.0.0.1:10241")

    renewing = asyncio.create_task(joining.Enrollment(config, str(tmp_path)).renew(Mock(), lambda: True))
    await eventually(lambda: log.warning.call_count >= 2)
    renewing.cancel()

    remedy = log.warning.call_args.kwargs
    assert remedy["command"] == "tiflow token create e0 --role executor"
    assert remedy["save_as"] == str(tmp_path / "join-token")


def test_an_executor_waits_until_the_masters_know_its_offline_token(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    own, token = tmp_path / "tls", tmp_path / "token"
    authority = certificates.Authority(certificates.create_authority(own, days=9), own / "ca-key.pem")
    token.touch(0o600)
    token.write_text(tokens.new_token())
    refusals = [Internal("KeyError"), Unauthenticated("the token is unknown")]

    def request(*_: object) -> None:
        if refusals:
            raise refusals.pop()
        authority.issue(own, "executor", named("e0"), ["127.0.0.1"], 1)

    monkeypatch.setattr(joining, "CHECK_S", 0.001)
    monkeypatch.setattr(joining.Enrollment, "_request", request)
    security = ExecutorSecurity(ca_path=str(own / "ca.pem"), token_file=str(token))
    config = ExecutorConfig(join=("127.0.0.1:1",), advertise_addr="127.0.0.1:10241", security=security)

    assert joining.Enrollment(config, str(tmp_path)).wait().own()[1].name == "e0"
