"""Access control for an executor's gRPC port. A caller must be a master, or present a ticket from the leader."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from operator import attrgetter
from typing import Any

from tiflow.errors import PermissionDenied, Unauthenticated, Unavailable
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.rpc.api.blobs import HolderRequest
from tiflow.rpc.api.methods import METHODS
from tiflow.rpc.executor_calls import EXPECTED_UID, TICKET
from tiflow.rpc.server import Connections, Uploads
from tiflow.security import rights
from tiflow.security.principal import MASTER, USER, VIEWER, Principal
from tiflow.security.task_tokens_and_tickets import Ticket, read_ticket

_READER = Principal(USER, "with a ticket", VIEWER)
_ENDED = "the ticket is no longer valid; get a new one from the leader"


class Gate:
    """Admits or refuses each call to the executor's gRPC port. `key` signs tickets and the tokens of tasks."""

    def __init__(self, uid: str, key: bytes, connections: Connections, *, is_insecure: bool) -> None:
        self.key = key
        self._uid = uid.encode()
        self._connections = connections
        self._is_insecure = is_insecure
        self._revoked_revision = 0
        self._leader_ms = 0
        self._uploads = Uploads()
        self._following: dict[asyncio.Timeout, Ticket] = {}

    def take_access(self, access: pb.Access) -> None:
        """Invalidate the tickets that the leader issued before its last revocation."""
        self._revoked_revision = access.revoked_revision
        self._end_invalid()

    def take_time(self, leader_ms: int) -> None:
        """Record the leader's time. Tickets expire by the leader's clock, so a wrong local clock does no harm."""
        self._leader_ms = leader_ms
        self._end_invalid()

    @asynccontextmanager
    async def admit(self, method: str, context: Any) -> AsyncIterator[Any]:
        """Authorize a gRPC call for `GuardedServer`. A stream that follows output ends when its ticket expires."""
        ticket = self._identify(context)
        if ticket is None:
            yield None
            return
        request = await self._read(method, context, ticket)
        if not getattr(request, "follow", False):
            yield request
            return
        scope = asyncio.timeout(None)
        try:
            async with scope:
                self._following[scope] = ticket
                yield request
        except TimeoutError:
            raise Unauthenticated(_ENDED) from None
        finally:
            del self._following[scope]

    def _identify(self, context: Any) -> Ticket | None:
        """Return the leader's ticket that authorizes a gRPC caller; None if the caller needs no ticket."""
        metadata = dict(context.invocation_metadata() or ())
        if metadata.get(EXPECTED_UID, self._uid) != self._uid:
            raise Unavailable("the address leads to another executor; check advertise-addr")
        if self._is_trusted(context, metadata):
            return None
        ticket = read_ticket(self.key, metadata.get(TICKET, b""))
        if ticket is None:
            raise Unauthenticated("an executor serves only masters, and callers with a ticket from the leader")
        if not self._is_valid(ticket):
            raise Unauthenticated(_ENDED)
        return ticket

    def _is_trusted(self, context: Any, metadata: dict[str, Any]) -> bool:
        if self._is_insecure:
            return True
        connected = self._connections.identify(context, metadata)
        return connected is not None and connected.kind == MASTER

    async def _read(self, method: str, context: Any, ticket: Ticket) -> Any:
        """Return the request, if the ticket allows it."""
        right = _ticket_right(method)
        rights.check(_READER, method, right)
        request = await self._uploads.read(context)
        if right.uid and attrgetter(right.uid)(request) != ticket.job_uid:
            raise PermissionDenied(f"{method}: the ticket is for another job")
        if right.project and attrgetter(right.project)(request) != ticket.project:
            raise PermissionDenied(f"{method}: the ticket is not for the data of this project")
        return request

    def _is_valid(self, ticket: Ticket) -> bool:
        return ticket.expires_at_ms > self._leader_ms and ticket.revoked_revision >= self._revoked_revision

    def _end_invalid(self) -> None:
        for scope, ticket in self._following.items():
            if not (self._is_valid(ticket) or scope.expired()):
                scope.reschedule(0)


def _ticket_right(method: str) -> rights.Right:
    """Return the right that a ticket needs for a method. Raises PermissionDenied if no right is defined for it."""
    service, _, name = method.partition("/")
    kind = METHODS.get(name)
    if service == "Store" and kind is not None and issubclass(kind, HolderRequest):
        return kind.ticket_right
    return rights.right_of(method)
