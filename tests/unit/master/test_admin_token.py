from pathlib import Path

from tests.unit.sched.support import Cluster
from tiflow.config.master import load_master
from tiflow.master.auth.identity import MasterIdentity
from tiflow.sched.state.commands import FORMAT, AddToken, SetFormat
from tiflow.sched.state.model import AccessToken


def test_a_damaged_admin_token_is_replaced_and_an_intact_one_is_kept(tmp_path: Path):
    config = load_master(None, data_dir=str(tmp_path), insecure=True)
    first = MasterIdentity(config).admin
    assert MasterIdentity(config).admin == first

    (tmp_path / "admin-token").write_bytes(bytes(60))

    assert MasterIdentity(config).admin == MasterIdentity(config).admin != first


def test_the_token_of_a_master_revokes_those_of_the_machines_before_it():
    cluster = Cluster()
    cluster.apply(SetFormat(FORMAT))

    def valid_after(id: str, address: str, masters: str) -> set[str]:
        cluster.apply(AddToken(AccessToken(id, b"digest", "admin", "admin", master=address), tuple(masters)))
        return {one.id for one in cluster.state.access.tokens if not one.revoked_at_ms}

    valid_after("of a user", "", "")
    valid_after("a", "a", "abc")
    valid_after("b", "b", "abc")

    assert valid_after("c", "c", "abc") == {"of a user", "a", "b", "c"}
    assert valid_after("new disk", "a", "abc") == {"of a user", "new disk", "b", "c"}
    assert valid_after("new address", "d", "abd") == {"of a user", "new disk", "b", "new address"}
