"""The simulated clients, which append to lists and read them, and executors, which renew their leases."""

import itertools
from collections.abc import Iterable
from random import Random

from tests.sim.raft.member import Member
from tests.sim.raft.oracle import Oracle, Violation
from tests.support.linearizability import Operation
from tiflow.errors import NotLeader, OutcomeUnknown, ResourceExhausted, Unavailable
from tiflow.raft.node import RaftNode

KEYS = "abcdef"


class Clients:
    """`history` contains the operations of all clients, timed by a common clock."""

    def __init__(self, oracle: Oracle, rng: Random) -> None:
        self.history: list[Operation] = []
        self.acknowledged = 0
        self.reads = 0
        self.renewals = 0
        self._all_keys_read = False
        self._final_reader: RaftNode | None = None
        self._oracle = oracle
        self._rng = rng
        self._moment = itertools.count()
        self._numbers = itertools.count(1)

    def call(self, member: Member) -> str:
        """Send a random request to `member`, and return its description."""
        key, dice = self._rng.choice(KEYS), self._rng.random()
        if dice < 0.65:
            return self.append(member, key)
        if dice < 0.85:
            member.loop.start_coroutine(self._read(member, key))
            return f"read {key}"
        member.loop.start_coroutine(self._renew(member))
        return "renew"

    def read_all_keys(self, members: Iterable[Member]) -> bool:
        """Read all lists at the end, to detect lost entries. Return False until the leader has answered."""
        leader = next((member for member in members if member.node is not None and member.node.is_leader), None)
        if leader is not None and leader.node is not self._final_reader and not self._all_keys_read:
            self._final_reader = leader.node
            leader.loop.start_coroutine(self._read_all_keys(leader))
        return self._all_keys_read

    async def _read_all_keys(self, member: Member) -> None:
        called = next(self._moment)
        assert member.node is not None
        try:
            await member.node.barrier()
        except NotLeader:
            self._final_reader = None
            return
        self._all_keys_read = True
        for key in KEYS:
            values = member.machine.lists.get(key, ())
            self.history.append(Operation(key, called, ("read",), next(self._moment), values))

    def transfer(self, member: Member, to: str | None) -> None:
        async def ask() -> None:
            assert member.node is not None
            try:
                await member.node.transfer(to)
            except (NotLeader, Unavailable):
                return

        member.loop.start_coroutine(ask())

    def snapshot(self, member: Member) -> None:
        async def ask() -> None:
            assert member.node is not None
            try:
                await member.node.snapshot()
            except Unavailable:
                return

        member.loop.start_coroutine(ask())

    def append(self, member: Member, key: str) -> str:
        number = next(self._numbers)
        command = f"{key} {number}"

        async def ask() -> None:
            node = member.node
            assert node is not None
            one = Operation(key, next(self._moment), ("append", number))
            self.history.append(one)
            try:
                length = await node.propose(command.encode())
            except (NotLeader, ResourceExhausted):
                self.history.remove(one)
                self._oracle.denied.add(command)
                if command in self._oracle.applied:
                    raise Violation(f"{command} was reported as failed after it had been applied") from None
            except OutcomeUnknown:
                return
            else:
                one.returned, one.output = next(self._moment), length
                self.acknowledged += 1

        member.loop.start_coroutine(ask())
        return f"append {command}"

    async def _read(self, member: Member, key: str) -> None:
        node = member.node
        assert node is not None
        one = Operation(key, next(self._moment), ("read",))
        try:
            await _barrier(member, waits=key == KEYS[0])
        except NotLeader:
            return
        one.output = member.machine.lists.get(key, ())
        one.returned = next(self._moment)
        self.history.append(one)
        self.reads += 1

    async def _renew(self, member: Member) -> None:
        """Renew the lease of an executor, once the leader has confirmed that it was the leader at the heartbeat."""
        node = member.node
        assert node is not None
        asked = self._oracle.step
        try:
            await _barrier(member, waits=asked % 2 == 0)
        except NotLeader:
            return
        self._oracle.confirmed(member.name, node.term, asked)
        self.renewals += 1


async def _barrier(member: Member, *, waits: bool) -> None:
    """Pass a barrier. With `waits`, the read begins some time before it."""
    node, start = member.node, None
    assert node is not None
    if waits:
        start, later = node.begin_read(), member.loop.create_future()
        member.loop.call_later(0.005, later.set_result, None)
        await later
    await node.barrier(start)
