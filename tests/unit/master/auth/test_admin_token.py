from pathlib import Path

from tiflow.config.master import load_master
from tiflow.master.auth.identity import MasterIdentity


def test_a_damaged_admin_token_is_replaced_and_an_intact_one_is_kept(tmp_path: Path):
    config = load_master(None, data_dir=str(tmp_path), insecure=True)
    first = MasterIdentity(config).admin
    assert MasterIdentity(config).admin == first

    (tmp_path / "admin-token").write_bytes(bytes(60))

    assert MasterIdentity(config).admin == MasterIdentity(config).admin != first
