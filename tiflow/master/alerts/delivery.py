"""Runs Apprise in a process of its own for each message.

Unlike a thread, a process can be killed if a destination hangs. It also keeps Apprise's imports, which take a second
and tens of megabytes, and Apprise's log records, which may contain parts of a URL, out of the master.
"""

import asyncio
import json
import re
import subprocess
import sys
from contextlib import suppress
from urllib.parse import unquote

from msgspec.structs import asdict

from tiflow.errors import MASK, FailedPrecondition
from tiflow.master.alerts import apprise_process
from tiflow.master.alerts.messages import Message

DELIVERY_S_MAX = 30.0  #: includes the start of the process
REQUEST_S_MAX = 13.0  #: if a client waits; less than the time for which a follower waits for the leader
POLL_S = 0.05
ERROR_CHARS_MAX = 200
_URL_PART = re.compile(r"[^:/?#@&=,]{3,}")


async def check(url: str) -> str:
    """Return why Apprise does not accept a URL; "" if it does. Raises FailedPrecondition."""
    try:
        return await _run({"url": url}, REQUEST_S_MAX)
    except TimeoutError:  # the check contacts nobody, so the URL is not to blame
        raise FailedPrecondition("the leader is too busy to check the URL; try again") from None


async def send(url: str, message: Message, timeout_s: float) -> str:
    """Send an alert to an Apprise URL. Return why it was not delivered, or "" if it was."""
    try:
        return await _run({"url": url, **asdict(message)}, timeout_s)
    except TimeoutError:
        return f"no answer within {timeout_s:g} s"


async def _run(order: dict[str, str], timeout_s: float) -> str:
    try:
        # uvloop would start the process with fork, which stops a master with a large state for a long time
        process = await asyncio.to_thread(_start, json.dumps(order).encode())
    except OSError as error:
        return f"the leader cannot start a process: {error.strerror or error}"
    assert process.stdout is not None
    with process.stdout:
        try:
            async with asyncio.timeout(timeout_s):
                while process.poll() is None:  # noqa: ASYNC110  a waiting thread would be missed by other work
                    await asyncio.sleep(POLL_S)
        finally:
            process.kill()  # `subprocess` collects it later
        if process.returncode == 0:
            return ""
        reason = process.stdout.read().decode(errors="replace")
    return without_url(reason, order["url"]) or f"Apprise has ended with code {process.returncode}"


def _start(order: bytes) -> subprocess.Popen[bytes]:
    """Start the Apprise process. The URL goes through a pipe, because other users can read a command line."""
    argv = [sys.executable, "-P", apprise_process.__file__]
    process = subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
    assert process.stdin is not None
    with suppress(BrokenPipeError), process.stdin:
        process.stdin.write(order)
    return process


def without_url(text: str, url: str) -> str:
    """Return a short line in which each part of the URL is masked, because any part may be a password."""
    rest = url.partition("://")[2]
    parts = {*_URL_PART.findall(rest), *_URL_PART.findall(unquote(rest))}
    for part in sorted(parts, key=len, reverse=True):
        text = re.sub(re.escape(part), MASK, text, flags=re.IGNORECASE)
    return " ".join(text.split())[:ERROR_CHARS_MAX].rstrip(".")
