"""The service for the secrets of jobs. See `master.service` for the conventions."""

import asyncio
import os

from tiflow.errors import NotFound
from tiflow.master.auth.audit import AuditLog
from tiflow.master.auth.secret_keys import SecretKeys
from tiflow.master.context import StateReader
from tiflow.master.replica.proposer import Proposer
from tiflow.rpc import api
from tiflow.sched.apply.access import secrets_of
from tiflow.sched.state.commands import DeleteSecret, PutSecret
from tiflow.sched.state.model import Job, Secret
from tiflow.security.principal import Caller
from tiflow.spec.model import DEFAULT_PROJECT
from tiflow.spec.secrets import checked_value, project_of
from tiflow.spec.views import SecretInfo

NONCE_BYTES = 12  #: random; see NIST SP 800-38D, 8.2.2
FETCH_S = 1.0  #: interval at which a master looks for keys that it lacks


class SecretService:
    def __init__(self, reader: StateReader, proposer: Proposer, keys: SecretKeys, audit: AuditLog) -> None:
        self._reader = reader
        self._proposer = proposer
        self._keys = keys
        self._audit = audit
        self.key_ids = keys.known.keys()  #: of the keys that this master has, now and later

    async def put_secret(self, request: api.PutSecret, caller: Caller) -> SecretInfo:
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM

        project, value = project_of(request.name), checked_value(request.value, "value")
        state = await self._reader.read()
        if project != DEFAULT_PROJECT and project not in state.projects:
            raise NotFound(
                f"project {project} not found, and the name of a secret begins with its project; `tiflow project set "
                f"{project}` creates it"
            )
        (key_id, key), nonce = await self._keys.shared(), os.urandom(NONCE_BYTES)
        sealed = nonce + AESGCM(key).encrypt(nonce, value.encode(), request.name.encode())
        return self._info(await self._proposer.propose(PutSecret(Secret(request.name, key_id, sealed, caller.name))))

    async def list_secrets(self, request: api.ListSecrets, caller: Caller) -> list[SecretInfo]:
        secrets = (await self._reader.read()).access.secrets
        return [self._info(secrets[name]) for name in sorted(secrets)]

    async def delete_secret(self, request: api.DeleteSecret, caller: Caller) -> None:
        project_of(request.name)
        await self._proposer.propose(DeleteSecret(request.name))

    async def write_secret_key(self, request: api.WriteSecretKey, caller: Caller) -> None:
        await self._keys.store(request.key)

    async def read_secret_key(self, request: api.ReadSecretKey, caller: Caller) -> bytes | None:
        return self._keys.known.get(request.id)

    def reveal(self, job: Job, sources: dict[str, str], executor: Caller) -> dict[str, str]:
        """Return the values of a job's stored secrets by variable, if none is `missing_secret`. Raises Rejected."""
        project = job.spec.project
        values = {one.name: self._open(one) for one in secrets_of(self._reader.state, project, sources.values())}
        for source in sources.values():
            subject = f"{source} for {job.id}"
            self._audit.record(executor.principal, executor.peer, "ReadSecret", "OK", subject, project, repeats=True)
        return {variable: values[source] for variable, source in sources.items() if source in values}

    async def fetch_keys(self) -> None:
        await self._keys.fetch({one.key_id for one in self._reader.state.access.secrets.values()})

    async def run(self) -> None:
        while True:
            await self.fetch_keys()
            await asyncio.sleep(FETCH_S)

    def _open(self, secret: Secret) -> str:
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM

        key = self._keys.known[secret.key_id]
        nonce, data = secret.sealed[:NONCE_BYTES], secret.sealed[NONCE_BYTES:]
        return AESGCM(key).decrypt(nonce, data, secret.name.encode()).decode()

    def _info(self, secret: Secret) -> SecretInfo:
        return SecretInfo(secret.name, secret.by, secret.changed_at_ms, secret.key_id in self._keys.known)
