"""Runs inside a master: records the longest step of its event loop, in CPU time, which a busy machine does not
change."""

import asyncio
import mmap
import resource
import struct
import time
from pathlib import Path
from typing import Any

SECONDS = struct.Struct("d")
SOFT_FILES, HARD_FILES = 256, 1_024


def install(path: str, interval_s: float = 0.003) -> None:
    from tiflow.daemon import eventloop

    resource.setrlimit(resource.RLIMIT_NOFILE, (SOFT_FILES, HARD_FILES))
    Path(path).write_bytes(bytes(SECONDS.size))
    with open(path, "r+b") as file:
        longest = mmap.mmap(file.fileno(), SECONDS.size)

    def tick(before_s: float) -> None:
        now_s = time.thread_time()
        if now_s - before_s > SECONDS.unpack(longest)[0]:
            longest[:] = SECONDS.pack(now_s - before_s)
        asyncio.get_running_loop().call_later(interval_s, tick, now_s)

    async def measured(main: Any) -> Any:
        tick(time.thread_time())
        return await main

    run = eventloop.run
    eventloop.run = lambda main: run(measured(main))


def take(path: Path) -> float:
    """Return the longest step since the last call, in seconds."""
    with path.open("r+b", buffering=0) as file:
        (longest_s,) = SECONDS.unpack(file.read())
        file.seek(0)
        file.write(bytes(SECONDS.size))
    return longest_s
