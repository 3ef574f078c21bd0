"""Limits for each principal, so that one caller cannot slow down the others.

A call that exceeds a limit waits. It is rejected only if too many calls are already waiting; the client then retries.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable
from time import monotonic

from tiflow.errors import Throttled
from tiflow.rpc.server import Uploads
from tiflow.security.principal import TASK, Principal

CALLS_MAX = 64  #: calls that are processed concurrently
WAITING_MAX = 1_024  #: calls that are waiting or being processed
BYTES_MAX = 32 << 20  #: total size of the calls that are waiting or being processed
CALLS_PER_S, SUBMISSIONS_PER_S = 20_000, 2_000
BURST_S = 1.0  #: the rates are averages over this time


class Allowance:
    """Limits the requests of one principal. Rates follow the generic cell rate algorithm (ITU-T I.371)."""

    def __init__(self) -> None:
        self._waiting: deque[asyncio.Future[None]] = deque()  # a semaphore would cost more than all other checks
        self.uploads = Uploads()
        self._calls = self._bytes = 0
        self._call_due_s = self._submission_due_s = 0.0

    def enter(self, size_bytes: int, *, submits: bool) -> Awaitable[None] | None:
        """Count a call, which must end with `leave`. Return an awaitable if the call must wait first. If that wait is
        canceled, do not call `leave`. Raises Throttled."""
        if self._calls >= WAITING_MAX or self._bytes + size_bytes > BYTES_MAX:
            raise Throttled(
                f"a caller may have at most {WAITING_MAX} requests with {BYTES_MAX >> 20} MiB in progress, and this "
                f"caller has {self._calls} with {self._bytes >> 20} MiB; send fewer at once"
            )
        self._calls += 1
        self._bytes += size_bytes
        now_s = monotonic()
        due_s = self._call_due_s = (now_s if now_s > self._call_due_s else self._call_due_s) + 1 / CALLS_PER_S
        if submits:
            self._submission_due_s = max(self._submission_due_s, now_s) + 1 / SUBMISSIONS_PER_S
            due_s = max(due_s, self._submission_due_s)
        if self._calls <= CALLS_MAX and due_s <= now_s + BURST_S:
            return None
        permit = asyncio.get_running_loop().create_future()
        if self._calls > CALLS_MAX:
            self._waiting.append(permit)
        else:
            permit.set_result(None)
        return self._wait(permit, due_s - BURST_S, size_bytes)

    def add_submissions(self, count: int) -> None:
        """Charge a batch's additional jobs to the rate limit of submissions, which delays later submissions."""
        self._submission_due_s += count / SUBMISSIONS_PER_S

    async def _wait(self, permit: asyncio.Future[None], until_s: float, size_bytes: int) -> None:
        try:
            await asyncio.shield(permit)
            await asyncio.sleep(until_s - monotonic())
        except BaseException:
            if not permit.done():
                self._waiting.remove(permit)
            self.leave(size_bytes)
            raise

    def leave(self, size_bytes: int) -> None:
        self._calls -= 1
        self._bytes -= size_bytes
        if self._waiting and self._calls - len(self._waiting) < CALLS_MAX:
            self._waiting.popleft().set_result(None)

    def is_idle(self, now_s: float) -> bool:
        if self._calls or self.uploads.count or self.uploads.open_streams:
            return False
        return max(self._call_due_s, self._submission_due_s) <= now_s


class RateLimits:
    """The request limits of the active principals. Tokens with the same name and projects share an `Allowance`, and
    so do the tasks of a project."""

    def __init__(self) -> None:
        self._allowances: dict[tuple[str, str, tuple[str, ...]], Allowance] = {}

    def of(self, principal: Principal) -> Allowance:
        key = principal.kind, "" if principal.kind == TASK else principal.name, principal.projects
        return self._allowances.get(key) or self._allowances.setdefault(key, Allowance())

    def forget_idle(self) -> None:
        now_s = monotonic()
        self._allowances = {key: one for key, one in self._allowances.items() if not one.is_idle(now_s)}
