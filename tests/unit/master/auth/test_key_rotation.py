"""The steps of rotating the CA and the key of the secrets, in the orders and with the faults that can occur."""

import asyncio
import shutil
from pathlib import Path
from types import SimpleNamespace
from typing import NamedTuple
from unittest.mock import Mock

import pytest

from tests.support.ports import free_port
from tests.unit.sched.support import Cluster
from tiflow.config.master import MasterConfig
from tiflow.config.security import MasterSecurity
from tiflow.errors import FailedPrecondition
from tiflow.master.auth import secret_store
from tiflow.master.auth.identity import MasterIdentity
from tiflow.master.auth.secret_keys import SecretKeys
from tiflow.master.auth.secret_store import SecretStore
from tiflow.rpc.api.access import WriteSecretKey
from tiflow.sched.actions.admin.secrets import delete_secret, put_secret
from tiflow.sched.leader import Action
from tiflow.sched.state.access import Secret
from tiflow.sched.transaction import ACTION_BYTES_MAX
from tiflow.security.certificates import Authority, create_authority, is_signed_by, issue
from tiflow.security.principal import Principal
from tiflow.spec.model import SECRET_BYTES_MAX


def authority(directory: Path) -> Authority:
    create_authority(directory, days=1)
    return Authority.in_directory(directory)


def issued(directory: Path) -> bytes:
    return Path(issue(directory, Principal("user", "ada", "viewer"), [], days=1).cert_path).read_bytes()


def test_old_and_new_files_accept_each_other_until_the_old_ca_is_dropped(tmp_path: Path):
    old, new = authority(tmp_path / "old"), authority(tmp_path / "new")
    only_new = new.trusted()
    new.succeed(old)
    new = new.reloaded()
    by_old, by_new = issued(tmp_path / "old"), issued(tmp_path / "new")

    assert is_signed_by(by_old, new.trusted())
    assert is_signed_by(by_new, old.trusted())
    with pytest.raises(FailedPrecondition, match="--finish"):
        authority(tmp_path / "third").succeed(new)

    new.drop_predecessor()
    assert new.reloaded().trusted() == only_new
    assert is_signed_by(by_new, only_new)
    assert not is_signed_by(by_old, only_new)


def test_a_master_follows_only_a_ca_that_continues_its_own(tmp_path: Path):
    old, new = authority(tmp_path / "old"), authority(tmp_path / "new")
    used = shutil.copytree(tmp_path / "old", tmp_path / "used")
    address = f"127.0.0.1:{free_port()}"
    security = MasterSecurity(ca_path=f"{used}/ca.pem", ca_key_path=f"{used}/ca-key.pem")
    config = MasterConfig(
        name="m1", addr=address, advertise_addr=address, data_dir=str(tmp_path / "data"), security=security
    )
    identity = MasterIdentity(config)
    own_key = Path(identity.tls.key_path).read_bytes()

    shutil.copy(tmp_path / "new/ca-key.pem", used)
    with pytest.raises(FailedPrecondition, match="must be the EC or RSA key"):
        identity.follow_authority()
    shutil.copy(new.path, used)
    with pytest.raises(FailedPrecondition, match="would cut off"):
        identity.follow_authority()
    assert identity.authority_digest() == identity.signer().fingerprint == old.fingerprint

    new.succeed(old)
    shutil.copy(new.path, used)
    identity.follow_authority()
    identity.remove_for_clients()
    assert identity.authority_digest() == identity.signer().fingerprint == new.fingerprint
    assert Path(identity.tls.key_path).read_bytes() != own_key
    assert (tmp_path / "data/admin-token").read_text().strip().endswith(new.fingerprint)


class Change(NamedTuple):
    key_id: str
    action: Action


class Master(Cluster):
    """A secret store with one peer, and a state to which a test applies changes in any order."""

    def __init__(self, directory: Path) -> None:
        super().__init__()
        self.proposer = Mock(propose=self._hold_back)
        self.keys = SecretKeys(directory, ["peer"], SimpleNamespace(ask=self._ask_peer))
        self.store = SecretStore(self, self.keys, Mock())

    async def _ask_peer(self, peer: str, request: object, timeout_s: float) -> tuple[str] | None:
        return ("of-peer",) if isinstance(request, WriteSecretKey) else None

    async def _hold_back(self, action, *arguments) -> Action:
        return lambda state: action(state, *arguments)

    def seal(self, name: str, value: str) -> Change:
        secret = asyncio.run(self.store.seal(f"default/{name}", value, "ada"))
        return Change(secret.key_id, lambda state: put_secret(state, secret))

    def reseal(self, key_id: str = "") -> Change:
        return Change(*asyncio.run(self.store.reseal(key_id)))

    def apply(self, change: Change):
        return self.run(change.action)

    def values(self) -> dict[str, str]:
        """Return the secrets, after the retired keys are put aside."""
        asyncio.run(self.keys.retire(self.state.access.retired_keys))
        return {name.partition("/")[2]: self.store._open(one) for name, one in self.state.secrets.items()}


def test_a_rotation_neither_undoes_nor_loses_a_concurrent_change(tmp_path: Path):
    master = Master(tmp_path)
    for name in ("kept", "changed", "deleted"):
        master.apply(master.seal(name, "old"))
    late_put, first = master.seal("late", "value"), master.reseal()

    master.apply(master.seal("changed", "new"))
    master.run(delete_secret, "default/deleted")
    assert not master.apply(first)
    assert master.values() == {"kept": "old", "changed": "new"}
    assert master.apply(master.reseal(first.key_id))
    assert master.apply(late_put) is None
    assert master.apply(master.seal("late", "value")).key_id == first.key_id

    assert master.values() == {"kept": "old", "changed": "new", "late": "value"}
    assert [path.name for path in tmp_path.iterdir() if path.is_file()] == [first.key_id]
    assert "of-peer" in master.state.access.retired_keys


def test_all_secrets_stay_readable_when_a_rotation_of_several_actions_is_interrupted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    assert secret_store.RESEALED_MAX * (SECRET_BYTES_MAX + 1_024) < ACTION_BYTES_MAX
    monkeypatch.setattr(secret_store, "RESEALED_MAX", 2)
    master, values = Master(tmp_path), {name: f"value of {name}" for name in "abc"}
    for name, value in values.items():
        master.apply(master.seal(name, value))

    for _ in range(2):
        begun = master.reseal()
        assert not master.apply(begun)
        assert master.values() == values
    assert master.apply(master.reseal(begun.key_id))

    assert master.values() == values
    assert [path.name for path in tmp_path.iterdir() if path.is_file()] == [begun.key_id]


def test_a_rotation_does_not_switch_to_a_key_that_another_rotation_has_retired(tmp_path: Path):
    master = Master(tmp_path)
    first, second = master.reseal(), master.reseal()

    assert master.apply(second)
    with pytest.raises(FailedPrecondition, match="another rotation"):
        master.apply(first)
    assert master.seal("db", "value").key_id == second.key_id


def test_a_rotation_is_refused_while_the_key_of_a_secret_is_lost(tmp_path: Path):
    master = Master(tmp_path)
    master.run(put_secret, Secret("default/lost", "unknown", b"sealed"))

    with pytest.raises(FailedPrecondition, match="secret default/lost: no master has its key"):
        master.reseal()
