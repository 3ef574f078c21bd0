"""Reads blobs for a backup from their holders, one part at a time.

The leader knows the holders of each blob (`tiflow.master.blobs.for_backup`). The backup of a stopped master has no
leader to ask, so it takes all blobs in that master's store, and asks the executors for the other needed blobs.
"""

import asyncio
import hashlib
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from msgspec import Struct

from tiflow.errors import NotFound, TiflowError
from tiflow.master.backups.backup_check import needs_of
from tiflow.rpc.api.blobs import ReadBlobs
from tiflow.rpc.to_peers import Channels
from tiflow.sched.state.state import State
from tiflow.security.service_users import each_as_user_of
from tiflow.security.tls import Credentials
from tiflow.spec.data.blobs import PART_BYTES, Key, Route, Use
from tiflow.store.files import BlobFiles
from tiflow.store.holder import READ_S_MAX


class Download:
    """A blob that is being read. If a holder fails, another holder continues at the same offset."""

    def __init__(self, key: Key, channels: Channels) -> None:
        self.is_complete = False
        self._key = key
        self._channels = channels
        self._offset = 0
        self._hash = hashlib.sha256()

    async def next_part(self, route: Route) -> bytes:
        """Read the blob's next part from a holder. Raises TiflowError, also at the last part of damaged data."""
        project, blob = self._key
        request = ReadBlobs(route.holder, project, (blob,), self._offset)
        parts = await self._channels.ask_holder(route, request, READ_S_MAX)
        if not parts or (blob.size_bytes and not parts[0].data):
            raise NotFound(f"{route.address} sent no data")
        data, digest = parts[0].data, self._hash.copy()
        digest.update(data)
        offset = self._offset + len(data)
        if offset >= blob.size_bytes and (digest.hexdigest(), offset) != blob:
            raise NotFound(f"the data from {route.address} is damaged")
        self._offset, self._hash = offset, digest
        self.is_complete = offset == blob.size_bytes
        return data


class ExecutorAccess(Struct, frozen=True):
    """How the backup of a stopped master reaches the blobs of executors."""

    credentials: Credentials  #: the master's credentials, for calling running executors
    stores: Sequence[Path]  #: the blob directories of stopped executors
    warn: Callable[[str], None]  #: called for each executor that cannot be read


def from_stopped_master(
    data_dir: Path, state: State, ended: dict[Key, Use], cluster_id: str, executors: ExecutorAccess
) -> Iterator[tuple[Key, bytes]]:
    """Yield the parts of all intact blobs of a master, and of the needed blobs that only executors have. `ended`
    has the blobs of the ended jobs. Raises OSError."""
    needed = ended | {key: Use.ACTIVE for needs in needs_of(state) for key in needs.blobs}
    lineage, own, found = [history.id for history in state.lineage(cluster_id)], data_dir / "blobs", set[Key]()

    def parts_in(store: Path) -> Iterator[tuple[Key, bytes]]:
        for key, path in BlobFiles(str(store), 0).intact_files(lineage):
            if key in found or (store != own and key not in needed):
                continue
            found.add(key)
            with open(path, "rb") as file:
                for _ in range(0, max(1, key.blob.size_bytes), PART_BYTES):
                    yield key, file.read(PART_BYTES)

    for store in (own, *executors.stores):
        yield from each_as_user_of(store, parts_in(store))
    missing = {key: use for key, use in sorted(needed.items()) if key not in found}
    if missing:
        yield from _from_running_executors(missing, state, executors)


def _from_running_executors(
    uses: dict[Key, Use], state: State, executors: ExecutorAccess
) -> Iterator[tuple[Key, bytes]]:
    known = sorted(state.executors.values(), key=lambda one: not one.is_alive)
    routes = {Route(one.uid, one.address): one for one in known}
    channels = Channels(executors.credentials)
    with asyncio.Runner() as runner:
        try:
            for key, use in uses.items():
                # Only a leader knows which blobs were evicted. Spare blobs often are, so they are not owed.
                if use > Use.SPARE:
                    yield key, b""
                download = Download(key, channels)
                for route in list(routes):
                    try:
                        while not download.is_complete:
                            yield key, runner.run(download.next_part(route))
                        break
                    except NotFound:
                        continue
                    except TiflowError as error:
                        executor = routes.pop(route)  # it would delay every further blob
                        if executor.is_alive:
                            executors.warn(f"cannot read the data on executor {executor.name}: {error}")
        finally:
            runner.run(channels.close())
