"""The gate of a master's gRPC port: each call gets a `Caller` here."""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager
from math import inf
from typing import Any

from msgspec import msgpack

from tiflow.base.values import address_host
from tiflow.errors import PermissionDenied, Throttled, Unauthenticated
from tiflow.master.auth.audit import Audit
from tiflow.master.auth.authentication import Authenticator, EndedToken
from tiflow.rpc.floods import Floods
from tiflow.rpc.server import AUTHORIZATION, FORWARDED, ON_BEHALF, STALE, USER, Connections, host_of, printable
from tiflow.security import rights, tokens
from tiflow.security.principal import MASTER, STRANGER, TASK, UNVERIFIED, Caller, Principal
from tiflow.security.tls import Tls

REASON_S = 0.2  #: a call ends this long before its deadline, so that the caller receives the reason

_decode_origin = msgpack.Decoder(tuple[Principal, str]).decode


class Gate:
    """`masters` are the addresses of all masters."""

    is_joining_open: Callable[[], bool]

    def __init__(
        self,
        connections: Connections,
        authenticator: Authenticator,
        audit: Audit,
        tls: Tls | None,
        masters: Iterable[str],
    ) -> None:
        self.connections = connections
        self.authenticator = authenticator
        self.audit = audit
        self.floods = Floods()
        self._tls = tls
        self._hosts = {address_host(address) for address in masters}

    async def caller(self, method: str, context: Any) -> Caller:
        """Return the caller, or the one for which a follower calls. Raises TiflowError."""
        metadata, connection = dict(context.invocation_metadata() or ()), context.peer()
        peer = host_of(connection)
        principal, forwarded = self.authenticator.known(metadata.get(AUTHORIZATION, "")), ""
        if principal is None:
            self.floods.begin(connection)
            principal, peer, forwarded = await self._identify(method, context, metadata, peer)
        if principal == STRANGER and not forwarded:
            self.floods.refuse(connection)  # a request to join proves nothing, so it must not excuse a flood
        else:
            self.floods.accept(connection)
        left_s = context.time_remaining()
        timeout_s = inf if left_s is None else max(0.0, left_s - REASON_S)
        return Caller(principal, peer, timeout_s, forwarded, accepts_stale=STALE in metadata)

    async def _identify(
        self, method: str, context: Any, metadata: dict[str, Any], peer: str
    ) -> tuple[Principal, str, str]:
        """Return the principal, its host, and the name of the master that has forwarded the call."""
        header, connected, forwarded = metadata.get(AUTHORIZATION), None, ""
        name = printable(metadata[USER]) if USER in metadata else ""
        try:
            if header and (token := tokens.from_header(header)):
                principal = await self.authenticator.authenticate(token, None, name or peer)
                self.authenticator.remember(header, principal)
                if principal.kind == TASK and not self.authenticator.is_required:
                    principal = self._as_before_upgrade(principal, context, metadata, name or peer)
            elif connected := self.connections.identify(context, metadata):
                principal = self.authenticator.check(connected)
            elif self._tls and method in rights.RIGHTS and rights.RIGHTS[method].joins:
                if not self.is_joining_open():
                    raise Unauthenticated("joining without a token is closed")
                principal = STRANGER
            else:
                principal = await self.authenticator.authenticate("", None, name or peer)
            if FORWARDED in metadata and self._is_master(principal, context):
                forwarded = printable(metadata[FORWARDED]) or MASTER
                if ON_BEHALF in metadata:
                    principal, peer = _origin(metadata[ON_BEHALF])
                elif name:  # from a master of an older release
                    principal = Principal(UNVERIFIED, name)
                self.authenticator.check(connected := principal)  # the follower may not know of a revocation yet
        except asyncio.CancelledError:
            self.floods.refuse(context.peer())  # or a caller could stay undecided by hanging up
            raise
        except (Unauthenticated, PermissionDenied, Throttled) as error:
            if not forwarded:
                self.floods.refuse(context.peer())
            refused = error.principal if isinstance(error, EndedToken) else connected or STRANGER
            self.audit.record(refused, peer, method, error.code)
            raise
        return principal, peer, forwarded

    @asynccontextmanager
    async def admit(self, method: str, context: Any) -> AsyncIterator[None]:
        """Guard a call of Raft or a session; see `GuardedServer`."""
        caller = await self.caller(method, context)
        try:
            rights.check(caller.principal, method)
            async with self.authenticator.while_valid(caller.principal):
                yield
        except PermissionDenied as error:
            self.audit.record(caller.principal, caller.peer, method, error.code)
            raise

    def _as_before_upgrade(self, task: Principal, context: Any, metadata: dict[str, Any], name: str) -> Principal:
        """A task gets its token without asking, which must not limit it while callers need none."""
        if self._tls is None:
            return Principal(UNVERIFIED, name)
        connected = self.connections.identify(context, metadata)
        return self.authenticator.check(connected) if connected else task

    def _is_master(self, principal: Principal, context: Any) -> bool:
        if principal.kind != UNVERIFIED:
            return principal.kind == MASTER
        return self._tls is None or any(self._tls.is_for(context, host) for host in self._hosts)


def _origin(data: bytes) -> tuple[Principal, str]:
    try:
        principal, peer = _decode_origin(data)
    except ValueError as error:
        raise Unauthenticated(f"{ON_BEHALF}: cannot be decoded ({error})") from None
    if principal.name != printable(principal.name):  # in an insecure cluster, any caller can send it
        raise Unauthenticated(f"{ON_BEHALF}: has an invalid name")
    return principal, peer
