"""Encrypts the secrets of jobs, and decrypts them for the executors that run the jobs' tasks."""

import asyncio
import os
from contextlib import suppress
from importlib import import_module

from tiflow.base.startup import if_imported
from tiflow.daemon.eventloop import next_round
from tiflow.daemon.offload import offload
from tiflow.errors import FailedPrecondition, Unavailable
from tiflow.master.auth.audit import AuditLog
from tiflow.master.auth.secret_keys import KEY_BYTES, SecretKeys
from tiflow.master.replica.replica import Replica
from tiflow.sched.actions.admin.secrets import find_secret, reseal_secrets
from tiflow.sched.state.access import Destination, Secret
from tiflow.security.principal import Caller
from tiflow.spec.model import SECRET_FILE

NONCE_BYTES = 12  #: random; see NIST SP 800-38D, 8.2.2
RESEALED_MAX = 128  #: secrets in one action; at 32 KiB each, they fill half of an entry of the log
FETCH_S = 1.0  #: interval at which a master looks for keys that it lacks, and puts retired keys aside
CIPHER_MODULE = "cryptography.hazmat.primitives.ciphers.aead"


class SecretStore:
    """Encrypts and decrypts the secrets in the replicated state, with the keys in `keys`."""

    def __init__(self, replica: Replica, keys: SecretKeys, audit: AuditLog) -> None:
        self.keys = keys
        self.key_ids = keys.known.keys()  #: a live view of the ids of this master's keys
        self._replica = replica
        self._audit = audit

    async def seal(self, name: str, value: str, by: str) -> Secret:
        """Encrypt a value. Raises Unavailable if a majority of the masters cannot store the key."""
        await _load_cipher()
        key_id, key = await self.keys.shared(self._used_keys(), self._replica.state.access.retired_keys)
        return Secret(name, key_id, _seal(key, name, value), by)

    async def reseal(self, key_id: str = "") -> tuple[str, bool]:
        """Store a key on all masters, and switch some more secrets to it. Without `key_id`, the key is a new one.
        Return the id of the key, and whether all secrets now use it.

        The other keys are retired only when no secret uses them. So an interrupted rotation leaves every secret
        readable, and the next rotation retires its key. Raises FailedPrecondition and Unavailable."""
        key = self.keys.known.get(key_id) if key_id else os.urandom(KEY_BYTES)
        if key is None:
            raise FailedPrecondition(f"another rotation has retired the key {key_id[:16]}; try again")
        key_id, other_keys = await self.keys.store_everywhere(key)
        remaining = [one for one in self._replica.state.secrets.values() if one.key_id != key_id]
        lost = [one.name for one in remaining if one.key_id not in self.key_ids]
        if lost:
            raise FailedPrecondition(
                f"secret {lost[0]}: no master has its key, so it cannot be encrypted again; store or delete each "
                "secret that `tiflow secret list` shows with `key lost`"
            )
        sealed = {
            one.name: (one.sealed[:NONCE_BYTES], _seal(key, one.name, self._open(one)))
            for one in remaining[:RESEALED_MAX]
        }
        return key_id, await self._replica.proposer.propose(reseal_secrets, key_id, sealed, sorted(other_keys))

    def reveal(self, project: str, user: str, sources: dict[str, str], executor: Caller) -> dict[str, str]:
        """Return stored secrets by variable name. Check `is_usable` first. Raises Rejected.

        `user` is the job or the deployed function that needs the secrets, for the audit log."""
        values = {}
        for variable, source in sources.items():
            if not source.startswith(SECRET_FILE):
                values[variable] = self._open(find_secret(self._replica.state, project, source))
        for source in sources.values():
            subject = f"{source} for {user}"
            who, peer = executor.principal, executor.peer
            self._audit.record(who, peer, "ReadSecret", "OK", subject, project, counted_as=source)
        return values

    async def url_of(self, destination: Destination) -> str | None:
        """Return the URL of a destination of alerts; None if it was removed, or if this master lacks its key."""
        await _load_cipher()
        secret = self._replica.state.secrets.get(destination.secret_name)
        if secret is None or secret.key_id not in self.key_ids:
            return None
        return self._open(secret)

    async def values_of(self, project: str) -> dict[str, str]:
        """Return the secrets that the jobs of a project can use, by name, in order to mask them."""
        secrets = [one for one in self._replica.state.secrets.values() if one.is_for_jobs and one.project == project]
        if not secrets:
            return {}
        await _load_cipher()
        return await offload(lambda: {one.name: self._open(one) for one in secrets if one.key_id in self.key_ids})

    async def fetch_keys(self) -> None:
        await self.keys.fetch(self._used_keys())

    async def run(self) -> None:
        while True:
            await self.fetch_keys()
            state = self._replica.state
            await self.keys.retire(state.access.retired_keys)
            if state.secrets:
                await _load_cipher()
            else:
                with suppress(Unavailable):
                    await self.keys.ensure_one(may_generate=self._replica.raft.is_leader)
            await next_round(FETCH_S)

    def _used_keys(self) -> set[str]:
        return {one.key_id for one in self._replica.state.secrets.values()}

    def _open(self, secret: Secret) -> str:
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM

        key = self.keys.known[secret.key_id]
        nonce, data = secret.sealed[:NONCE_BYTES], secret.sealed[NONCE_BYTES:]
        return AESGCM(key).decrypt(nonce, data, secret.name.encode()).decode()


async def _load_cipher() -> None:
    """Import the cipher in a thread, before the event loop needs it. A master without secrets saves its memory."""
    if if_imported(CIPHER_MODULE, "AESGCM") is None:
        await asyncio.to_thread(import_module, CIPHER_MODULE)


def _seal(key: bytes, name: str, value: str) -> bytes:
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

    nonce = os.urandom(NONCE_BYTES)
    return nonce + AESGCM(key).encrypt(nonce, value.encode(), name.encode())
