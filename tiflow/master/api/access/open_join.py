"""Joining without a token in the first hour of a new cluster.

`sched.actions.admin.open_join_window` decides whether an executor may join. Masters join before the state exists,
so the founder records their admission in a local file; see `founding`.
"""

import asyncio
import hashlib
import hmac
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path

import structlog
from msgspec.structs import replace

from tiflow.base.addresses import parse_address
from tiflow.daemon.eventloop import next_round
from tiflow.errors import InvalidArgument, OutcomeUnknown, PermissionDenied, Unavailable
from tiflow.master.api.access.executor_certificates import calls_from
from tiflow.master.auth import founding
from tiflow.master.auth.founding import Founding
from tiflow.master.context import Context
from tiflow.raft.storage.identity import read_identity
from tiflow.rpc.api.access import Admission, AdmitMaster, CloseJoining
from tiflow.sched.actions.admin import open_join_window
from tiflow.sched.state.access import Closure
from tiflow.security.principal import Caller
from tiflow.views.overview import OpenJoinInfo

CHECK_S = 0.5  #: how often to check for the end of the hour, and for changes to log
HOUR_HAS_PASSED = "the first hour of the cluster has passed"
#: why joining is closed, by `OpenJoin.closed`
_REASONS: dict[Closure, str] = {
    "": "",
    "expired": HOUR_HAS_PASSED,
    "secret-stored": "a secret was stored",
    "requested": "{by} closed it",
    "restored": "the cluster was restored",
    "disallowed": "master {by} became the leader and does not allow it",
}

log = structlog.get_logger()


class OpenJoinService:
    """Lets machines join a new cluster without a token. `first_start` is the result of `founding.prepare`."""

    def __init__(self, context: Context, first_start: Founding | None) -> None:
        self._config = context.config
        self._founding = first_start
        self._identity = context.identity
        self._raft = context.raft
        self._machine = context.machine
        self._proposer = context.proposer
        self._admitting = asyncio.Lock()

    def is_open(self) -> bool:
        """Whether this master lets callers without a token ask to join."""
        if self._founding is None or self._founding.has_closed:
            return False
        info = self.info()
        if info is None:  # the first leader has not decided yet, and will answer the request when it has
            return self._founding.is_open(self._proposer.wall_ms())
        return not info.closed

    def info(self) -> OpenJoinInfo | None:
        """Return until when machines may join without a token, and which have joined; None if they never could."""
        state, now_ms = self._machine.state, self._proposer.wall_ms()
        window = state.access.open_join
        if window is None:
            return self._info_before_forming(now_ms)
        if not window.until_ms:
            return None
        closed = _REASONS[window.closed].format(by=window.closed_by)
        if not closed and window.has_expired(now_ms, self._proposer.now_ms()):
            closed = HOUR_HAS_PASSED
        executors = []
        for executor in window.executors:
            revoked = ", revoked" if executor.name in state.revoked_names else ""
            executors.append(f"executor {executor.name} (from {executor.host}{revoked})")
        masters = [f"master {address}" for address in window.masters]
        return OpenJoinInfo(window.until_ms, closed, (*masters, *executors))

    def _info_before_forming(self, now_ms: int) -> OpenJoinInfo | None:
        if self._founding is None or self._raft.cluster_id or self._config.security.ca_path:
            return None
        closed = "" if self._founding.is_open(now_ms) else HOUR_HAS_PASSED
        masters = tuple(f"master {address}" for address in self._founding.admitted)
        return OpenJoinInfo(self._founding.until_ms, closed, masters)

    async def decide(self) -> None:
        """Allow joining without a token in a new cluster, or end it in a restored one, before a leader serves."""
        state = self._machine.state
        window = state.access.open_join
        if window is None and self._founding is None:
            return
        member = await asyncio.to_thread(read_identity, Path(self._config.data_dir, "raft"))
        assert member is not None, "a leader belongs to a cluster"
        is_first_member = not member.term_floor  # a master that replaces a lost one is new, but its cluster is not
        if member.origin or state.cluster_row.restored_from:
            await self._close("restored")
        elif self._founding is None or self._founding.has_closed:
            await self._close("disallowed", self._config.name)
        elif window is None and is_first_member:
            masters = self._admitted_masters()
            await self._proposer.propose_internal(open_join_window.open_joining, self._founding.until_ms, masters)

    def _admitted_masters(self) -> tuple[str, ...]:
        if self._config.security.ca_path:
            return ()
        founder = founding.founder_of(self._config)
        return tuple(sorted(peer for peer in self._config.raft.addresses if peer != founder))

    async def _close(self, reason: Closure, by: str = "") -> None:
        window = self._machine.state.access.open_join
        if window is not None and not window.closed:
            await self._proposer.propose_internal(open_join_window.close_joining, reason, by)

    async def close_joining(self, request: CloseJoining, caller: Caller) -> None:
        await self._proposer.propose(open_join_window.close_joining, "requested", caller.name)

    async def admit_master(self, request: AdmitMaster, caller: Caller) -> Admission:
        config, address = self._config, request.address
        if address not in config.raft.addresses or address == config.advertise_addr:
            raise InvalidArgument(
                f"{address[:128]} is not among the peers of the master {config.advertise_addr}; restart that master "
                "with the same peers as this one"
            )
        if not await calls_from(parse_address(address, "peers")[0], caller.peer):
            raise PermissionDenied(f"the peer {address} must connect from its own address, not from {caller.peer}")
        async with self._admitting:
            first_start, authority = self._founding, self._identity.authority
            is_founder = config.advertise_addr == founding.founder_of(config) and not config.security.ca_path
            if first_start is None or authority is None or not is_founder or self._raft.cluster_id:
                raise PermissionDenied(f"the master {config.advertise_addr} admits no more masters")
            if not first_start.is_open(self._proposer.wall_ms()):
                raise PermissionDenied(f"joining without a token is closed: {HOUR_HAS_PASSED}")
            digest = hashlib.sha256(request.secret).digest()
            if not hmac.compare_digest(first_start.admitted.get(address, digest), digest):
                raise PermissionDenied(
                    f"the peer {address} was already admitted; each peer can be admitted only once"
                )
            await self._remember(replace(first_start, admitted=first_start.admitted | {address: digest}))
        return Admission(authority.trusted(), authority.key_pem(), first_start.until_ms)

    async def _remember(self, changed: Founding) -> None:
        self._founding = changed  # set this first, because the call may be canceled during the write
        try:
            await asyncio.to_thread(founding.save, self._config, changed)
        except OSError as error:
            raise Unavailable(f"data-dir = {self._config.data_dir}: cannot be written ({error.strerror})") from None

    async def _remember_closing(self) -> None:
        async with self._admitting:
            if self._founding is not None and not self._founding.has_closed:
                with suppress(Unavailable):  # the replicated state also records that joining is closed
                    await self._remember(replace(self._founding, has_closed=True))

    async def run(self) -> None:
        """Log who joins without a token, until canceled. Also record when the hour for joining ends, so that a clock
        that is set back cannot reopen it."""
        logged: OpenJoinInfo | None = None
        while True:
            info = self.info()
            if info is not None:
                if info.closed and self._raft.is_leader:
                    with suppress(Unavailable, OutcomeUnknown):  # the next leader does it
                        await self._close("expired")  # any other reason is already in the state
                if info.closed:
                    await self._remember_closing()
                _log_changes(logged, info)
                logged = info
            await next_round(CHECK_S)


def _log_changes(old: OpenJoinInfo | None, new: OpenJoinInfo) -> None:
    if old is None and not new.closed:
        closes_at = datetime.fromtimestamp(new.until_ms / 1_000, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
        reason = "anyone who reaches this port can join as an executor; `tiflow cluster close-joining` ends that now"
        log.warning("joining_open", closes_at=closes_at, reason=reason)
    for joiner in new.joined:
        if old is None or joiner not in old.joined:
            log.info("joined_without_token", who=joiner)
    if new.closed and (old is None or not old.closed):
        log.info("joining_closed", reason=new.closed)
