"""The keys that encrypt job secrets. They are stored in files beside the log, and never in a snapshot or backup.

Every master keeps the retired keys in a subdirectory. They encrypt nothing new, but a copy of the directory can thus
open every backup that was taken before the copy. See decisions/credentials.md.
"""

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
RETIRED = "retired"  #: the subdirectory for retired keys

log = structlog.get_logger()


class SecretKeys:
    """This master's keys for encrypting secrets. A key is used only when a majority of the masters has it, so that
    each later leader can get it. `peers` are the addresses of the other masters."""

    def __init__(self, directory: Path, peers: Sequence[str], channels: Channels) -> None:
        self._directory = directory
        self._peers = peers
        self._channels = channels
        self.known = _load(directory)  #: by id
        self.retired = _load(directory / RETIRED)  #: by id
        self._lost: set[str] = set()  #: the retired keys that no master has anymore

    def read(self, id: str | None) -> bytes | None:
        """Return the key with this id, or any current key if `id` is None. Return None if there is no such key."""
        if id is None:
            return next(iter(self.known.values()), None)
        return self.known.get(id) or self.retired.get(id)

    async def ensure_one(self, *, may_generate: bool) -> None:
        """Get a key before the first secret needs it, so that the operator's first copy of the keys is complete.

        Raises Unavailable."""
        if self.known:
            return
        key, is_certain = await self._ask_all(None)
        if key is not None and _id(key) not in self.retired:
            await self.store(key)
        elif key is None and is_certain and may_generate:
            await self.shared((), self.retired)

    async def shared(self, used: Collection[str], retired: Collection[str]) -> tuple[str, bytes]:
        """Return the id and the bytes of a key that a majority has. A key that secrets already use is preferred,
        because the operator has a copy of it. The first call in a cluster generates the key. Raises Unavailable."""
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

    async def retire(self, ids: Collection[str]) -> None:
        """Move keys to the subdirectory, and fetch the retired keys that this master has never had.

        A key whose file cannot be moved stays known, so that the operator learns of it."""
        for id in self.known.keys() & ids:
            await self._keep_retired(self.known[id])
        for id in set(ids).difference(self.retired, self.known, self._lost):
            key, is_certain = await self._ask_all(id)
            if key is not None:
                await self._keep_retired(key)
            elif is_certain:
                self._lost.add(id)
            else:
                return  # each further key would wait for the same master

    async def _keep_retired(self, key: bytes) -> None:
        id = _id(key)
        try:
            await asyncio.to_thread(write_file, self._directory / RETIRED / id, key)
            await asyncio.to_thread((self._directory / id).unlink, missing_ok=True)
        except OSError as error:
            log.error("secret_key_not_retired", throttle="secret_key", reason=str(error))
        else:
            self.retired[id] = key
            self.known.pop(id, None)

    async def _send(self, peer: str, key: bytes) -> tuple[str, ...]:
        """Return the ids of the peer's keys, or an empty tuple if the peer did not store this key."""
        try:
            return await self._channels.ask(peer, WriteSecretKey(key), timeout_s=PEER_S)
        except (grpc.RpcError, TiflowError):
            return ()

    async def store(self, key: bytes) -> None:
        """Keep a key in memory, and write it to this master's disk. Raises Unavailable if the write fails."""
        self.known[_id(key)] = key  # a leader needs the key for tasks even if the file cannot be written
        try:
            if _id(key) not in await asyncio.to_thread(_load, self._directory):
                await asyncio.to_thread(write_file, self._directory / _id(key), key)
        except OSError as error:
            reason = f"{self._directory}: cannot be written ({error.strerror}); check its owner, and the free space"
            log.error("secret_key_not_stored", throttle="secret_key", reason=reason)
            raise Unavailable(reason) from None

    async def fetch(self, ids: Collection[str]) -> None:
        """Get missing keys from the other masters, or from files that were copied here. The secrets of a restored
        backup may need a key that was retired later."""
        if set(ids) - self.known.keys():
            self.known |= await asyncio.to_thread(_load, self._directory)
            self.retired |= await asyncio.to_thread(_load, self._directory / RETIRED)
            await asyncio.gather(*(self._fetch_one(id) for id in ids if id not in self.known))

    async def _fetch_one(self, id: str) -> None:
        key = self.retired.get(id)
        if key is None:
            key, _ = await self._ask_all(id)
        if key is not None:
            with suppress(Unavailable):
                await self.store(key)

    async def _ask_all(self, id: str | None) -> tuple[bytes | None, bool]:
        """Return a key from any other master, and whether all of them have answered."""
        answers = []

        async def ask(peer: str) -> None:
            with suppress(grpc.RpcError, TiflowError):
                answers.append(await self._channels.ask(peer, ReadSecretKey(id), timeout_s=PEER_S))

        await asyncio.gather(*map(ask, self._peers))
        return next(filter(None, answers), None), len(answers) == len(self._peers)


def _load(directory: Path) -> dict[str, bytes]:
    keys = {}
    for path in directory.glob("[0-9a-f]" * 16):
        with suppress(OSError):
            key = path.read_bytes()
            if _id(key) == path.name:  # otherwise the file is damaged, and the key is fetched again
                keys[path.name] = key
    return keys


def ids_in(directory: Path) -> set[str]:
    """Return the ids of the keys in a copy of the directory, including the retired keys."""
    return {*_load(directory), *_load(directory / RETIRED)}


def _id(key: bytes) -> str:
    return hashlib.sha256(key).hexdigest()[:16]
