"""Calls from an executor to the masters, on behalf of its members. There are no retries; the members retry."""

from collections.abc import Sequence
from typing import TypeVar

import grpc

from tiflow.errors import NotLeader, OutcomeUnknown, TiflowError, Unavailable
from tiflow.rpc.api import Request
from tiflow.rpc.status import from_rpc_error
from tiflow.rpc.to_peers import Channels

Reply = TypeVar("Reply")

TIMEOUT_S = 10.0


class Masters:
    """Calls to the masters. The caller must close `channels`."""

    def __init__(self, channels: Channels, addresses: Sequence[str]) -> None:
        self._channels = channels
        self.addresses = list(addresses)
        self._next = 0
        self._leader = ""

    def follow(self, leader: str, addresses: Sequence[str]) -> None:
        """Direct calls to `leader`, which the session has found. `addresses`: all masters."""
        self._leader = leader
        self.addresses = list(addresses)

    async def call(self, request: Request[Reply], *, timeout_s: float = TIMEOUT_S) -> Reply:
        """Call the leader. Raises the error of the master, or, if it does not reply, Unavailable, or OutcomeUnknown
        for a write. In that case the next call goes to another master."""
        address = self._leader or self.addresses[self._next % len(self.addresses)]
        try:
            return await self._channels.ask(address, request, timeout_s=timeout_s)
        except grpc.RpcError as failure:
            error = from_rpc_error(failure, write=not request.reads)
        if isinstance(error, NotLeader):
            self._leader = error.leader or ""
            self._next += 1
            raise Unavailable(str(error))
        if isinstance(error, Unavailable | OutcomeUnknown):
            self._leader = ""
            self._next += 1
        raise _with_address(error, address)


def _with_address(error: TiflowError, address: str) -> TiflowError:
    if isinstance(error, Unavailable | OutcomeUnknown):
        return type(error)(f"master {address}: {error}")
    return error
