"""The key of processes without TLS."""

from pathlib import Path

import pytest

from tiflow.config.master import MasterConfig
from tiflow.master.auth.identity import Identity
from tiflow.security.local_key import LocalKey


def test_an_upgraded_master_starts_without_a_home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("XDG_CONFIG_HOME", "/proc/no-home")
    (tmp_path / "raft").mkdir()

    identity = Identity(MasterConfig(name="m0", advertise_addr="127.0.0.1:10240", data_dir=str(tmp_path)))

    assert identity.credentials == LocalKey(str(tmp_path / "local-key"), "master", "m0")
    assert identity.auth == "optional"
