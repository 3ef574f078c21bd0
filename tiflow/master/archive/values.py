"""Replicates large checkpoint values as files.

A value is written to a majority of the masters before it is committed, and to the other masters soon afterwards.
See `sched.apply.checkpoints` for when a file may be deleted."""

import asyncio
import errno
from collections import Counter
from collections.abc import AsyncIterator, Collection, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress

import structlog

from tiflow.daemon.eventloop import Wakeup
from tiflow.daemon.tasks import Scope
from tiflow.daemon.threads import Threads
from tiflow.errors import InvalidArgument, NoSpace, TiflowError, Unavailable
from tiflow.master.archive.peers import Peers
from tiflow.meta.value_files import ValueFiles, matches, name_of, prefix_of
from tiflow.sched.apply.checkpoints import is_garbage
from tiflow.sched.apply.machine import Machine

ROUND_S = 0.5  #: minimum time between two rounds that delete and fetch files
IDLE_S = 5.0
FETCHES_PER_ROUND = 100
UNWRITTEN_BYTES_MAX = 128 << 20  #: per master; a master that falls further behind fetches the remaining values later
_OWN = ""  #: the address that denotes this master

log = structlog.get_logger()


class Values:
    """Methods belong to the event loop's thread. `open` must be called first, and `run` must be active."""

    def __init__(self, files: ValueFiles, machine: Machine, peers: Peers) -> None:
        self._missing = 0  #: the number of values that were missing in the last round
        self._files = files
        self._machine = machine
        self._peers = peers
        self._present: set[str] = set()
        #: present files that must be fetched again, or deleted once they are unused
        self._unreadable: set[str] = set()
        self._number = 0  #: the number of the last file that this master named as the leader
        self._uncommitted: set[str] = set()  #: prefixes of the files whose commands may still be proposed
        self._kept: list[Collection[str]] = []
        self._unwritten: Counter[str] = Counter()  #: bytes by address
        self._writes = Scope("checkpoint writes")  #: they continue after a majority has answered
        self._threads = Threads(3)
        self._wake = Wakeup()

    @property
    def missing(self) -> int:
        """The number of values that this master lacks."""
        return max(self._missing, len(self._machine.state.checkpoints.files) - len(self._present))

    @property
    def is_used(self) -> bool:
        """Whether this master has files, or has sent some to others."""
        return bool(self._present or self._number)

    def open(self) -> None:
        """Raises OSError."""
        self._present = self._files.open()

    def notify(self) -> None:
        """Note that the state has changed."""
        if self._present or self._machine.state.checkpoints.files:
            self._wake.set()

    @asynccontextmanager
    async def replicated(self, term: int, value: bytes) -> AsyncIterator[str]:
        """Write a value to a majority of the masters, and return the name of its file, which the caller must propose
        within the block. Raises Unavailable."""
        self._number += 1
        prefix = prefix_of(term, self._number)
        self._uncommitted.add(prefix)
        try:
            name = await self._threads.run(lambda: name_of(prefix, value))
            await self._write_to_majority(name, value)
            yield name
        finally:
            self._uncommitted.remove(prefix)

    def files_from(self, term: int, own: Collection[str] = ()) -> str:
        """Return `WriteCheckpoints.files_from` for the next command. `own` lists the files of that command."""
        others = (prefix for prefix in self._uncommitted if not any(name.startswith(prefix) for name in own))
        lowest = min(others, default=prefix_of(term, self._number + 1))
        return lowest if lowest > self._machine.state.files_from else ""

    async def _write_to_majority(self, name: str, value: bytes) -> None:
        writes = [self._writes.spawn(self._write_to(one, name, value)) for one in (_OWN, *self._peers.addresses)]
        errors, written = [], 0
        for done in asyncio.as_completed(writes):
            error = await done
            if error is not None:
                errors.append(error)
                continue
            written += 1
            if 2 * written > len(writes):
                return
        kind = NoSpace if any(isinstance(error, NoSpace) for error in errors) else Unavailable
        raise kind(f"no majority of the masters can store the checkpoint: {'; '.join(map(str, errors))}")

    async def _write_to(self, address: str, name: str, value: bytes) -> TiflowError | None:
        if self._unwritten[address] > UNWRITTEN_BYTES_MAX:
            return Unavailable(f"{address or 'the leader'}: writes too slowly")
        self._unwritten[address] += len(value)
        try:
            if address == _OWN:
                await self._write(name, value)
            else:
                await self._peers.write_value(address, name, value)
        except TiflowError as error:
            return error
        finally:
            self._unwritten[address] -= len(value)
        return None

    async def receive(self, name: str, value: bytes) -> None:
        """Store a value from the leader durably. Raises InvalidArgument, Unavailable."""
        if not await self._threads.run(lambda: matches(name, value)):
            raise InvalidArgument("value: does not match the hash in its name")
        await asyncio.shield(self._write(name, value))  # a file must not be written without being listed

    async def _write(self, name: str, value: bytes) -> None:
        try:
            await self._threads.run(lambda: self._files.write(name, value))
        except OSError as error:
            raise (NoSpace if error.errno == errno.ENOSPC else Unavailable)(error.strerror or str(error)) from None
        self._present.add(name)
        self._unreadable.discard(name)

    async def read_own(self, name: str) -> bytes | None:
        """Return a value from this master's disk; None if it is not there, or damaged."""
        with suppress(OSError):
            value = await self._threads.run(lambda: self._files.read(name))
            if value is not None:
                return value
        if name in self._present:
            self._unreadable.add(name)
        return None

    def read_blocking(self, name: str) -> bytes:
        """Return a value from this master's disk, for callers in other threads. Raises OSError."""
        value = self._files.read(name)
        if value is None:
            self._unreadable.add(name)
            raise OSError(f"the leader does not have the file {name} of a checkpoint")
        return value

    async def read(self, name: str) -> bytes:
        """Return a value from any master. Raises Unavailable, even if the value was replaced and deleted."""
        value = await self.find(name)
        if value is None:
            raise Unavailable(f"no master has the file {name} of a checkpoint; write or delete its key")
        return value

    async def find(self, name: str) -> bytes | None:
        """Like `read`, but return None if the value is lost: all masters answer that they lack it."""
        answers = 0
        with self.kept((name,)):
            value = await self.read_own(name)
            if value is not None:
                return value
        for address in self._peers.addresses:
            with suppress(Unavailable):
                value = await self._peers.read_value(address, name)
                if value is not None:
                    return value
                answers += 1
        if answers == len(self._peers.addresses) and name in self._machine.state.checkpoints.files:
            return None
        raise Unavailable(f"no reachable master has the file {name} of a checkpoint")

    @contextmanager
    def kept(self, names: Collection[str]) -> Iterator[None]:
        """Keep files on this master within the block, even if their checkpoints are replaced."""
        self._kept.append(names)
        try:
            yield
        finally:
            self._kept.remove(names)

    async def run(self) -> None:
        """Delete the files that are no longer needed, and fetch the missing ones, until canceled."""
        # files that were missing in the last round, when their writes may still have been in progress
        waiting: dict[str, None] = {}
        while True:
            await self._delete_garbage()
            missing = self._machine.state.checkpoints.files.keys() - (self._present - self._unreadable)
            self._missing = len(missing)
            waiting = {name: None for name in waiting if name in missing}
            for name in list(waiting)[:FETCHES_PER_ROUND]:
                del waiting[name]  # after a failure, the others go first
                try:
                    await self.receive(name, await self.read(name))
                except TiflowError as error:
                    if name in self._machine.state.checkpoints.files:
                        log.warning("checkpoint_not_fetched", throttle="values", reason=str(error))
            waiting |= dict.fromkeys(sorted(missing))
            await asyncio.sleep(ROUND_S)
            if not missing:
                await self._wake.wait(IDLE_S)

    async def _delete_garbage(self) -> None:
        state = self._machine.state
        unused = sorted(self._present - state.checkpoints.files.keys())
        garbage = [name for name in unused if is_garbage(state, name) and not any(name in one for one in self._kept)]
        if garbage:
            with suppress(OSError):  # the next round tries again
                await self._threads.run(lambda: self._files.remove(garbage))
                self._present.difference_update(garbage)
                self._unreadable.difference_update(garbage)
