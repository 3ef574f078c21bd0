"""Raises the format of the log: at once in a new cluster, and otherwise by finalizing an upgrade.

The previous release must be able to read the log until then, so the time of the upgrade cannot be replicated. Each
master stores when it was upgraded, and reports how much of its `finalize-after` is left. The leader waits for all of
them, so one wrong clock cannot finalize an upgrade early.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NoReturn

import msgspec
import structlog

from tiflow.base.clock import TimeSource
from tiflow.config.units import Duration
from tiflow.errors import NoSpace, NotLeader, TiflowError
from tiflow.master.replica.machine import ReplicaMachine
from tiflow.master.replica.proposer import Proposer
from tiflow.raft.node import RaftNode
from tiflow.sched.actions.admin.cluster import begin_cluster, old_executors, raise_format
from tiflow.sched.state.cluster import FORMAT
from tiflow.views.records import MasterInfo, UpgradeInfo
from tiflow.views.upgrade import check_ready, pending_upgrade

#: Every release deletes `journal-*.tmp` when it opens its Raft log, and only the same release writes the file again.
#: So a downgrade resets the timer, even if no master of the new release was running at that time.
TIMER_FILE = "journal-upgrade.tmp"
CHECK_S = 0.5

log = structlog.get_logger()


class UpgradeTimer:
    """Tracks how long this master has been running this release. Create the timer before the write-ahead log in
    `directory` is opened, and call `update` afterwards. If `finalize_after` is None, finalizing is always manual."""

    def __init__(
        self, directory: Path, machine: ReplicaMachine, clock: TimeSource, finalize_after: Duration | None
    ) -> None:
        self._path = directory / TIMER_FILE
        self._machine = machine
        self._clock = clock
        self._finalize_after = finalize_after
        self._since_ms = clock.now_ms()
        self._was_pending = False
        self._is_saved = False
        with suppress(OSError, msgspec.DecodeError):  # a lost time only delays the finalization
            format, since_ms = msgspec.json.decode(self._path.read_bytes(), type=tuple[int, int])
            if format == FORMAT:
                self._since_ms, self._was_pending = min(since_ms, self._since_ms), True

    def left_ms(self) -> int | None:
        """Return the time until this master agrees to an automatic finalization, or None if it never does."""
        if self._finalize_after is None:
            return None
        return max(0, self._finalize_after.ms - max(0, self._clock.now_ms() - self._since_ms))

    def update(self) -> None:
        """Save on disk since when an upgrade is pending, or delete that file once the upgrade is finalized."""
        state = self._machine.state
        is_pending = state.cluster_row.format < FORMAT if state.revision else self._was_pending
        if is_pending == self._is_saved:
            return
        self._is_saved = is_pending
        try:
            if is_pending:
                self._path.touch(0o600)
                self._path.write_bytes(msgspec.json.encode((FORMAT, self._since_ms)))
            else:
                self._path.unlink(missing_ok=True)
        except OSError as error:
            log.warning("upgrade_time_not_saved", reason=str(error))


class Upgrade:
    """Raises the log format once all processes support it. `ask_masters` returns the status of all masters."""

    def __init__(
        self,
        raft: RaftNode,
        machine: ReplicaMachine,
        proposer: Proposer,
        timer: UpgradeTimer,
        ask_masters: Callable[[], Awaitable[Sequence[MasterInfo]]],
    ) -> None:
        self.timer = timer
        self._raft = raft
        self._machine = machine
        self._proposer = proposer
        self._ask_masters = ask_masters

    async def set_first_format(self) -> None:
        """Give a new cluster the newest format that all its masters support. Raises Unavailable, OutcomeUnknown.

        A cluster of an older release is not new even without jobs, because its first leader has logged a format."""
        while self._machine.state.revision == 0:
            if not self._raft.is_leader:
                raise NotLeader(None)
            reason = "a new cluster needs all its masters; start the missing ones"
            format = self._raft.format_of_all
            if format is not None:
                try:
                    await self._proposer.propose_internal(begin_cluster, format, self._raft.cluster_id)
                except NoSpace as error:
                    reason = str(error)
                else:
                    return
            log.warning("cluster_start_delayed", throttle="format", reason=reason)
            await asyncio.sleep(CHECK_S)

    async def finalize(self, by: str) -> int:
        """Finalize a pending upgrade, and return the format. Raises FailedPrecondition if it must wait."""
        await self._raft.barrier()
        upgrade = await self._pending()
        if upgrade:
            check_ready(upgrade)
            await self._set_format(upgrade.format, by)
        return self._machine.state.cluster_row.format

    async def run(self) -> NoReturn:
        """Finalize an upgrade when `finalize-after` has passed on all masters. Runs until it is canceled."""
        while self._machine.state.cluster_row.format < FORMAT:
            upgrade = await self._pending() if self.timer.left_ms() == 0 else None
            if upgrade is not None and upgrade.finalize_in_ms == 0:
                try:
                    await self._set_format(upgrade.format, "raft.finalize-after")
                except TiflowError as error:
                    log.warning("finalization_delayed", throttle="format", reason=str(error))
            await asyncio.sleep(CHECK_S)
        while True:
            await asyncio.Event().wait()

    async def _pending(self) -> UpgradeInfo | None:
        masters, state = await self._ask_masters(), self._machine.state
        return pending_upgrade(state.cluster_row.format, masters, old_executors(state))

    async def _set_format(self, format: int, by: str) -> None:
        await self._proposer.propose_internal(raise_format, format)
        log.info("upgrade_finalized", format=format, by=by)
