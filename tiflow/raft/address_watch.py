"""Notices that another process has taken this member's place: a copy of its data directory, or a new machine."""

import asyncio
from typing import Final

import structlog

from tiflow.errors import FailedPrecondition
from tiflow.raft.api import Security
from tiflow.raft.membership import Membership
from tiflow.raft.network import clone_detection
from tiflow.raft.network.handshake import other_peers
from tiflow.raft.storage import roster
from tiflow.raft.storage.identity import read_identity

log = structlog.get_logger()

ADDRESS_CHECK_S: Final = 5.0  # interval of `watch_address`
ADDRESS_TIMEOUT_S: Final = 1.0  # short, because it delays the start if the address drops packets


async def check_address(own: Membership, security: Security | None) -> None:
    """Raise FailedPrecondition if another process answers as this member at its address."""
    identity = own.identity or read_identity(own.directory)
    if identity is None:
        return
    member = own.members[own.config.name]
    found = await clone_detection.identify(member, security, ADDRESS_TIMEOUT_S)
    if found is not None and found.cluster_id == identity.cluster_id and found.process.id != own.process.id:
        raise FailedPrecondition(clone_detection.runs_twice(member, found.process, own.process))


async def watch_address(own: Membership, security: Security | None) -> None:
    """Raise FailedPrecondition as soon as another process has taken this member's place, at any address."""
    while True:
        await ask_absent_peers(own, security)
        await asyncio.sleep(ADDRESS_CHECK_S)
        await check_address(own, security)


async def ask_absent_peers(own: Membership, security: Security | None) -> None:
    """Ask unconnected peers why they are absent. A peer that does not list this machine never calls it."""
    for name, member in own.members.items():
        if name == own.config.name or own.transport.connected(name):
            continue
        found = await clone_detection.identify(member, security, ADDRESS_TIMEOUT_S)
        if found is None:
            continue
        # a restore can keep the cluster id, but it restarts the numbering of generations
        if own.identity and (found.cluster_id, found.origin) == (own.cluster_id, own.identity.origin):
            is_newer = roster.generation(found.roster) > roster.generation(own.identity.roster)
            if is_newer and roster.has_replaced(found.roster, own.entry, own.identity.roster):
                raise FailedPrecondition(roster.replaced_message(own.entry, found.roster))
        if own.entry not in found.members:
            log.warning("raft_peers_differ", throttle=("peers", name), reason=other_peers(own.greeting(), found))
