"""Calls to the other masters for their archives and backups."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

import grpc
from msgspec import Struct, msgpack

from tiflow.errors import Unavailable
from tiflow.meta.archive_file import ArchivePage
from tiflow.rpc.api.cluster import CopyBackup, ReadArchive
from tiflow.rpc.metadata import FORWARDED
from tiflow.rpc.status import reason
from tiflow.rpc.to_peers import Channels

TIMEOUT_S = 30.0
_AS_MASTER = ((FORWARDED, "master"),)


class ArchiveReply(Struct, frozen=True):
    page: ArchivePage
    lacks: bool  #: whether the responding master also needs the next change, and cannot get it from its log


class Peers:
    """The other masters. Methods raise Unavailable."""

    def __init__(self, addresses: Sequence[str], channels: Channels, cluster_id: Callable[[], str]) -> None:
        self.addresses = list(addresses)  #: the masters that failed most recently come last
        self._channels = channels
        self._cluster_id = cluster_id

    async def read_archive(self, address: str, after: int) -> ArchiveReply:
        request = ReadArchive(self._cluster_id(), after)
        with self._calling(address):
            parts = self._channels.stream(address, request, timeout_s=TIMEOUT_S, metadata=_AS_MASTER)
            return msgpack.decode(b"".join([part async for part in parts]), type=ArchiveReply)

    async def copy_backup(self, address: str, request: CopyBackup) -> bool:
        with self._calling(address):
            return await self._channels.ask(address, request, timeout_s=TIMEOUT_S, metadata=_AS_MASTER)

    @contextmanager
    def _calling(self, address: str) -> Iterator[None]:
        try:
            yield
        except BaseException as error:  # also if the caller has given up waiting
            self.addresses = sorted(self.addresses, key=address.__eq__)
            if isinstance(error, grpc.RpcError):
                raise Unavailable(f"{address}: {reason(error.details() or '')}") from None
            raise
