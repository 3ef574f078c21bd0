"""The gate of a master's gRPC port, which determines the `Caller` of each call."""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from math import inf
from typing import Any

from msgspec import msgpack
from msgspec.structs import replace

from tiflow.errors import FailedPrecondition, PermissionDenied, Throttled, Unauthenticated
from tiflow.master.auth.audit import AuditLog
from tiflow.master.auth.authentication import Authenticator, EndedToken
from tiflow.rpc.api.access import IssueCertificate
from tiflow.rpc.api.methods import METHODS
from tiflow.rpc.metadata import (
    AUTHORIZATION,
    FORWARDED,
    ON_BEHALF,
    PROJECT,
    RENEWS,
    STALE,
    USER,
    printable,
)
from tiflow.rpc.server import Connections, host_of
from tiflow.security import rights, tokens
from tiflow.security.local_key import MARK
from tiflow.security.principal import EXECUTOR, MASTER, RENEWAL, STRANGER, UNVERIFIED, Caller, Principal
from tiflow.security.tls import Tls
from tiflow.spec.rules import check_id

REASON_S = 0.2  #: a call ends this long before its deadline, so that the caller receives the reason

_decode_origin = msgpack.Decoder(tuple[Principal, str]).decode


class GrpcGate:
    """Identifies the caller of each call, and records refusals in the audit log."""

    is_joining_open: Callable[[], bool]

    def __init__(
        self,
        connections: Connections,
        authenticator: Authenticator,
        audit: AuditLog,
        tls: Tls | None,
    ) -> None:
        self.connections = connections
        self.authenticator = authenticator
        self.audit = audit
        self._tls = tls

    async def caller(self, method: str, context: Any) -> Caller:
        """Return the caller or, for a forwarded call, the original caller. Raises TiflowError."""
        metadata = dict(context.invocation_metadata() or ())
        peer, forwarded = host_of(context.peer()), ""
        principal = self.authenticator.known(metadata.get(AUTHORIZATION, ""))
        if principal is None:
            principal, peer, forwarded = await self._identify(method, context, metadata, peer)
        left_s = context.time_remaining()
        timeout_s = inf if left_s is None else max(0.0, left_s - REASON_S)
        if project := metadata.get(PROJECT, ""):
            check_id(PROJECT, project)
        return Caller(principal, peer, timeout_s, forwarded, project, accepts_stale=STALE in metadata)

    async def _identify(
        self, method: str, context: Any, metadata: dict[str, Any], peer: str
    ) -> tuple[Principal, str, str]:
        """Return the principal, its host, and the name of the master that has forwarded the call."""
        header, connected, forwarded = metadata.get(AUTHORIZATION), None, ""
        name = printable(metadata[USER]) if USER in metadata else ""
        try:
            if header and (token := tokens.from_header(header)):
                principal = await self.authenticator.authenticate(token, None, name or peer)
                if principal.key_id:  # its logout would end neither cached rights nor tickets
                    raise Unauthenticated("a session of the dashboard works only there; use a token")
                self.authenticator.remember(header, principal)
            elif connected := self.connections.identify(context, metadata):
                principal = self.authenticator.check(connected)
            elif self._tls and method == IssueCertificate.__name__ and RENEWS in metadata:
                connected = _renewing_executor(self._tls, metadata[RENEWS])
                principal = self.authenticator.check(connected)
            elif self._tls and method in METHODS and METHODS[method].right.joins:
                if not self.is_joining_open():
                    raise Unauthenticated("joining without a token is closed")
                principal = STRANGER
            else:
                principal = await self.authenticator.authenticate("", None, name or peer)
            if FORWARDED in metadata and principal.kind in (MASTER, UNVERIFIED):
                forwarded = printable(metadata[FORWARDED]) or MASTER
                if ON_BEHALF in metadata:
                    principal, peer = _origin(metadata[ON_BEHALF])
                # the follower may not know of a revocation yet
                principal = self.authenticator.check(connected := principal)
        except (Unauthenticated, PermissionDenied, Throttled) as error:
            refused = error.principal if isinstance(error, EndedToken) else connected or STRANGER
            self.audit.record(refused, peer, method, error.code)
            raise
        return principal, peer, forwarded

    @asynccontextmanager
    async def admit(self, method: str, context: Any) -> AsyncIterator[None]:
        """Authorize a Raft call or an executor's session, and end the block if its credentials become invalid."""
        caller = await self.caller(method, context)
        try:
            rights.check(caller.principal, method, rights.right_of(method))
            async with self.authenticator.while_valid(caller.principal):
                yield
        except PermissionDenied as error:
            self.audit.record(caller.principal, caller.peer, method, error.code)
            raise

    def check_executor(self, context: Any) -> None:
        """Raise FailedPrecondition if an executor expects the masters to authenticate, but they run with
        `insecure`."""
        metadata = dict(context.invocation_metadata() or ())
        if self.authenticator.is_insecure and MARK in metadata.get("user-agent", ""):
            raise FailedPrecondition(
                "insecure = false: the masters run with --insecure, so this executor would refuse their calls; "
                "start the executor with --insecure, too"
            )


def _renewing_executor(tls: Tls, proof: bytes) -> Principal:
    """Identify the executor that asks to renew its certificate, even if the certificate has expired. The leader
    decides later whether to renew it."""
    from tiflow.security.certificates import check_renewal

    principal = tls.identify(check_renewal(proof))
    if principal.kind != EXECUTOR:
        raise Unauthenticated("only the certificate of an executor can be renewed")
    return replace(principal, name=printable(principal.name), proof=RENEWAL)


def _origin(data: bytes) -> tuple[Principal, str]:
    try:
        principal, peer = _decode_origin(data)
    except (ValueError, RecursionError) as error:
        raise Unauthenticated(f"{ON_BEHALF}: cannot be decoded ({error})") from None
    if principal.name != printable(principal.name):  # in an insecure cluster, any caller can send it
        raise Unauthenticated(f"{ON_BEHALF}: has an invalid name")
    return principal, peer
