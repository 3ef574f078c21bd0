"""The blobs that are on their way to holders: how many may travel at once, and who waits for them."""

import asyncio
from collections.abc import Collection, Iterable

from tiflow.spec.data.blobs import Key

#: Values that the leader passes on at the same time. Each has at most PART_BYTES, and is in the leader's memory.
PUSHES_MAX = 32
#: Requests in which one holder fetches blobs at the same time. It may have as many again for more than LARGE_BYTES.
COPIES_PER_HOLDER, LARGE_BYTES = 4, 8 << 20


class Transfers:
    """The blob transfers in progress. Pushes, small copies and large copies never wait for each other's permits.

    Attributes:
        keys: The blobs that are travelling, or are waiting for their turn.
        answered_s: When each holder has last answered a push.
    """

    def __init__(self) -> None:
        self.keys: set[Key] = set()
        self.answered_s: dict[str, float] = {}
        self.push_turns = asyncio.Semaphore(PUSHES_MAX)
        self._copy_turns: dict[tuple[str, bool], asyncio.Semaphore] = {}
        self._waiters: dict[Key, set[asyncio.Future[None]]] = {}
        self._receipts: dict[str, set[Key]] = {}  #: by holder; see `expect_receipt`

    def copy_turns(self, holder: str, size_bytes: int) -> asyncio.Semaphore:
        return self._copy_turns.setdefault((holder, size_bytes > LARGE_BYTES), asyncio.Semaphore(COPIES_PER_HOLDER))

    def forget(self, holder: str) -> None:
        self.answered_s.pop(holder, None)
        for is_large in (False, True):
            self._copy_turns.pop((holder, is_large), None)

    def end(self, keys: Collection[Key]) -> None:
        self.keys.difference_update(keys)
        self.wake(keys)

    async def wait(self, keys: Collection[Key], timeout_s: float) -> None:
        """Wait until a holder has reported one of the blobs, or a transfer of one has ended."""
        woken: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        for key in keys:
            self._waiters.setdefault(key, set()).add(woken)
        try:
            await asyncio.wait([woken], timeout=timeout_s)
        finally:
            for key in set(keys):
                self._waiters[key].remove(woken)
                if not self._waiters[key]:
                    del self._waiters[key]

    def wake(self, keys: Iterable[Key]) -> None:
        for key in self._waiters.keys() & keys:
            for woken in self._waiters[key]:
                if not woken.done():
                    woken.set_result(None)

    def expect_receipt(self, holder: str, keys: Iterable[Key]) -> None:
        """Note that blobs are being sent to a holder, whose reply will count as proof that it stores them.

        The reply and the holder's regular reports travel separately. If a report names a blob in the meantime, the
        reply may be outdated, so only the reports count for that blob."""
        self._receipts.setdefault(holder, set()).update(keys)

    def note_report(self, holder: str, added: Collection[Key], removed: Collection[Key]) -> None:
        if holder in self._receipts:
            self._receipts[holder].difference_update(added, removed)
        self.wake(added)

    def take_receipt(self, holder: str, keys: Iterable[Key]) -> set[Key]:
        """Finish sending blobs to a holder, and return the blobs for which its reply can be trusted. A blob that the
        holder has reported in the meantime is left out, because that report may be newer than the reply."""
        expected = self._receipts.pop(holder, set())
        valid = expected.intersection(keys)
        if expected - valid:
            self._receipts[holder] = expected - valid
        return valid
