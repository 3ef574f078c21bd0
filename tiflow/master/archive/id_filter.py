"""Tells without a query that an id is not in the archive, which is true for nearly every id that a caller chooses.

Source: Bloom, "Space/time trade-offs in hash coding with allowable errors" (1970).
"""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import NoReturn, TypeAlias

from tiflow.errors import Unavailable
from tiflow.master.replica.machine import ReplicaMachine
from tiflow.meta.queries import MirrorReader
from tiflow.sched.machine import Applied

#: 8 MiB. With a million archived jobs, 0.1 % of the new ids need a query, and with ten million, 7 % do.
BITS = 1 << 26
#: The ids of removed jobs stay in the filter, so it is built again after this many changes to the archive.
CHANGES_MAX = 10_000_000
#: A page of ids is read after this many questions that the filter could not answer, whose queries cost about as much
#: as the page. So a few chosen ids do not make each new leader read the whole archive.
PAGE_IDS, QUESTIONS_PER_PAGE = 1_000, 10
RETRY_S = 1.0

Read: TypeAlias = Callable[[Callable[[MirrorReader], list[str]]], Awaitable[list[str]]]


class IdFilter:
    """A Bloom filter of the archived ids. It is built as questions arrive, while `run` is active.

    The filter follows the log before it begins to read the archive, and a read waits for all earlier changes. So each
    archived id reaches the filter in at least one of these two ways.
    """

    def __init__(self, machine: ReplicaMachine, read: Read) -> None:
        self._machine = machine
        self._read = read
        self._bits = bytearray()
        self._is_complete = False
        self._built_at = 0  #: the number of the archive's last change when the build began
        self._position = 0  #: that number, plus the changes that the filter has seen since
        self._unanswered = 0  #: questions since the last page
        self._needs_page = asyncio.Event()

    def may_contain(self, job_id: str) -> bool:
        """Return False only if no archived job has this id."""
        position = self._machine.state.cluster_row.archive_changes
        if not position:
            return False
        if not self._is_complete or position != self._position or position > self._built_at + CHANGES_MAX:
            self._unanswered += 1
            if self._unanswered >= QUESTIONS_PER_PAGE:
                self._needs_page.set()
            return True
        return all(self._bits[bit // 8] & (1 << bit % 8) for bit in _bits_of(job_id))

    async def run(self) -> NoReturn:
        await self._needs_page.wait()
        self._machine.cluster_listeners.append(self._follow)
        try:
            while True:
                try:
                    await self._build()
                except Unavailable:  # the queries of the starts report the problem
                    await asyncio.sleep(RETRY_S)
                await self._next_page()
        finally:
            self._machine.cluster_listeners.remove(self._follow)

    async def _build(self) -> None:
        self._is_complete = False
        self._bits = bytearray(BITS // 8)
        self._built_at = self._position = self._machine.state.cluster_row.archive_changes
        after = ""
        while True:
            ids = await self._read(partial(MirrorReader.ids, after=after, limit=PAGE_IDS))
            for job_id in ids:
                self._add(job_id)
            if len(ids) < PAGE_IDS:
                break
            after = ids[-1]
            await self._next_page()
        self._is_complete = True

    async def _next_page(self) -> None:
        self._unanswered = 0
        self._needs_page.clear()
        await self._needs_page.wait()

    def _follow(self, applied: Applied) -> None:
        for update in applied.archive:
            for call in update.rows.get("calls", ()):
                self._add(call.request.id)
            self._position += 1

    def _add(self, job_id: str) -> None:
        for bit in _bits_of(job_id):
            self._bits[bit // 8] |= 1 << bit % 8


def _bits_of(job_id: str) -> tuple[int, int]:
    digest = hash(job_id)
    return digest % BITS, digest // BITS % BITS
