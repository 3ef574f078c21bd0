"""The certificate of an executor that joins with a token. Its key never leaves its data directory."""

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import structlog
from msgspec.structs import replace

from tiflow.config.executor import ExecutorConfig
from tiflow.config.security import JOINED
from tiflow.errors import InvalidArgument, OutcomeUnknown, TiflowError, Unauthenticated, Unavailable
from tiflow.rpc import api
from tiflow.rpc.certificates import public_key_of
from tiflow.rpc.channel import MasterChannel
from tiflow.rpc.tls import Tls, fetch_authority
from tiflow.security import tokens
from tiflow.security.files import write_file
from tiflow.security.principal import EXECUTOR
from tiflow.values import parse_address

CALL_S = 3.0
CHECK_S = 2.0  #: interval at which the need of a new certificate is checked
RETRY_S_MAX = 60.0
RENEWALS = 24  #: per validity, so that an executor can be down for nearly all of it

log = structlog.get_logger()


class Enrollment:
    """Gets and renews the certificate."""

    def __init__(self, config: ExecutorConfig, data_dir: str) -> None:
        self._config, self._security = config, config.security
        self._host = parse_address(config.advertise_addr, "advertise-addr")[0]
        own = Path(data_dir, JOINED)
        own.mkdir(exist_ok=True)
        own.chmod(0o711)  # tasks read the CA
        self._ca = own / "ca.pem"
        paths = self._security.ca_path or str(self._ca), str(own / "executor.pem"), str(own / "executor-key.pem")
        self._tls = Tls(*paths, self._security.cert_allowed_cn)

    def wait(self) -> Tls:
        """Return a valid certificate, as soon as a master answers if there is none. Raises Rejected, OSError."""
        while not self._fits():
            try:
                self._obtain(list(self._config.join))
                self._tls.check_process(EXECUTOR, self._host)
            except (Unavailable, OutcomeUnknown) as error:
                log.warning("join_waits", throttle="join", reason=str(error))
                time.sleep(CHECK_S / 4)
            except (Unauthenticated, InvalidArgument) as error:
                if not self._has_expired():
                    raise
                # the clock may be corrected soon, and a supervisor does not restart a process that was refused
                reason = f"its certificate has expired, or the clock of this machine is ahead: {error}"
                log.warning("join_waits", throttle="join", reason=reason)
                time.sleep(CHECK_S)
        return self._tls

    async def renew(self, masters: Callable[[], list[str]], is_connected: Callable[[], bool]) -> None:
        """Keep the certificate valid. Without a session it may be revoked, so a new token is tried, too."""
        pause_s, was_connected = CHECK_S, True
        while True:
            await asyncio.sleep(pause_s)
            is_cut_off, was_connected = not (was_connected or is_connected()), is_connected()
            try:
                if self._is_due() or (is_cut_off and self._security.token_file):
                    await asyncio.to_thread(self._obtain, masters())
                pause_s = CHECK_S
            except (TiflowError, OSError) as error:
                log.warning("certificate_not_renewed", throttle="join", reason=str(error))
                pause_s = min(2 * pause_s, RETRY_S_MAX)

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

    def _obtain(self, masters: list[str]) -> None:
        """Ask with the current certificate, or else with the token."""
        try:
            self._tls.check()
            self._request(masters, self._tls, "")
        except TiflowError as error:
            if self._security.token_file:
                token = tokens.read_token(self._security.token_file, "token-file")
                self._request(masters, Tls(self._security.ca_path or self._pin(masters, token)), token)
            elif isinstance(error, InvalidArgument):
                raise Unauthenticated(
                    f"{error}; or join again, with --token-file and `tiflow executor token`"
                ) from None
            else:
                raise

    def _request(self, masters: list[str], tls: Tls, token: str) -> None:
        request = api.IssueCertificate(self._config.name, self._host, public_key_of(Path(self._tls.key_path)))
        with MasterChannel(masters, CALL_S, tls=tls, token=token) as channel:
            authorities, certificate = channel.call(request)
        write_file(self._ca, authorities, mode=0o644)
        write_file(Path(self._tls.cert_path), certificate, mode=0o644)
        name = replace(self._tls).own()[1].name  # of the new file, which may not be in use yet
        log.info("executor_joined" if token else "certificate_obtained", name=name)

    def _pin(self, masters: list[str], token: str) -> str:
        """Return the path of the CA that the token names. The token is sent only to a master of this CA."""
        if not (digest := tokens.authority_of(token)):
            raise InvalidArgument(
                f"token-file = {self._security.token_file}: does not name the CA of the cluster; use a token from "
                "`tiflow executor token`, or set ca-path"
            )
        silent = []
        for address in masters:
            try:
                authority = fetch_authority(address, digest)
            except OSError as error:
                silent.append(f"{address}: {error.strerror or error}")
                continue
            if authority is not None:
                write_file(path := self._ca.with_name("pinned-ca.pem"), authority)
                return str(path)
        if len(silent) == len(masters):
            raise Unavailable(f"no master answers with TLS: {'; '.join(silent)}")
        raise Unauthenticated(
            f"{', '.join(masters)}: does not have the CA that the token names; check --join, or create the token in "
            "that cluster"
        )
