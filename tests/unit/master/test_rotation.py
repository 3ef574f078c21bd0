"""The steps of rotating the CA and the key of the secrets, in the orders and with the faults that can occur."""

import asyncio
import shutil
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from tests.support.ports import free_port
from tiflow.config.master import MasterConfig
from tiflow.config.security import MasterSecurity
from tiflow.errors import FailedPrecondition
from tiflow.master.auth.identity import MasterIdentity
from tiflow.master.auth.secret_keys import SecretKeys
from tiflow.master.auth.secret_store import SecretStore
from tiflow.sched.apply.access import delete_secret, put_secret, reseal_secrets
from tiflow.sched.state.commands import DeleteSecret, PutSecret
from tiflow.sched.state.limits import ClusterLimits
from tiflow.sched.state.model import Access, Secret
from tiflow.security.certificates import Authority, create_authority, is_signed_by, issue
from tiflow.security.principal import Principal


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


class Master:
    """A secret store with one peer, and a state to which a test applies commands in any order."""

    def __init__(self, directory: Path) -> None:
        self.state = SimpleNamespace(access=Access(), limits=ClusterLimits(), wall_ms=1)
        self.state.state = self.state  # it is also the draft and the replica
        self.keys = SecretKeys(directory, ["peer"], SimpleNamespace(ask=AsyncMock(return_value=("of-peer",))))
        self.store = SecretStore(self.state, self.keys, Mock())

    def seal(self, name: str, value: str) -> PutSecret:
        return PutSecret(asyncio.run(self.store.seal(name, value, "ada")))

    def values(self) -> dict[str, str]:
        asyncio.run(self.keys.delete(self.state.access.retired_keys))
        return {name: self.store._open(secret) for name, secret in self.state.access.secrets.items()}


def test_a_rotation_neither_undoes_nor_loses_a_concurrent_change(tmp_path: Path):
    master = Master(tmp_path)
    for name in ("a/kept", "a/changed", "a/deleted"):
        put_secret(master.state, master.seal(name, "old"))

    before_put = asyncio.run(master.store.reseal())
    put_secret(master.state, master.seal("a/changed", "new"))
    assert not reseal_secrets(master.state, before_put)
    before_delete = asyncio.run(master.store.reseal())
    delete_secret(master.state, DeleteSecret("a/deleted"))
    assert not reseal_secrets(master.state, before_delete)

    late_put, rotation = master.seal("a/late", "value"), asyncio.run(master.store.reseal())
    assert reseal_secrets(master.state, rotation)
    assert put_secret(master.state, late_put) is None
    assert put_secret(master.state, master.seal("a/late", "value")).key_id == rotation.key_id
    assert master.values() == {"a/kept": "old", "a/changed": "new", "a/late": "value"}
    assert [path.name for path in tmp_path.iterdir()] == [rotation.key_id]
    assert "of-peer" in master.state.access.retired_keys


def test_a_rotation_does_not_switch_to_a_key_that_another_rotation_has_retired(tmp_path: Path):
    master = Master(tmp_path)
    first, second = asyncio.run(master.store.reseal()), asyncio.run(master.store.reseal())

    assert reseal_secrets(master.state, second)
    assert not reseal_secrets(master.state, first)
    assert master.seal("a/b", "value").secret.key_id == second.key_id


def test_a_rotation_is_refused_while_the_key_of_a_secret_is_lost(tmp_path: Path):
    master = Master(tmp_path)
    put_secret(master.state, PutSecret(Secret("a/lost", "unknown", b"sealed")))

    with pytest.raises(FailedPrecondition, match="secret a/lost: no master has its key"):
        asyncio.run(master.store.reseal())
