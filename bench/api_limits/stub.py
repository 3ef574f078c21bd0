"""An API that takes a second for each answer, counts tokens, limits each customer, and refuses everything once."""

import asyncio
import math
import time
from collections import Counter, deque

TOKENS_PER_S = 8_000
CONCURRENCY, SMALL_CONCURRENCY = 50, 5  #: of each customer, and of the customer "small"
OUTAGE_S = 8


class Stub:
    """The outage begins after `outage_after` accepted requests. All times are monotonic."""

    def __init__(self, window_s: int, outage_after: int) -> None:
        self.accepted: list[tuple[float, int]] = []  #: the time and the tokens of each request
        self.refused_s: list[float] = []  #: the requests that have arrived during the outage
        self.excess = 0  #: the requests that have exceeded a limit
        self.workers: set[int] = set()  #: the processes that have sent requests
        self._window_s = window_s
        self._outage_after = outage_after
        self._recent: deque[tuple[float, int]] = deque()
        self._running = Counter[str]()

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        request = await reader.readuntil(b"\r\n\r\n")
        _, customer, tokens, pid = request.split()[1].decode().split("/")
        self.workers.add(int(pid))
        wait_s = self._admit(customer, int(tokens))
        if wait_s:
            writer.write(b"HTTP/1.0 429 Too Many Requests\r\nRetry-After: %d\r\n\r\n" % wait_s)
        else:
            self._running[customer] += 1
            await asyncio.sleep(1)
            self._running[customer] -= 1
            writer.write(b"HTTP/1.0 200 OK\r\n\r\n")
        writer.close()

    def _admit(self, customer: str, tokens: int) -> int:
        """Return the seconds of `Retry-After`; 0 if the request is accepted."""
        now_s = time.monotonic()
        outage_ends_s = (self.refused_s[0] if self.refused_s else now_s) + OUTAGE_S
        if len(self.accepted) >= self._outage_after and now_s < outage_ends_s:
            self.refused_s.append(now_s)
            return math.ceil(outage_ends_s - now_s)

        while self._recent and self._recent[0][0] <= now_s - self._window_s:
            self._recent.popleft()
        used = sum(tokens for _, tokens in self._recent)
        concurrency = SMALL_CONCURRENCY if customer == "small" else CONCURRENCY
        if used + tokens > TOKENS_PER_S * self._window_s or self._running[customer] >= concurrency:
            self.excess += 1
            return 1
        self._recent.append((now_s, tokens))
        self.accepted.append((now_s, tokens))
        return 0

    def used_share(self) -> float:
        """Return how much of the rate was in use, on average, between the first and the last request.

        The outage is left out. A request uses its tokens for one window, so the result cannot exceed 1."""
        first_s, last_s = self.accepted[0][0], self.accepted[-1][0]
        periods = [(first_s, self.refused_s[0]), (self.refused_s[0] + OUTAGE_S, last_s)]
        used = available = 0.0
        for begin_s, end_s in periods:
            available += (end_s - begin_s) * TOKENS_PER_S * self._window_s
            for at_s, tokens in self.accepted:
                used += tokens * max(0, min(end_s, at_s + self._window_s) - max(begin_s, at_s))
        return used / available
