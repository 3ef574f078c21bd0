"""Limits for each principal, so that one caller cannot slow down the others.

A call above a limit waits. It is refused, and its client repeats it, only if too much is waiting already.
"""

import asyncio
import time

from tiflow.errors import Throttled
from tiflow.security.principal import TASK, Principal

CALLS_MAX = 64  #: that are processed at the same time
WAITING_MAX = 1_024  #: calls, including those
BYTES_MAX = 32 << 20  #: of these calls
CALLS_PER_S, SUBMISSIONS_PER_S = 20_000, 2_000
BURST_S = 1.0  #: the rates are averages over this time


class Allowance:
    """What one principal uses. Rates follow the generic cell rate algorithm (ITU-T I.371)."""

    def __init__(self) -> None:
        self._turns = asyncio.Semaphore(CALLS_MAX)
        self._calls = self._bytes = 0
        self._call_due_s = self._submission_due_s = 0.0

    async def enter(self, size_bytes: int, *, submits: bool) -> None:
        """Wait for the turn of a call, which must end with `leave`. Raises Throttled."""
        if self._calls >= WAITING_MAX or self._bytes + size_bytes > BYTES_MAX:
            raise Throttled(
                f"a caller may have at most {WAITING_MAX} requests with {BYTES_MAX >> 20} MiB under way, and this "
                f"one has {self._calls} with {self._bytes >> 20} MiB; send fewer at once"
            )
        self._calls += 1
        self._bytes += size_bytes
        try:
            await self._turns.acquire()
        except BaseException:
            self._calls -= 1
            self._bytes -= size_bytes
            raise
        now_s = time.monotonic()
        due_s = self._call_due_s = max(self._call_due_s, now_s) + 1 / CALLS_PER_S
        if submits:
            self._submission_due_s = max(self._submission_due_s, now_s) + 1 / SUBMISSIONS_PER_S
            due_s = max(due_s, self._submission_due_s)
        if due_s > now_s + BURST_S:
            try:
                await asyncio.sleep(due_s - now_s - BURST_S)
            except BaseException:
                self.leave(size_bytes)
                raise

    def leave(self, size_bytes: int) -> None:
        self._calls -= 1
        self._bytes -= size_bytes
        self._turns.release()

    def is_idle(self, now_s: float) -> bool:
        return not self._calls and max(self._call_due_s, self._submission_due_s) <= now_s


class Limits:
    """The allowances of the active principals. Tokens with the same name share one, and so do the tasks of a
    project."""

    def __init__(self, project_share: float) -> None:
        self.project_share = project_share  #: see `MasterSecurity`
        self._allowances: dict[tuple[str, str], Allowance] = {}

    def of(self, principal: Principal) -> Allowance:
        key = principal.kind, principal.projects[0] if principal.kind == TASK else principal.name
        return self._allowances.get(key) or self._allowances.setdefault(key, Allowance())

    def forget_idle(self) -> None:
        now_s = time.monotonic()
        self._allowances = {key: one for key, one in self._allowances.items() if not one.is_idle(now_s)}
