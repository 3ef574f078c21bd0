"""Asks the other masters for their status."""

import asyncio

import grpc

from tiflow.errors import Internal
from tiflow.master.replica.replica import Replica
from tiflow.raft.api import Member
from tiflow.rpc.api.cluster import RaftStatus
from tiflow.views.records import MasterInfo

PEER_TIMEOUT_S = 1.0


class OtherMasters:
    def __init__(self, replica: Replica) -> None:
        self._members = replica.other_members
        self._raft = replica.raft
        self._channels = replica.channels
        #: by address: the name that the master reported last, so that an unreachable master keeps its name
        self._names = {member.address: member.name for member in self._members}

    async def statuses(self) -> list[MasterInfo]:
        """Return the status of each of the other masters, in the order of the peer list."""
        return await asyncio.gather(*map(self._status, self._members))

    async def _status(self, member: Member) -> MasterInfo:
        """Return the status that another master reports."""
        is_slow = False
        try:
            (found,) = await self._channels.ask(member.address, RaftStatus(), timeout_s=PEER_TIMEOUT_S)
        except grpc.aio.AioRpcError as error:
            is_slow = error.code() is grpc.StatusCode.DEADLINE_EXCEEDED and self._is_heard(member)
            reason = await self._channels.why(member.address, error)
        except Internal as error:
            reason = str(error)
        else:
            self._names[member.address] = found.name
            return found
        name = self._names[member.address]
        return MasterInfo(name, member.address, role="unreachable", error=reason, is_slow=is_slow)

    def _is_heard(self, member: Member) -> bool:
        """Whether Raft is in contact with a master. A request also times out if this master is the slow one."""
        own = self._raft.status()
        if own.leader == member.name:
            return (own.leader_contact_ms or 0) < 1_000 * PEER_TIMEOUT_S
        return any(peer.name == member.name and peer.connected and not peer.silent for peer in own.peers)
