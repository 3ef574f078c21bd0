"""The keys that encrypt job secrets. They are stored in files beside the log, and never in a snapshot or backup."""

import asyncio
import hashlib
import os
from collections.abc import Collection, Sequence
from contextlib import suppress
from pathlib import Path

import grpc
import structlog

from tiflow.errors import FailedPrecondition, TiflowError, Unavailable
from tiflow.rpc.api.access import ReadSecretKey, WriteSecretKey
from tiflow.rpc.to_peers import Channels
from tiflow.security.files import write_file

KEY_BYTES = 32
PEER_S = 1.0

log = structlog.get_logger()


class SecretKeys:
    """A key is used only when a majority of the masters has it, so that each later leader can get it. `peers` are the
    addresses of the other masters."""

    def __init__(self, directory: Path, peers: Sequence[str], channels: Channels) -> None:
        self._directory = directory
        self._peers = peers
        self._channels = channels
        self.known = self._load()  #: by id

    async def shared(self, used: Collection[str], retired: Collection[str]) -> tuple[str, bytes]:
        """Return the id of a key, and the key. A key that secrets already use is preferred, because the operator has
        a copy of it. The first call in a cluster generates the key. Raises Unavailable."""
        usable = self.known.keys() & used or self.known.keys() - retired
        key = self.known[min(usable)] if usable else os.urandom(KEY_BYTES)
        await self.store(key)
        stored = await asyncio.gather(*(self._send(peer, key) for peer in self._peers))
        if 2 * sum(map(bool, stored)) < len(self._peers):
            raise Unavailable("cannot store the encryption key for secrets on a majority of the masters; try again")
        return _id(key), key

    async def store_everywhere(self, key: bytes) -> tuple[str, set[str]]:
        """Store a key on all masters. Return its id, and the ids of all other keys that any master has.

        Raises FailedPrecondition if another master does not store the key, and Unavailable if this one cannot."""
        await self.store(key)
        stored = await asyncio.gather(*(self._send(peer, key) for peer in self._peers))
        missing = [peer for peer, ids in zip(self._peers, stored, strict=True) if not ids]
        if missing:
            raise FailedPrecondition(
                f"the new key cannot be stored on {', '.join(missing)}; check that "
                "each master is running and can write to its data directory, and try again"
            )
        return _id(key), set(self.known).union(*stored) - {_id(key)}

    async def delete(self, ids: Collection[str]) -> None:
        """Delete keys. A key whose file cannot be removed stays known, so that the operator learns of it."""
        for id in self.known.keys() & ids:
            try:
                await asyncio.to_thread((self._directory / id).unlink, missing_ok=True)
            except OSError as error:
                log.error("secret_key_not_deleted", throttle="secret_key", reason=str(error))
            else:
                self.known.pop(id, None)

    async def _send(self, peer: str, key: bytes) -> tuple[str, ...]:
        """Return the ids of the peer's keys, or an empty tuple if the peer did not store this key."""
        try:
            return await self._channels.ask(peer, WriteSecretKey(key), timeout_s=PEER_S)
        except (grpc.RpcError, TiflowError):
            return ()

    async def store(self, key: bytes) -> None:
        """Raises Unavailable."""
        self.known[_id(key)] = key  # a leader needs the key for tasks even if the file cannot be written
        try:
            if _id(key) not in await asyncio.to_thread(self._load):
                await asyncio.to_thread(write_file, self._directory / _id(key), key)
        except OSError as error:
            reason = f"{self._directory}: cannot be written ({error.strerror}); check its owner, and the free space"
            log.error("secret_key_not_stored", throttle="secret_key", reason=reason)
            raise Unavailable(reason) from None

    async def fetch(self, ids: Collection[str]) -> None:
        """Get missing keys from the other masters, or from files that were copied here."""
        if set(ids) - self.known.keys():
            self.known |= await asyncio.to_thread(self._load)
            await asyncio.gather(*(self._ask(peer, id) for id in ids if id not in self.known for peer in self._peers))

    async def _ask(self, peer: str, id: str) -> None:
        with suppress(grpc.RpcError, Unavailable):
            key = await self._channels.ask(peer, ReadSecretKey(id), timeout_s=PEER_S)
            if key:
                await self.store(key)

    def _load(self) -> dict[str, bytes]:
        keys = {}
        for path in self._directory.glob("[0-9a-f]" * 16):
            with suppress(OSError):
                key = path.read_bytes()
                if _id(key) == path.name:  # otherwise the file is damaged, and the key is fetched again
                    keys[path.name] = key
        return keys


def _id(key: bytes) -> str:
    return hashlib.sha256(key).hexdigest()[:16]
