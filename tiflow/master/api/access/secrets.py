"""The service for the secrets of jobs."""

from contextlib import suppress

from tiflow.errors import NotFound, NotLeader, Unavailable
from tiflow.master.context import Context
from tiflow.rpc import api
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.sched.state.commands import DeleteSecret, PutSecret
from tiflow.sched.state.model import Secret
from tiflow.security.principal import Caller
from tiflow.spec.model import DEFAULT_PROJECT
from tiflow.spec.secrets import checked_value, project_of
from tiflow.views.records import SecretInfo


class SecretService:
    def __init__(self, context: Context) -> None:
        self._context = context
        self._proposer = context.proposer
        self._keys = context.secrets.keys

    async def put_secret(self, request: api.PutSecret, caller: Caller) -> SecretInfo:
        project, value = project_of(request.name), checked_value(request.value, "value")
        state = await self._context.read()
        if project != DEFAULT_PROJECT and project not in state.projects:
            raise NotFound(
                f"project {project} not found (a secret's name begins with its project); create it with "
                f"`tiflow project set {project}`"
            )
        secret = await self._context.secrets.seal(request.name, value, caller.name)
        stored = await self._proposer.propose(PutSecret(secret))
        if stored is None:
            raise Unavailable("the encryption key for secrets was rotated during this call; try again")
        self._end_workers_with(request.name)
        return self._info(stored)

    async def list_secrets(self, request: api.ListSecrets, caller: Caller) -> list[SecretInfo]:
        secrets = (await self._context.read()).access.secrets
        return [self._info(secrets[name]) for name in sorted(secrets)]

    async def delete_secret(self, request: api.DeleteSecret, caller: Caller) -> None:
        project_of(request.name)
        await self._proposer.propose(DeleteSecret(request.name))
        self._end_workers_with(request.name)

    def _end_workers_with(self, name: str) -> None:
        """Remove the old value of a secret from the memory of executors. An executor that misses the message keeps
        its idle worker processes until `keep_warm` has passed, but never gives them a call with another value."""
        with suppress(NotLeader):  # the change is committed, so the request must not fail
            leader = self._context.leader
            leader.term.spawn(leader.dispatcher.send_deleted(pb.Deleted(secrets=[name])))

    async def rotate_secret_key(self, request: api.RotateSecretKey, caller: Caller) -> tuple[str, bool]:
        await self._context.read()
        command = await self._context.secrets.reseal(request.key_id)
        return command.key_id, await self._proposer.propose(command)

    async def write_secret_key(self, request: api.WriteSecretKey, caller: Caller) -> list[str]:
        await self._keys.store(request.key)
        return list(self._keys.known)

    async def read_secret_key(self, request: api.ReadSecretKey, caller: Caller) -> bytes | None:
        return self._keys.known.get(request.id)

    def _info(self, secret: Secret) -> SecretInfo:
        return SecretInfo(secret.name, secret.by, secret.changed_at_ms, secret.key_id in self._keys.known)
