"""An executor that has joined, at its next start."""

import time
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.support.principals import named
from tiflow.config.executor import ExecutorConfig
from tiflow.exec.net import joining
from tiflow.security import certificates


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
