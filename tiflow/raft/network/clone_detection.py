"""Detection of two processes that run as the same member, usually because its data directory was copied.

Names, files and certificates are copied too, so the address decides: a member is the process that answers at the
member's address. Each process has a random id. Peers compare this id before they accept a stream, and a master exits
if it finds another process at its own address.
"""

import os
import secrets
import socket
from typing import Final

import grpc

from tiflow.errors import TiflowError
from tiflow.raft.api import Member, Security
from tiflow.raft.network.channel import open_channel
from tiflow.raft.wire import raft_pb2 as pb
from tiflow.raft.wire import raft_pb2_grpc

LOCATION_CHARS_MAX: Final = 200


def this_process(listen_address: str) -> pb.Process:
    location = f"{listen_address} (host {socket.gethostname()}, pid {os.getpid()})"
    return pb.Process(id=secrets.token_bytes(16), location=location)


async def identify(member: Member, security: Security | None, timeout_s: float) -> pb.Hello | None:
    """Return the Hello of the process that answers as `member` at its address, or None."""
    try:
        async with open_channel(member.address, security, timeout_s) as channel:
            stub = raft_pb2_grpc.RaftStub(channel)  # type: ignore[no-untyped-call]
            hello: pb.Hello = await stub.Identify(pb.IdentifyRequest(), timeout=timeout_s)
    except (grpc.aio.AioRpcError, TiflowError):  # TiflowError: the certificate files cannot be read
        return None
    return hello if hello.name == member.name else None


def runs_twice(member: Member, first: pb.Process, second: pb.Process) -> str:
    """Return the reason to refuse `second`."""
    return (
        f"master {member.address} is already running at {_location(first)}, so the process at {_location(second)} is "
        "refused; if its data-dir is a copy, stop it and delete the copy"
    )


def not_at_address(member: Member, process: pb.Process) -> str:
    return (
        f"the process at {_location(process)} does not answer at {member.address}, so it may be a copy of that "
        "master; all masters must be able to reach each other at their advertise-addr"
    )


def _location(process: pb.Process) -> str:
    return process.location[:LOCATION_CHARS_MAX]
