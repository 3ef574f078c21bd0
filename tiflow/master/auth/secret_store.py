"""Encrypts the secrets of jobs, and decrypts them for the executors that run the jobs' tasks."""

import asyncio
import os

from tiflow.master.auth.audit import AuditLog
from tiflow.master.auth.secret_keys import SecretKeys
from tiflow.master.replica.replica import Replica
from tiflow.sched.apply.access import secrets_of
from tiflow.sched.state.model import Job, Secret
from tiflow.security.principal import Caller

NONCE_BYTES = 12  #: random; see NIST SP 800-38D, 8.2.2
FETCH_S = 1.0  #: interval at which a master looks for keys that it lacks


class SecretStore:
    """The replicated state holds the encrypted secrets, and `keys` holds the keys."""

    def __init__(self, replica: Replica, keys: SecretKeys, audit: AuditLog) -> None:
        self.keys = keys
        self.key_ids = keys.known.keys()  #: of the keys that this master has, now and later
        self._replica = replica
        self._audit = audit

    async def seal(self, name: str, value: str, by: str) -> Secret:
        """Encrypt a value. Raises Unavailable if a majority of the masters cannot store the key."""
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM

        key_id, key = await self.keys.shared()
        nonce = os.urandom(NONCE_BYTES)
        sealed = nonce + AESGCM(key).encrypt(nonce, value.encode(), name.encode())
        return Secret(name, key_id, sealed, by)

    def reveal(self, job: Job, sources: dict[str, str], executor: Caller) -> dict[str, str]:
        """Return the values of a job's stored secrets by variable, if none is `missing_secret`. Raises Rejected."""
        project = job.spec.project
        values = {one.name: self._open(one) for one in secrets_of(self._replica.state, project, sources.values())}
        for source in sources.values():
            subject = f"{source} for {job.id}"
            self._audit.record(executor.principal, executor.peer, "ReadSecret", "OK", subject, project, repeats=True)
        return {variable: values[source] for variable, source in sources.items() if source in values}

    async def fetch_keys(self) -> None:
        await self.keys.fetch({one.key_id for one in self._replica.state.access.secrets.values()})

    async def run(self) -> None:
        while True:
            await self.fetch_keys()
            await asyncio.sleep(FETCH_S)

    def _open(self, secret: Secret) -> str:
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM

        key = self.keys.known[secret.key_id]
        nonce, data = secret.sealed[:NONCE_BYTES], secret.sealed[NONCE_BYTES:]
        return AESGCM(key).decrypt(nonce, data, secret.name.encode()).decode()
