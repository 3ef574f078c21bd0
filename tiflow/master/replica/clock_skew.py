"""Compares this master's wall clock with the clocks of the other masters.

Another master's time is stored relative to this master's monotonic clock. So a jump of this master's wall clock is
detected at once, before any decision depends on it.

Source: Cristian, "Probabilistic clock synchronization" (1989): the round trip bounds the error of a reading.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from math import ceil, floor

import grpc
import structlog
from msgspec import Struct

from tiflow.base.clock import TimeSource, proven_offset_ms
from tiflow.base.durations import OFFSET_MS_MAX
from tiflow.config.master import MasterConfig
from tiflow.daemon.eventloop import until_round_s
from tiflow.errors import FailedPrecondition, TiflowError
from tiflow.raft.node import RaftNode
from tiflow.rpc.api.cluster import RaftStatus
from tiflow.rpc.to_peers import Channels
from tiflow.sched.actions.recovery.outages import Offset, Readings

INTERVAL_S = 2.0
SETTLED_INTERVAL_S = 10.0  #: the interval while all clocks agree; a new leader compares them at once
ANSWER_S = 1.0
RESIGN_PAUSE_S = 60.0  #: a transfer that fails blocks the log for seconds
#: How far a leader may be ahead of the only other clock that it knows. Nothing shows which of the two is right, so a
#: larger difference stops the timers until a third master answers. A smaller one is ordinary drift.
UNCONFIRMED_MS_MAX = 60_000
DRIFT = 1e-4  #: by how much the rates of two clocks may differ; the error of a reading grows with its age

log = structlog.get_logger()


class _Reading(Struct, frozen=True):
    """Another master's clock, read at some point between two monotonic times of this master."""

    at_ms: int
    asked_s: float
    answered_s: float

    def offset_from(self, time_ms: int, now_s: float) -> Offset:
        """Return how far the clock is ahead of another clock, which shows `time_ms` at the monotonic time `now_s`."""
        least_ms = self.at_ms + (now_s - self.answered_s) * 1_000 * (1 - DRIFT)
        most_ms = self.at_ms + (now_s - self.asked_s) * 1_000 * (1 + DRIFT)
        return Offset(floor(least_ms) - time_ms, ceil(most_ms) - time_ms)

    def offset_ms(self, own_wall_ms: int, now_s: float) -> int:
        offset = self.offset_from(own_wall_ms, now_s)
        return proven_offset_ms(offset.least_ms, offset.most_ms)


def correction_ms(offsets_ms: Sequence[int], masters: int) -> int:
    """Return what to add to this master's clock; 0 unless a majority of all masters is ahead of it, or behind it.

    If all clocks differ, the one in the middle needs no correction, so one master can always lead.
    """
    majority, ordered = masters // 2 + 1, sorted(offsets_ms)
    if len(ordered) < majority:
        return 0
    if ordered[-majority] > OFFSET_MS_MAX:
        return ordered[-majority]
    return ordered[majority - 1] if ordered[majority - 1] < -OFFSET_MS_MAX else 0


def check_clock_for_restore(config: MasterConfig, now_ms: int, restored_ms: int) -> None:
    """Raise FailedPrecondition if the clock is behind a time that the lost cluster has recorded. Fencing tokens
    continue from the clock (`tiflow.spec.idempotency_keys`), so they could go back."""
    if now_ms < restored_ms and not config.restore_ignores_clock:
        raise FailedPrecondition(
            f"the clock of this master is {(restored_ms - now_ms) / 1_000:.1f} s behind the restored data, so "
            "fencing tokens could go back; set the clock, or wait that long; if the clock of the lost cluster was "
            "ahead, set restore-ignores-clock = true, and reset the fencing tokens that other systems have stored"
        )


class Clocks:
    """The clocks of all masters. As a `TimeSource`, it returns this master's time, or the majority's time if the two
    differ. `address` and `others` are the addresses of this master and of the other masters."""

    def __init__(
        self, own: TimeSource, raft: RaftNode, address: str, others: Sequence[str], channels: Channels
    ) -> None:
        self.own = own
        self.before_resigning: Callable[[], Awaitable[None]] = partial(asyncio.sleep, 0)
        self._raft = raft
        self._address = address
        self._others = others
        self._channels = channels
        self._readings: dict[str, _Reading] = {}
        self._log_time: _Reading | None = None  #: the newest reading of the log time of another master
        self._corrected: tuple[int, int] | None = None  #: cache of `now_ms`, until the next reading
        self._compared_term = -1  #: the term in which the last comparison began
        self._differing: set[str] = set()
        self._resign_at_s = 0.0  #: monotonic time of the next attempt, after no master has taken over
        self._due = asyncio.Event()
        raft.on_role(lambda role, term: self._due.set() if role == "leader" else None)

    def now_ms(self) -> int:
        own_ms = self.own.now_ms()
        step = round(own_ms / 100 - time.monotonic() * 10)  # changes when this clock is set, by 100 ms or more
        if self._corrected is None or self._corrected[0] != step:
            self._corrected = step, self._correction_ms(own_ms)
        return own_ms + self._corrected[1]

    def is_trusted(self) -> bool:
        """Whether timers may fire, and old jobs may expire. This master's clock must have been compared in this
        term, and a majority of the clocks must have reached about the same time. If the majority contradicts this
        clock and no other master can lead, the majority's time is trusted instead."""
        if not self._others:
            return True
        masters, offsets = len(self._others) + 1, list(self.offsets_ms().values())
        wrong_by_ms = correction_ms(offsets, masters)
        if self._compared_term != self._raft.term or (wrong_by_ms and time.monotonic() >= self._resign_at_s):
            return False
        witnesses = sum(offset_ms >= wrong_by_ms - UNCONFIRMED_MS_MAX for offset_ms in (0, *offsets))
        return witnesses > masters // 2

    def offsets_ms(self, own_ms: int | None = None) -> dict[str, int]:
        """Return by how much the clocks of the other masters are ahead of this one, by address."""
        own_ms, now_s = own_ms or self.own.now_ms(), time.monotonic()
        return {address: reading.offset_ms(own_ms, now_s) for address, reading in self._readings.items()}

    def is_confirmed(self) -> bool:
        """Whether a majority of the clocks agrees with this one, according to the newest readings."""
        agreeing = sum(abs(offset_ms) <= OFFSET_MS_MAX for offset_ms in (0, *self.offsets_ms().values()))
        return agreeing > (len(self._others) + 1) // 2

    def readings(self, log_ms: int) -> Readings:
        """Return by how much the uncorrected clocks of the masters are now ahead of a log time."""
        own_ms, now_s = self.own.now_ms() - log_ms, time.monotonic()
        offsets = {address: reading.offset_from(log_ms, now_s) for address, reading in self._readings.items()}
        offsets[self._address] = Offset(own_ms, own_ms)
        elapsed_ms_max = None
        if self._log_time is not None:
            elapsed_ms_max = self._log_time.offset_from(log_ms, now_s).most_ms
        return Readings((self._address, *self._others), offsets, elapsed_ms_max)

    def _correction_ms(self, own_ms: int) -> int:
        return correction_ms(list(self.offsets_ms(own_ms).values()), len(self._others) + 1)

    async def run(self) -> None:
        """Compare the clocks until canceled."""
        while True:
            self._due.clear()
            await self.compare()
            for _ in range(round(SETTLED_INTERVAL_S / INTERVAL_S)):
                with suppress(TimeoutError):
                    async with asyncio.timeout(until_round_s(INTERVAL_S)):
                        await self._due.wait()
                if self._due.is_set() or not self._is_settled():
                    break

    def _is_settled(self) -> bool:
        """Whether all clocks agreed at the last comparison, and this master's clock has not jumped since."""
        if self._log_time is None and not self._raft.is_leader:  # this master needs it in case it becomes the leader
            return False
        agreeing = sum(abs(offset_ms) <= OFFSET_MS_MAX for offset_ms in self.offsets_ms().values())
        return agreeing == len(self._others) and not self._differing

    async def compare(self) -> None:
        """Read all clocks, and give up the leadership if this master's clock is wrong."""
        term = self._raft.term
        answered = await self.read_others()
        self._compared_term = term
        self._log_changes()
        if self._raft.is_leader:
            await self._resign_if_wrong(answered)

    async def read_others(self) -> list[str]:
        """Read the other clocks. Return the addresses of the masters that have answered and could lead."""
        answers = await asyncio.gather(*map(self._read, self._others))
        self._corrected = None
        return [address for address in answers if address]

    async def _read(self, address: str) -> str | None:
        """Read the clock of a master. Return its address if it has answered and could lead."""
        asked_s = time.monotonic()
        with suppress(grpc.RpcError, TiflowError):
            (status,) = await self._channels.ask(address, RaftStatus(), timeout_s=ANSWER_S)
            self._readings[address] = _Reading(status.clock_at_ms, asked_s, time.monotonic())
            if status.log_time_ms:
                self._log_time = _Reading(status.log_time_ms, asked_s, time.monotonic())
            if status.disk == "ok" and not status.learner:
                return address
        return None

    def _log_changes(self) -> None:
        offsets = self.offsets_ms()
        differing = {address for address, offset_ms in offsets.items() if abs(offset_ms) > OFFSET_MS_MAX}
        for address in differing - self._differing:
            log.warning("clock_differs", master=address, offset_ms=offsets[address], remedy="synchronize it with NTP")
        if self._differing and not differing:
            log.info("clocks_agree")
        self._differing = differing

    async def _resign_if_wrong(self, answered: list[str]) -> None:
        offsets, wrong_by_ms = self.offsets_ms(), self._correction_ms(self.own.now_ms())
        if not wrong_by_ms or time.monotonic() < self._resign_at_s:
            return
        right = [address for address in answered if abs(offsets[address] - wrong_by_ms) <= OFFSET_MS_MAX]
        await self.before_resigning()
        for address in right:
            with suppress(TiflowError):
                await self._raft.transfer(address)
                log.warning("leadership_given_up", reason="the clocks of the other masters differ from this one")
                return
        self._resign_at_s = time.monotonic() + RESIGN_PAUSE_S
