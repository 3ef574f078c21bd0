"""Runs inside a master: records by how much a frequent timer of its event loop is late."""

import asyncio
import time
from array import array
from pathlib import Path
from typing import Any

INTERVAL_S = 0.01


def install(path: str) -> None:
    """Record while the file exists."""
    from tiflow.daemon import eventloop

    async def record(file: Path) -> None:
        while True:
            if not file.exists():  # noqa: ASYNC240
                await asyncio.sleep(0.5)
                continue
            lags_s = array("d")
            for _ in range(50):
                due_s = time.monotonic() + INTERVAL_S
                await asyncio.sleep(INTERVAL_S)
                lags_s.append(max(0.0, time.monotonic() - due_s))
            with file.open("ab") as opened:
                lags_s.tofile(opened)

    async def measured(main: Any) -> Any:
        recording = asyncio.create_task(record(Path(path)))
        try:
            return await main
        finally:
            recording.cancel()

    run = eventloop.run
    eventloop.run = lambda main: run(measured(main))


def read(path: Path) -> list[float]:
    """Return the lags in seconds."""
    return array("d", path.read_bytes()).tolist()
