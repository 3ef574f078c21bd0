"""The key of processes without TLS."""

from pathlib import Path

import pytest

from tiflow.config.master import MasterConfig
from tiflow.errors import FailedPrecondition
from tiflow.master.auth.identity import MasterIdentity


def test_a_master_without_a_home_names_the_key_that_it_cannot_share(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("XDG_CONFIG_HOME", "/proc/no-home")

    with pytest.raises(
        FailedPrecondition, match=r"/proc/no-home/tiflow/local-key: cannot be used .* use certificates"
    ):
        MasterIdentity(MasterConfig(name="m0", advertise_addr="127.0.0.1:10240", data_dir=str(tmp_path)))
