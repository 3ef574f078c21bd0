"""Compares the states of the masters.

The leader marks the log at intervals (`MarkState`). Each master records the digest of its state at a mark and asks
the other masters for theirs. A master whose state differs from the majority gives up leadership and replaces its
state with the leader's. If no digest has a majority, it is unknown which state is right: nothing is replaced,
scheduling pauses, and `tiflow raft status` shows the first revision that differs.
"""

from collections import Counter
from collections.abc import Callable, Mapping

import grpc
import structlog
from msgspec import Struct

from tiflow.daemon.eventloop import next_round
from tiflow.errors import TiflowError
from tiflow.master.replica.other_masters import OtherMasters
from tiflow.master.replica.replica import Replica
from tiflow.raft import backup
from tiflow.rpc import api
from tiflow.sched.apply.machine import UnreadableEntry

CHECK_INTERVAL_S = 1.0  #: how often to check for a new mark, in seconds
RECHECK_INTERVAL_S = 5.0  #: how often to compare while states differ, in seconds
REPLACE_TIMEOUT_S = 600.0  #: time limit for receiving the leader's state, in seconds

log = structlog.get_logger()

Marks = Mapping[int, int]  #: revision → digest


class Difference(Struct, frozen=True):
    """A difference between the masters' states, as seen by this master."""

    revision: int  #: the first marked revision at which the states differ
    #: masters with the majority state, if this master differs from it; empty: there is no majority
    majority: frozenset[str]

    def __str__(self) -> str:
        if self.majority:
            return f"its state has differed from the majority since revision {self.revision}"
        return f"the states of the masters have differed since revision {self.revision}, and none has a majority"


def compare(own: str, marks: Mapping[str, Marks], members: int) -> Difference | None:
    """Compare the newest state whose digest is known from a majority of the masters.

    Return None if this master has the state of the majority, or too few masters have answered.

    Args:
        own: Name of this master.
        marks: Marks of all masters that have answered, by name.
        members: Number of masters.
    """
    majority = members // 2 + 1
    for revision in sorted(marks[own], reverse=True):
        digests = {name: known[revision] for name, known in marks.items() if revision in known}
        if len(digests) < majority:
            continue
        (digest, count), *_ = Counter(digests.values()).most_common(1)
        if count >= majority and digests[own] == digest:
            return None
        first = min(one for one in marks[own] if len({known[one] for known in marks.values() if one in known}) > 1)
        alike = frozenset(name for name, one in digests.items() if one == digest)
        return Difference(first, alike if count >= majority else frozenset())
    return None


class Comparison:
    """Compares the state of this master with the others while `run` is active."""

    def __init__(self, replica: Replica, others: OtherMasters, on_replaced: Callable[[], None]) -> None:
        self.difference: Difference | None = None
        self._on_replaced = on_replaced
        self._raft = replica.raft
        self._machine = replica.machine
        self._channels = replica.channels
        self._members = replica.other_members
        self._others = others

    @property
    def undecided(self) -> bool:
        """Whether the states differ and none has a majority."""
        return self.difference is not None and not self.difference.majority

    async def run(self) -> None:
        compared = 0
        while True:
            await next_round(CHECK_INTERVAL_S if self.difference is None else RECHECK_INTERVAL_S)
            marks = self._machine.state.marks
            if self._members and marks and (marks[-1].revision != compared or self.difference is not None):
                compared = await self._compare(marks[-1].revision) or compared

    async def _compare(self, newest: int) -> int:
        """Compare the states. Return `newest` if a majority of the masters has reported a digest for it, else 0."""
        name = self._raft.status().name
        answers = await self._others.statuses()
        marks = {member.name: dict(answer.marks) for member, answer in zip(self._members, answers, strict=True)}
        marks[name] = {mark.revision: mark.digest for mark in self._machine.state.marks}
        complete = 2 * sum(newest in known for known in marks.values()) > len(marks)
        previous, self.difference = self.difference, compare(name, marks, len(marks))
        if self.difference is None:
            if previous is not None:
                log.info("states_reconciled")
            return newest * complete
        if self.difference != previous:
            log.error("states_diverged", reason=str(self.difference))
        if self.difference.majority:
            try:
                await self._replace(self.difference.majority)
            except (TiflowError, grpc.aio.AioRpcError, UnreadableEntry) as error:
                log.warning("state_replacement_delayed", reason=repr(error))
        return newest * complete

    async def _replace(self, majority: frozenset[str]) -> None:
        """Replace this master's state with the leader's, once the leader has the majority state."""
        if self._raft.is_leader:
            await self._raft.transfer(min(majority))
        leader = self._raft.leader
        if leader is None or leader.name not in majority:
            return
        request = api.BackupCluster(state_only=True)
        parts = self._channels.stream(leader.address, request, timeout_s=REPLACE_TIMEOUT_S)
        right = backup.joined([part async for part in parts])
        if await self._raft.replace_state(right.last_index, right.state):
            self._on_replaced()
            log.warning("state_replaced", by=leader.name, revision=self._machine.state.revision)
            await self._raft.snapshot()  # otherwise a restart would load the old state
