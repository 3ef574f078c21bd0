"""A minimal HTTP client for `tiflow.job_types.fake.source`.

It is a coroutine, not a thread, so that a worker can stop without waiting for the source.
"""

import asyncio
import contextlib
import re
from urllib.parse import quote

import msgspec
from msgspec import Struct

from tiflow.base.values import format_address
from tiflow.job_types.fake.protocol import BODY_BYTES_MAX, Change

RESPONSE_S = 5.0  #: timeout of a response, in addition to the time that the source may wait for changes
HEAD_BYTES_MAX = 16 << 10


class SourceUnavailable(Exception):
    """The source gave no valid response. The request can be retried."""


class SourceRejected(Exception):
    """The source rejected the request, for example because it was restarted. A retry cannot help."""


class _Changes(Struct):
    events: list[Change]


async def changes(source: tuple[str, int], key: str, after: int, wait_s: float) -> list[Change]:
    """Return the next changes of a key after a revision, in order. Wait up to `wait_s` seconds for the first.

    Raises:
        SourceUnavailable: There was no valid response.
        SourceRejected: The source rejected the request.
    """
    path = f"/keys/{quote(key)}?after={after}&wait={wait_s:g}"
    try:
        async with asyncio.timeout(wait_s + RESPONSE_S):
            status, body = await _get(source, path)
    except TimeoutError:
        raise SourceUnavailable(f"no response within {wait_s + RESPONSE_S:g} s") from None
    except (OSError, EOFError, ValueError, asyncio.LimitOverrunError) as error:
        raise SourceUnavailable(f"{type(error).__name__}: {error}") from None
    if 400 <= status < 500:
        text = body[:300].decode(errors="replace")
        raise SourceRejected(f"http://{format_address(*source)}{path}: {status} {text}")
    if status != 200:
        raise SourceUnavailable(f"unexpected status {status}")
    try:
        return msgspec.json.decode(body, type=_Changes).events
    except msgspec.MsgspecError as error:
        raise SourceUnavailable(f"unexpected body: {error}") from None


async def _get(source: tuple[str, int], path: str) -> tuple[int, bytes]:
    """Return status and body. Raises ValueError if the response is not valid HTTP."""
    reader, writer = await asyncio.open_connection(*source, limit=HEAD_BYTES_MAX)
    try:
        request = f"GET {path} HTTP/1.1\r\nHost: {format_address(*source)}\r\nConnection: close\r\n\r\n"
        writer.write(request.encode())
        await writer.drain()
        head = (await reader.readuntil(b"\r\n\r\n")).decode("latin-1")
        status = re.match(r"HTTP/1\.[01] (\d{3})[ \r]", head)
        length = re.search(r"\r\ncontent-length: *(\d{1,9})\r\n", head, re.IGNORECASE)
        if status is None or length is None or int(length[1]) > BODY_BYTES_MAX:
            raise ValueError(f"unexpected response {head[:80]!r}")
        return int(status[1]), await reader.readexactly(int(length[1]))
    finally:
        writer.close()
        with contextlib.suppress(OSError):
            await writer.wait_closed()
