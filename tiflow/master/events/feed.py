"""The streams of server-sent events of a master. They need no leader."""

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable
from time import monotonic

from msgspec import Struct, json

from tiflow.daemon.eventloop import next_round
from tiflow.daemon.tasks import Scope
from tiflow.errors import TiflowError
from tiflow.master.events.change_reader import ChangeReader, Reset
from tiflow.sched.apply.machine import Machine
from tiflow.sched.state.commit import State
from tiflow.security.principal import Principal

TICK_S, POLL_S = 0.25, 0.025
QUIET_S = 0.5  #: time between ticks while nothing is committed
COMMENT_S = 15.0
READ_S_MAX = 10.0
CATCH_UP_S = 10.0  #: a revision that a master with a leader does not reach in this time is from another cluster


class Status(Struct, frozen=True):
    """The status that is not recorded in the log."""

    leader: str  #: "": none
    unhealthy: dict[str, str] | None  #: reasons by name of the executor; None on a follower


class Feed:
    """The feed needs no queues: it stores only a revision per subscriber, so a slow subscriber costs no memory."""

    def __init__(
        self, machine: Machine, archived: Callable[[str], Awaitable[State | None]], status: Callable[[], Status]
    ) -> None:
        self._machine = machine
        self._reader = ChangeReader(machine, archived)
        self._get_status = status
        self._status: Status | None = None
        self.changes = self._reader.changes
        self.subscribers = 0
        self.resets = 0
        self._tasks = Scope("feed")
        self._tick: asyncio.Task[None] | None = None
        self._ticked = (0, 0.0)  #: revision and time of the last tick that had changes

    async def run(self) -> None:
        while True:
            self.changes.trim(monotonic())
            self._status = None
            await next_round(1)

    async def subscribe(
        self, topics: frozenset[str], after: int | None, principal: Principal
    ) -> AsyncGenerator[bytes, None]:
        """Yield one part for each tick that has something to send. If `after` is None, start from now."""
        cursor = self._machine.state.revision if after is None else after
        snapshots, told, comment_s, plausible_s = self.changes.snapshots, None, 0.0, monotonic()
        self.subscribers += 1
        try:
            yield b"retry: 500\nid: %d\n\n" % cursor
            while True:
                now_s, part = monotonic(), b""
                status = self._status = self._status or self._get_status()
                if cursor <= self._machine.state.revision or not status.leader:
                    plausible_s = now_s
                if snapshots != self.changes.snapshots:
                    snapshots = self.changes.snapshots
                    cursor, part = self._reset("this master has installed a snapshot")
                elif now_s - plausible_s > CATCH_UP_S:
                    cursor, part = self._reset(f"this master has not reached revision {cursor}")
                elif cursor < self._machine.state.revision:
                    cursor, part = await self._message(topics, cursor, principal)
                if now_s >= comment_s:  # with the id, so that the cursor of a quiet topic does not become too old
                    part, told, comment_s = part + b": alive\nid: %d\n\n" % cursor, None, now_s + COMMENT_S
                if told != (status.leader, status.unhealthy):
                    told = (status.leader, status.unhealthy)
                    part += b"event: status\ndata: %b\n\n" % json.encode(status)
                if part:
                    yield part
                await self._next_tick()
        finally:
            self.subscribers -= 1

    async def _message(self, topics: frozenset[str], after: int, principal: Principal) -> tuple[int, bytes]:
        try:
            async with asyncio.timeout(READ_S_MAX):
                revision, events = await self._reader.read(topics, after, principal)
        except (Reset, TiflowError, TimeoutError) as error:
            return self._reset(str(error) or f"the changes could not be read within {READ_S_MAX:.0f} s")
        if not events:
            return revision, b""
        return revision, b"event: changes\nid: %d\ndata: [%b]\n\n" % (revision, b",".join(events))

    def _reset(self, reason: str) -> tuple[int, bytes]:
        self.resets += 1
        revision = self._machine.state.revision
        return revision, b"event: reset\nid: %d\ndata: %b\n\n" % (revision, json.encode({"reason": reason}))

    async def _next_tick(self) -> None:
        """All subscribers wake together, so that they share their events."""
        if self._tick is None or self._tick.done():
            self._tick = self._tasks.spawn(self._wait_for_change())
        await asyncio.shield(self._tick)

    async def _wait_for_change(self) -> None:
        """The first change after a pause is sent at once. Polling adds nothing to the time of `apply`."""
        (revision, at_s), until_s = self._ticked, monotonic() + QUIET_S
        await asyncio.sleep(at_s + TICK_S - monotonic())
        while self._machine.state.revision == revision:
            if monotonic() >= until_s:
                return
            await asyncio.sleep(POLL_S)
        self._ticked = self._machine.state.revision, monotonic()
