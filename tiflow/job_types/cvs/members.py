"""The workers of `cvs`: writers copy shards; a reader serves a source that the writers cannot open."""

import asyncio
import zlib
from collections import deque
from collections.abc import Iterator
from itertools import islice
from typing import Any

from msgspec import convert, msgpack, to_builtins

from tiflow.base.parts import in_parts
from tiflow.errors import NotFound, OutcomeUnknown, Unavailable
from tiflow.framework import Member, Request, Response, Worker
from tiflow.job_types.cvs.config import CvsConfig
from tiflow.job_types.cvs.copying import check_path, copy_shard
from tiflow.job_types.cvs.ends import Fetched, Source, open_source, open_target
from tiflow.job_types.cvs.tree import FILE, Entry, Found, Shard, walk

PAGE = 2_000  #: entries in one response of a reader
FETCH_BYTES = 4 << 20  #: size of the contents that a writer requests at once
FETCHES = 4  #: concurrent requests of a writer
READER = "reader"

_encode = msgpack.Encoder().encode


class Reader(Worker):
    """Lists the source for the job master and reads it for the writers."""

    async def on_start(self) -> None:
        self.source = await asyncio.to_thread(open_source, self.config["source"])
        self.listing: tuple[bytes, Iterator[Found]] = (b"", iter(()))
        self.lock = asyncio.Lock()
        self.route("POST", "/list", self._list)
        self.route("POST", "/read", self._read)

    async def run(self) -> None:
        await asyncio.Event().wait()

    async def _list(self, request: Request) -> Response:
        """Return the next entries after the path in the body."""
        after = request.body
        async with self.lock:
            position, listing = self.listing
            if position != after or not after:
                listing = walk(self.source.lister, after)
            page = await asyncio.to_thread(lambda: list(islice(listing, PAGE)))
            self.listing = (page[-1].path if page else b"", listing)
        return _encode_response([(isinstance(one, Entry), to_builtins(one, builtin_types=(bytes,))) for one in page])

    async def _read(self, request: Request) -> Response:
        """Return the contents of entries, or a range of one. An error takes the place of the contents."""
        wanted, offset, length = convert(msgpack.decode(request.body), tuple[tuple[Entry, ...], int, int])

        def read() -> list[bytes | str]:
            contents: list[bytes | str] = []
            for entry in wanted:
                try:
                    check_path(entry)
                    contents.append(b"".join(bytes(piece) for piece in self.source.read(entry, offset, length)))
                except (OSError, ValueError) as error:
                    contents.append(str(error))
            return contents

        return _encode_response(await asyncio.to_thread(read))


def _encode_response(value: Any) -> Response:
    """Return a response with a checksum, which `ask_reader` verifies."""
    body = _encode(value)
    return Response(200, {"x-crc32": str(zlib.crc32(body))}, body)


async def ask_reader(member: Member, path: str, body: bytes) -> Any:
    """Send a request to the reader, and return the decoded response. Retry while the reader is unavailable.

    Raises:
        RuntimeError: The reader answered with an error.
    """
    pause_s = 0.05
    while True:
        try:
            response = await member.request(READER, "POST", path, body)
        except (Unavailable, OutcomeUnknown, NotFound) as error:
            member.log.debug("reader_unavailable", reason=str(error))
        else:
            if response.status != 200:
                raise RuntimeError(f"reader: {response.status} {response.body[:300].decode(errors='replace')}")
            if str(zlib.crc32(response.body)) == response.headers.get("x-crc32"):
                return msgpack.decode(response.body)
            member.log.warning("response_damaged", path=path, bytes=len(response.body))
        await asyncio.sleep(pause_s)
        pause_s = min(1.0, pause_s * 2)


class Writer(Worker):
    """Copies the shards that the job master sends, one at a time."""

    async def on_start(self) -> None:
        self.settings = CvsConfig.of(self.config)
        self.todo: deque[Shard] = deque()
        self.received = asyncio.Event()
        self.master_attempt = 0  #: newest attempt of the job master that sent a shard
        self.received_numbers: set[int] = set()  #: numbers of the shards that this attempt sent

    async def on_message(self, sender: str, message: Any) -> None:
        """Queue a shard. A new attempt of the job master sends all shards again, so drop those of earlier ones."""
        attempt, shard = message
        if attempt > self.master_attempt:
            self.master_attempt = attempt
            self.todo.clear()
            self.received_numbers.clear()
        if attempt == self.master_attempt and shard["number"] not in self.received_numbers:
            self.received_numbers.add(shard["number"])
            self.todo.append(convert(shard, Shard))
            self.received.set()

    async def run(self) -> None:
        settings = self.settings
        target = await asyncio.to_thread(open_target, settings.target, f"{self.job_id}")
        local = None if settings.source_selectors else await asyncio.to_thread(open_source, settings.source)
        options = {"compare": settings.existing == "compare", "verify": settings.verify}
        files = written = failed = 0
        while True:
            while not self.todo:
                self.received.clear()
                await self.received.wait()
            attempt, shard = self.master_attempt, self.todo.popleft()
            source: Source = local or await self._fetch(shard, target.has if options["compare"] else lambda _: False)
            done = await asyncio.to_thread(copy_shard, shard, source, target, **options)
            files, written, failed = files + done.files, written + done.bytes, failed + done.failed
            self.report({"files": files, "bytes": written, "failed": failed})
            await self.send([attempt, to_builtins(done)])

    async def _fetch(self, shard: Shard, has: Any) -> Fetched:
        """Fetch the files of a shard from the reader, except those that `has` finds at the target."""
        if shard.begin or shard.finish or shard.attributes:
            return Fetched({})
        contents: dict[bytes, bytes | str] = {}
        room = asyncio.Semaphore(FETCHES)

        async def fetch(entries: list[Entry], offset: int, length: int) -> list[bytes | str]:
            async with room:
                found: list[bytes | str] = await ask_reader(self, "/read", _encode((entries, offset, length)))
                return found

        if shard.length >= 0:
            (entry,) = shard.entries
            if await asyncio.to_thread(has, entry):
                return Fetched({})
            starts = range(shard.offset, shard.offset + shard.length, FETCH_BYTES)
            ends = shard.offset + shard.length
            parts = await asyncio.gather(*(fetch([entry], start, min(FETCH_BYTES, ends - start)) for start in starts))
            contents[entry.path] = _join([part for (part,) in parts])
            return Fetched(contents)
        wanted = [entry for entry in shard.entries if entry.kind == FILE]
        wanted = await asyncio.to_thread(lambda: [entry for entry in wanted if not has(entry)])
        batches = list(in_parts(wanted, lambda entry: entry.size, FETCH_BYTES))
        for entries, found in zip(
            batches, await asyncio.gather(*(self._fetch_batch(b, fetch) for b in batches)), strict=True
        ):
            contents |= {entry.path: content for entry, content in zip(entries, found, strict=True)}
        return Fetched(contents)

    @staticmethod
    async def _fetch_batch(entries: list[Entry], fetch: Any) -> list[bytes | str]:
        """Return the contents of a batch of entries. A batch with one large file is fetched in pieces."""
        (first, *others) = entries
        if others or first.size <= FETCH_BYTES:
            found: list[bytes | str] = await fetch(entries, 0, -1)
            return found
        starts = range(0, first.size, FETCH_BYTES)
        parts = await asyncio.gather(
            *(fetch([first], start, min(FETCH_BYTES, first.size - start)) for start in starts)
        )
        return [_join([part for (part,) in parts])]


def _join(parts: list[bytes | str]) -> bytes | str:
    """Join the pieces of a file, or return the first error."""
    for part in parts:
        if isinstance(part, str):
            return part
    return b"".join(part for part in parts if isinstance(part, bytes))
