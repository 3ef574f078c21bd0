"""The service that signs the keys of executors."""

import asyncio
import hashlib
import time
from contextlib import suppress
from datetime import timedelta

from msgspec.structs import replace

from tiflow.base.addresses import is_loopback, parse_address
from tiflow.errors import (
    FailedPrecondition,
    InvalidArgument,
    NotFound,
    PermissionDenied,
    Unauthenticated,
    Unavailable,
)
from tiflow.master.context import Context
from tiflow.rpc.api.access import GetAuthority, IssueCertificate
from tiflow.sched.actions.admin import open_join_window, tokens
from tiflow.sched.actions.executors import DEAD_KEPT_MS, find_executor
from tiflow.sched.state.access import JoinedExecutor
from tiflow.sched.state.state import State
from tiflow.security.principal import EXECUTOR, JOIN, RENEWAL, STRANGER, Caller, Principal
from tiflow.security.tls import covers
from tiflow.security.tokens import covers_name
from tiflow.spec.model import DAY_MS, DEFAULT_PROJECT
from tiflow.spec.rules import check_id

RESOLVE_S = 1.0


class JoinService:
    def __init__(self, context: Context) -> None:
        config = context.config
        self._context = context
        self._proposer = context.proposer
        self._identity = context.identity
        self._authenticator = context.authenticator
        hosts = [*config.http.allowed_hosts, *(parse_address(one, "peers")[0] for one in context.replica.addresses)]
        self._hosts = [host for host in hosts if not is_loopback(host)]  #: the names by which clients call masters
        self._ttl = timedelta(milliseconds=config.security.executor_cert_ttl.ms)  #: the validity of a certificate

    async def get_authority(self, request: GetAuthority, caller: Caller) -> str:
        if request.for_executor:
            self._identity.signer()
        return self._identity.authority_digest()

    async def issue_certificate(self, request: IssueCertificate, caller: Caller) -> tuple[bytes, bytes]:
        authority, principal = self._identity.signer(), caller.principal
        from tiflow.security.certificates import load_public_key  # a master that can sign has loaded it at its start

        name = _allowed_name(principal, request.name or principal.name)
        host = await self._allowed_host(request.host, caller.peer)
        if await self._allowed_host(name, caller.peer) != name:  # some clients treat the common name as a host name
            raise PermissionDenied(f"name = {name}: is the host of a master; use another name")
        state = await self._context.read()
        revoked_names = state.revoked_names
        principal = self._authenticator.check(principal)  # it may have been revoked in the meantime
        if principal.role == JOIN and principal.proof_id not in self._authenticator.tokens:
            raise Unavailable("the token is in the settings of a follower, but not of the leader")
        key_digest = hashlib.sha256(request.public_key).digest()
        revoked_at_ms = revoked_names[name].at_ms if name in revoked_names else 0
        if principal.proof == RENEWAL and principal.expires_at_ms <= self._proposer.wall_ms():
            check_may_return(state, principal, key_digest)
        elif (principal.issued_at_ms == revoked_at_ms + 1 and not principal.bound_at_ms) or (  # masters signed it
            principal.joined_with and principal.joined_with not in self._authenticator.tokens
        ):
            _check_is_listed(state, principal)
        if f"{name}/{principal.proof_id}" in revoked_names:
            raise PermissionDenied(f"name = {name}: was revoked, so it cannot join with this token; use a new token")
        key = load_public_key(request.public_key)
        # `issued_at_ms` does not come from a clock: the certificate must count as older than any revocation that has
        # not been applied yet.
        executor = replace(_joined_as(state, principal, name), issued_at_ms=revoked_at_ms + 1)
        # a renewal never expires before the certificate that it replaces, even if this clock is behind
        left_s = 0.0
        if principal.kind == EXECUTOR:
            left_s = principal.expires_at_ms / 1_000 - time.time()
        certificate = authority.sign(key, executor, [host], max(self._ttl, timedelta(seconds=left_s)))
        if principal == STRANGER:
            self._check_not_reserved(name)
            is_beside_master = bool(executor.projects) and await self._is_host_of_master(caller.peer)
            joined = JoinedExecutor(name, caller.peer, key_digest, is_beside_master)
            await self._proposer.propose(open_join_window.admit_executor, joined)
        elif principal.role == JOIN and not self._authenticator.tokens[principal.proof_id].is_in_file:
            await self._proposer.propose(tokens.use_token, principal.proof_id, key_digest)
        if principal.role == JOIN and _belongs_to_stranger(self._context.state, name, key_digest):
            # the owner of the token takes over the name, so the stranger must not keep a certificate for it
            await self._proposer.propose(tokens.revoke_certificates, name)
            return await self.issue_certificate(request, caller)
        return authority.trusted(), certificate

    async def _is_host_of_master(self, peer: str) -> bool:
        hosts = [parse_address(one, "peers")[0] for one in self._context.replica.addresses]
        return is_loopback(peer) or any(await asyncio.gather(*(calls_from(host, peer) for host in hosts)))

    def _check_not_reserved(self, name: str) -> None:
        if any(one.role == JOIN and covers_name(name, one.name) for one in self._authenticator.tokens.values()):
            raise Unauthenticated(f"the name {name} is reserved by a token")

    async def _allowed_host(self, host: str, peer: str) -> str:
        """Return the host for the certificate of an executor that calls from `peer`.

        Browsers and curl identify a master by its host name, so only the master's machine may have a certificate for
        that name. An executor on another machine is unreachable under that name anyway, so it uses its IP address.
        """
        if "*" in host:
            raise InvalidArgument(f"advertise-addr = {host[:128]}: must be a single host")
        if is_loopback(peer) or not any(covers(one, host.strip("[]")) for one in self._hosts):
            return host
        return host if await calls_from(host, peer) else peer


def _joined_as(state: State, principal: Principal, name: str) -> Principal:
    """Return the executor for a new certificate, with the binding and the join token of its proof."""
    projects, token_id = principal.projects, principal.proof_id if principal.role == JOIN else principal.joined_with
    if principal == STRANGER and state.is_upgraded:
        projects = (DEFAULT_PROJECT,)
    if projects:
        tokens.check_final(state, "a token that binds an executor to projects")
    # This time does not come from a clock either, so that it is older than any deletion that is still to come.
    deletions_ms = [state.deleted_projects[one].at_ms for one in projects if one in state.deleted_projects]
    bound_at_ms = max(deletions_ms, default=0) + 1
    if principal.kind == EXECUTOR and not (principal.bound_at_ms or projects):
        bound_at_ms = 0  # see `_check_is_listed`
    return Principal(EXECUTOR, name, projects=projects, joined_with=token_id, bound_at_ms=bound_at_ms)


def _check_is_listed(state: State, principal: Principal) -> None:
    """No revocation of a token ends a certificate that does not name its token, and nobody can find a token that
    the masters have forgotten. So such a certificate may be renewed only while `tiflow executor list` shows it.
    Raises FailedPrecondition."""
    if not any((one.name, one.key_id) == (principal.name, principal.key_id) for one in state.executors.values()):
        raise FailedPrecondition(f"the certificate of {principal.name} can be renewed only once it has registered")


def check_may_return(state: State, principal: Principal, key_digest: bytes) -> None:
    """Raise Unauthenticated unless an expired certificate may be renewed for the key with this digest.

    The executor must still have its row, and must be the last executor that had its name. So the key on a discarded
    disk becomes useless when another machine takes the name over, and otherwise when the row is deleted. The key must
    stay the same, so that a copy of an old proof is worth nothing without the key. Revocations are checked earlier.
    """
    expired = f"the certificate of {principal.name} has expired"
    try:
        executor = find_executor(state, principal.name)
    except NotFound:
        raise Unauthenticated(
            f"{expired}, and the cluster no longer knows that executor, for example because it was away for more "
            f"than {DEAD_KEPT_MS // DAY_MS} days; it needs a new token"
        ) from None
    if executor.key_id != principal.key_id:
        raise Unauthenticated(f"{expired}, and another executor has had that name since; it needs a new token")
    if not key_digest.hex().startswith(principal.key_id):
        raise Unauthenticated(f"{expired}, so it can be renewed only for the same key; another key needs a new token")


def _belongs_to_stranger(state: State, name: str, key_digest: bytes) -> bool:
    """Whether an executor with another key joined under this name without a token, and has not been revoked."""
    window = state.access.open_join
    if window is None or name in state.revoked_names:
        return False
    return any(one.name == name and one.key_digest != key_digest for one in window.executors)


async def calls_from(host: str, peer: str) -> bool:
    """Whether the IP address `peer` of a caller belongs to `host`. All loopback addresses are one machine."""
    with suppress(OSError):  # also TimeoutError
        async with asyncio.timeout(RESOLVE_S):
            found = await asyncio.get_running_loop().getaddrinfo(host.strip("[]"), None)
        addresses = [str(one[4][0]) for one in found]
        if is_loopback(peer):
            return any(map(is_loopback, addresses))
        return any(covers(address, peer) for address in addresses)
    return False


def _allowed_name(principal: Principal, name: str) -> str:
    if principal == STRANGER:
        check_id("name", name)
        return name
    if principal.role != JOIN and not (principal.kind == EXECUTOR and principal.key_id):
        raise FailedPrecondition(
            "an executor needs a token from `tiflow token create --role executor` to request a certificate"
        )
    if "*" in name or "#" in name:
        raise InvalidArgument(f"name: is required; specify a --name that matches {principal.name}")
    check_id("name", name)
    is_allowed = covers_name(name, principal.name) if principal.role == JOIN else name == principal.name
    if not is_allowed:
        raise PermissionDenied(f"name = {name}: the {principal.proof} is for {principal.name}; use that name")
    return name
