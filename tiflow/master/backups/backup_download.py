"""Builds a backup file while it is being downloaded. Only the encoded state is held in memory in full."""

import io
import zipfile
from collections.abc import AsyncGenerator
from contextlib import ExitStack, aclosing
from typing import Any

from tiflow.master.backups.backup_file import PART, write_contents
from tiflow.raft import backup


class _Pipe(io.RawIOBase):
    """Collects the output of zipfile for streaming. It cannot seek, so zipfile never rewrites what was sent."""

    def __init__(self) -> None:
        self._written: list[bytes] = []

    def write(self, data: Any) -> int:
        self._written.append(bytes(data))
        return len(data)

    def take(self) -> bytes:
        written, self._written = self._written, []
        return b"".join(written)


async def as_file(parts: AsyncGenerator[bytes, None]) -> AsyncGenerator[bytes, None]:
    pipe, current = _Pipe(), None
    async with aclosing(parts):
        with zipfile.ZipFile(pipe, "w") as members, ExitStack() as opened:
            async for name, data in _pieces(parts):
                if name != current:
                    opened.close()
                    current, member = name, opened.enter_context(members.open(name.decode(), "w", force_zip64=True))
                member.write(data)
                yield pipe.take()
            opened.close()
            write_contents(members)
    yield pipe.take()


async def _pieces(parts: AsyncGenerator[bytes, None]) -> AsyncGenerator[list[bytes], None]:
    """Convert a streamed backup to pairs of a file name in the backup's zip file and the next bytes of that file."""
    head, slices = await anext(parts), []
    while (part := await anext(parts, None)) is not None and not part.startswith(PART):
        slices.append(part)
    for data in backup.encode_in_parts(backup.joined([head]), slices):
        yield [b"state", data]
    slices.clear()
    while part is not None:
        yield part[len(PART) :].split(b"\n", 1)
        part = await anext(parts, None)
