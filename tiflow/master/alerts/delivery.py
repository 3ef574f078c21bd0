"""Runs Apprise in one process beside the leader.

Unlike a thread, a process can be ended if a destination hangs. It also keeps Apprise's imports, which take a second
and tens of megabytes, and Apprise's log records, which may contain parts of a URL, out of the master.
"""

import asyncio
import json
import re
import socket
import subprocess
import sys
from contextlib import closing
from threading import Thread
from typing import Any
from urllib.parse import unquote

from msgspec.structs import asdict

from tiflow.errors import MASK, FailedPrecondition
from tiflow.master.alerts import apprise_process
from tiflow.master.alerts.messages import Message

DELIVERY_S_MAX = 30.0
REQUEST_S_MAX = 13.0  #: if a client waits; less than the time for which a follower waits for the leader
ERROR_CHARS_MAX = 200
_URL_PART = re.compile(r"[^:/?#@&=,]{3,}")


class Courier:
    """Sends messages through the Apprise process, several at a time."""

    def __init__(self) -> None:
        self._running: tuple[subprocess.Popen[bytes], socket.socket] | None = None
        self._starting = asyncio.Lock()

    async def start(self) -> socket.socket:
        """Start the process unless it runs, and return the socket for its orders. Raises OSError."""
        async with self._starting:
            if self._running is None or self._running[0].poll() is not None:
                self.stop()
                # uvloop would start the process with fork, which stops a master with a large state for a long time
                self._running = await asyncio.to_thread(_start)
            return self._running[1]

    def stop(self) -> None:
        """Let the process end as soon as nobody waits for its answers."""
        if self._running is not None:
            process, orders = self._running
            self._running = None
            orders.close()
            Thread(target=process.wait, daemon=True).start()

    async def check(self, url: str) -> str:
        """Return why Apprise does not accept a URL; "" if it does. Raises FailedPrecondition."""
        try:
            async with asyncio.timeout(REQUEST_S_MAX):
                return await self._ask({"url": url})
        except OSError as error:  # the check contacts nobody, so the URL is not to blame
            reason = str(error) or "it is too busy"
            raise FailedPrecondition(f"the leader cannot check the URL: {reason}; try again") from None

    async def send(self, url: str, message: Message, timeout_s: float) -> str:
        """Send an alert to an Apprise URL. Return why it was not delivered, or "" if it was."""
        try:
            async with asyncio.timeout(timeout_s):
                return await self._ask({"url": url, **asdict(message)})
        except TimeoutError:
            return f"no answer within {timeout_s:g} s"
        except OSError as error:
            return f"the leader cannot run Apprise: {error}"

    async def _ask(self, order: dict[str, Any]) -> str:
        orders = await self.start()
        ours, theirs = socket.socketpair()
        with theirs:
            socket.send_fds(orders, [b"\n"], [theirs.fileno()])
        reader, writer = await asyncio.open_unix_connection(sock=ours)
        with closing(writer):
            # A timeout here spares the process. Otherwise, it might never finish its start on a busy machine.
            if answer := await reader.readline():
                writer.write(json.dumps(order).encode() + b"\n")
                try:
                    answer = await reader.readline()
                except asyncio.CancelledError:
                    self.stop()
                    raise
        if not answer:
            raise ConnectionError("the process of Apprise has ended")
        return without_url(json.loads(answer), order["url"])


def _start() -> tuple[subprocess.Popen[bytes], socket.socket]:
    argv = [sys.executable, "-P", apprise_process.__file__]
    ours, theirs = socket.socketpair()
    ours.settimeout(0)
    with theirs:
        process = subprocess.Popen(argv, stdin=theirs.fileno(), stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    return process, ours


def without_url(text: str, url: str) -> str:
    """Return a short line in which each part of the URL is masked, because any part may be a password."""
    rest = url.partition("://")[2]
    parts = {*_URL_PART.findall(rest), *_URL_PART.findall(unquote(rest))}
    for part in sorted(parts, key=len, reverse=True):
        text = re.sub(re.escape(part), MASK, text, flags=re.IGNORECASE)
    return " ".join(text.split())[:ERROR_CHARS_MAX].rstrip(".")
