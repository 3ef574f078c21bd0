"""Relays the session of an executor that cannot reach the leader.

Messages pass unchanged, and the relay answers none itself. A lease is counted from the time at which the executor
sent the heartbeat whose number the leader acknowledges. So a slow or frozen relay can only shorten a lease.
"""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

from tiflow.daemon.tasks import Scope
from tiflow.master.auth.forwarding import on_behalf
from tiflow.raft.network.streams import STREAM_ERRORS
from tiflow.raft.node import RaftNode
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.rpc.to_peers import Channels
from tiflow.security.principal import Caller

WATCH_S = 0.05  #: how often a relay checks that the leader is still the same


class SessionRelay:
    """Relays sessions on the master `name`."""

    def __init__(self, name: str, raft: RaftNode, channels: Channels) -> None:
        self._name = name
        self._raft = raft
        self._channels = channels

    async def run(
        self,
        leader: str,
        caller: Caller,
        first: pb.ExecutorMessage,
        rest: AsyncIterator[pb.ExecutorMessage],
        context: Any,
    ) -> None:
        """Pass messages in both directions until a side ends the stream or the leader changes. `caller` is the
        identity of the executor, and `context` its call."""

        async def upward() -> AsyncIterator[pb.ExecutorMessage]:
            yield first
            async for message in rest:
                yield message

        async def downward() -> None:
            async for message in call:
                if message.HasField("welcome"):
                    message.welcome.relayed_from = leader
                await context.write(message)

        call = self._channels.session(leader, upward(), on_behalf(self._name, caller))
        async with Scope("relayed session") as tasks:
            passing = tasks.spawn_contained(downward(), expected=STREAM_ERRORS)
            try:
                while not passing.done() and self._is_leader(leader):
                    await asyncio.wait([passing], timeout=WATCH_S)
            finally:
                call.cancel()

    def _is_leader(self, address: str) -> bool:
        leader = self._raft.leader
        return leader is not None and leader.address == address
