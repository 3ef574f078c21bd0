"""Obtains the executor's certificate from the masters. The private key never leaves the data directory."""

import asyncio
import hashlib
import os
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import structlog
from msgspec.structs import replace

from tiflow.base.addresses import format_address, parse_address
from tiflow.config.executor import ExecutorConfig
from tiflow.config.security import OWN_TLS
from tiflow.errors import (
    FailedPrecondition,
    Internal,
    InvalidArgument,
    OutcomeUnknown,
    PermissionDenied,
    TiflowError,
    Unauthenticated,
    Unavailable,
)
from tiflow.exec.context import ExecutorContext
from tiflow.exec.net import known_masters
from tiflow.rpc.api.access import GetCaller, IssueCertificate
from tiflow.rpc.to_masters import MasterChannel
from tiflow.security import tokens
from tiflow.security.certificates import hosts_of, is_key_of, is_signed_by, prove_renewal, public_key_of
from tiflow.security.files import check_trusted, write_file
from tiflow.security.principal import EXECUTOR, is_within
from tiflow.security.tls import Tls, covers, trust_on_first_use

CALL_S = 3.0
CHECK_S = 2.0  #: how often to check whether a new certificate is needed
RETRY_S_MAX = 60.0
RENEWALS = 24  #: renewals per validity period, so that a certificate outlasts a long outage of the masters

log = structlog.get_logger()


class _NeedsToken(Unauthenticated):
    """The masters require a join token, but this executor does not have one."""


class Enrollment:
    """Obtains the executor's certificate from the masters, and renews it."""

    def __init__(self, config: ExecutorConfig, data_dir: str) -> None:
        self._config, self._security = config, config.security
        self._host, self._port = parse_address(config.advertise_addr, "advertise-addr")
        self._token_file = Path(self._security.token_file or f"{data_dir}/join-token")
        self._masters = known_masters.recall(data_dir, config.join)
        own = Path(data_dir, OWN_TLS)
        own.mkdir(exist_ok=True)
        own.chmod(0o711)  # tasks read the CA
        self._ca = own / "ca.pem"
        paths = self._security.ca_path or str(self._ca), str(own / "executor.pem"), str(own / "executor-key.pem")
        self._tls = Tls(*paths, self._security.cert_allowed_cn)

    @property
    def address(self) -> str:
        """The address to advertise, for which the certificate is valid."""
        return format_address(self._host, self._port)

    def wait(self) -> Tls:
        """Return a valid certificate. Without one, wait for a master and a token. Raises Rejected, OSError."""
        has_asked = False
        if self._fits() and self._has_token():
            self._check_binding()
        while not self._fits():
            try:
                self._obtain(self._masters)
                self._adopt_host()
                self._tls.check_process(EXECUTOR, self._host)
            except _NeedsToken as error:
                self._ask_for_token(str(error))
                has_asked = True
                time.sleep(CHECK_S)
            except (Unavailable, OutcomeUnknown) as error:
                log.warning("join_waits", throttle="join", reason=str(error))
                time.sleep(CHECK_S / 4)
            except (Unauthenticated, PermissionDenied, InvalidArgument) as error:
                if self._has_expired():
                    # the clock may be corrected soon, and a service manager does not restart a refused process
                    reason = f"its certificate has expired, or the clock of this machine is ahead: {error}"
                    log.warning("join_waits", throttle="join", reason=reason)
                elif has_asked:
                    self._ask_for_token(str(error))
                else:
                    raise
                time.sleep(CHECK_S)
        return self._tls

    async def renew(self, context: ExecutorContext, is_connected: Callable[[], bool]) -> None:
        """Keep the certificate valid. Without a session, also try a new token, as the certificate may be revoked."""
        pause_s, was_connected = CHECK_S, True
        while True:
            await asyncio.sleep(pause_s)
            is_cut_off, was_connected = not (was_connected or is_connected()), is_connected()
            try:
                if is_cut_off:
                    await asyncio.to_thread(self._check_authority, context.masters.addresses)
                if (
                    self._is_due()
                    or self._is_outdated(context.cluster.authorities)
                    or (is_cut_off and self._has_token())
                ):
                    await asyncio.to_thread(self._obtain, context.masters.addresses)
                pause_s = CHECK_S
            except (TiflowError, OSError) as error:
                log.warning("certificate_not_renewed", throttle="join", reason=str(error))
                if isinstance(error, _NeedsToken):
                    self._ask_for_token(str(error))
                if not isinstance(error, Unavailable):  # after an outage, the next session may need the certificate
                    pause_s = min(2 * pause_s, RETRY_S_MAX)

    def _check_binding(self) -> None:
        """Raise FailedPrecondition if a new token was meant to bind this executor, which would silently keep its
        wider certificate. That one must stay, because the executor needs it to hand over its data."""
        own = self._tls.own()[1]
        try:
            token = tokens.read_token(str(self._token_file), "token-file")
            if tokens.parse(token)[0] == own.joined_with:
                return
            with MasterChannel(self._masters, CALL_S, tls=Tls(self._tls.ca_path), token=token) as channel:
                wanted = channel.call(GetCaller()).projects
        except TiflowError:  # for example, the token has expired
            return
        if wanted and not is_within(own.projects, wanted):
            raise FailedPrecondition(
                f"token-file = {self._token_file}: binds the executor to {', '.join(wanted)}, but its data directory "
                "has a certificate for more projects; start it without this token, drain it, and then use the token "
                "with an empty data directory"
            )

    def _ask_for_token(self, reason: str) -> None:
        log.warning(
            "token_needed",
            throttle=("token", reason),
            reason=f"{reason}; run this command on the machine of a master, and save its output on this machine",
            command=f"tiflow token create {self._name()} --role executor",
            save_as=str(self._token_file.absolute()),
        )

    def _name(self) -> str:
        """Return the name under which this executor would join. A token may specify a different name."""
        if self._config.name:
            return self._config.name
        with suppress(InvalidArgument):
            return self._tls.own()[1].name
        return self._config.address_name

    def _adopt_host(self) -> None:
        """Switch to the host in the certificate. The masters replace an advertised host that belongs to a master."""
        hosts = hosts_of(Path(self._tls.cert_path))
        if not any(covers(host, self._host) for host in hosts):
            self._host = hosts[0]
            reason = f"advertise-addr = {self._config.advertise_addr}: is on another machine, which runs a master"
            log.warning("advertise_addr_replaced", reason=reason, advertise_addr=self.address)

    def _check_authority(self, masters: list[str]) -> None:
        """Warn if the masters' CA differs from the CA that this executor joined with."""
        with suppress(Unavailable):
            shown = trust_on_first_use(masters).ca_pem
            if not is_signed_by(Path(self._tls.cert_path).read_bytes(), shown):
                reason = (
                    "the masters have a different CA than when this executor joined; if the CA was rotated, "
                    f"{self._remedy_after_rotation()}; if the cluster was recreated, stop this executor, delete "
                    f"{self._config.data_dir}, and start it again"
                )
                log.warning("other_cluster", throttle="other_cluster", reason=reason)

    def _remedy_after_rotation(self) -> str:
        command = f"tiflow token create {self._name()} --role executor"
        remedy = f"save the output of `{command}` as {self._token_file.absolute()}"
        if self._security.ca_path:
            return f"copy the new CA to {self._security.ca_path}, and {remedy}"
        return remedy

    def _has_token(self) -> bool:
        """Whether the join token's file has content. A shell creates the file before a command fills it."""
        try:
            return self._token_file.stat().st_size > 0 or not self._token_file.is_file()
        except FileNotFoundError:
            return False

    def _fits(self) -> bool:
        with suppress(InvalidArgument):
            return self._config.name in ("", self._tls.check_process(EXECUTOR, self._host).name)
        return False

    def _has_expired(self) -> bool:
        with suppress(InvalidArgument):
            return self._tls.own()[1].expires_at_ms <= time.time() * 1_000
        return False

    def _is_due(self) -> bool:
        with suppress(InvalidArgument, OSError):
            since_s, until_s = Path(self._tls.cert_path).stat().st_mtime, self._tls.own()[1].expires_at_ms / 1_000
            return not since_s <= time.time() < since_s + (until_s - since_s) / RENEWALS
        return True

    def _is_outdated(self, announced: bytes) -> bool:
        """Whether the CAs of the leader have changed since it signed the certificate. Raises OSError."""
        if not announced:
            return False
        was_interrupted = self._ca.stat().st_mtime_ns > os.stat(self._tls.cert_path).st_mtime_ns
        return was_interrupted or announced != hashlib.sha256(self._ca.read_bytes()).digest()

    def _obtain(self, masters: list[str]) -> None:
        """Request a certificate. Authenticate with the current certificate, else with the token, else not at all."""
        try:
            self._renew(masters)
        except TiflowError as error:
            if self._has_token():
                self._join_with_token(masters)
            elif Path(self._tls.cert_path).exists():
                if isinstance(error, InvalidArgument | Unauthenticated):
                    raise _NeedsToken(str(error)) from None
                raise
            elif self._security.token_file:  # a configured token rules out trust on first use
                raise _NeedsToken(f"token-file = {self._token_file}: is missing or empty") from None
            elif self._security.open_join:
                self._join_without_token(masters)
            else:
                raise _NeedsToken("an executor that is reachable from other machines needs a token") from None

    def _renew(self, masters: list[str]) -> None:
        """Renew the certificate. The handshake does not use it, as it may have expired while masters were down."""
        self._tls.own()  # raises InvalidArgument if the executor has no certificate yet
        proof = prove_renewal(Path(self._tls.cert_path), Path(self._tls.key_path))
        channel = MasterChannel(masters, CALL_S, tls=Tls(self._tls.ca_path), anonymous=True, renewal=proof)
        self._request(channel, self._config.name, "certificate_obtained")

    def _join_with_token(self, masters: list[str]) -> None:
        check_trusted(self._token_file, "token-file")  # it may have appeared after the start
        token = tokens.read_token(str(self._token_file), "token-file")
        tls = None
        if self._security.ca_path:
            tls = Tls(self._security.ca_path)
        elif not tokens.authority_of(token):
            raise InvalidArgument(
                f"token-file = {self._token_file}: does not identify the CA of the cluster; use a token from "
                "`tiflow token create --role executor`, or set ca-path"
            )
        try:
            self._request(MasterChannel(masters, CALL_S, tls=tls, token=token), self._config.name, "executor_joined")
        except (Unauthenticated, Internal) as error:  # an older leader fails on a token that only a follower has
            if tokens.authority_of(token):
                raise
            # a token from `--offline`, which the masters learn one by one while this executor already starts
            raise Unavailable(f"{error}; waiting for the masters to restart with this token") from None

    def _join_without_token(self, masters: list[str]) -> None:
        tls = Tls(self._security.ca_path) if self._security.ca_path else trust_on_first_use(masters)
        try:
            self._request(MasterChannel(masters, CALL_S, tls=tls, anonymous=True), self._name(), "executor_joined")
        except Unauthenticated as error:
            raise _NeedsToken(str(error)) from None

    def _request(self, channel: MasterChannel, name: str, event: str) -> None:
        request = IssueCertificate(name, self._host, public_key_of(Path(self._tls.key_path)))
        with channel:
            authorities, certificate = channel.call(request)
        is_own = is_key_of(Path(self._tls.key_path).read_bytes(), certificate)
        if not (is_own and is_signed_by(certificate, authorities)):
            raise Unavailable(f"{channel.preferred} did not return a valid certificate")
        write_file(self._ca, authorities, mode=0o644)
        write_file(Path(self._tls.cert_path), certificate, mode=0o644)
        name = replace(self._tls).own()[1].name  # read from the new file, which may not be in use yet
        log.info(event, name=name)
