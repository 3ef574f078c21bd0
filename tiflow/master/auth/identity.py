"""What a master needs before it opens its ports: its own credentials, and the tokens in its files."""

import os
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

import structlog

from tiflow.base.values import is_loopback, is_wildcard, parse_address
from tiflow.config.master import MasterConfig
from tiflow.config.security import OWN_TLS
from tiflow.errors import FailedPrecondition, InvalidArgument
from tiflow.sched.state.model import AccessToken
from tiflow.security import tokens
from tiflow.security.files import write_file
from tiflow.security.local_key import LocalKey
from tiflow.security.principal import ADMIN, MASTER, Principal
from tiflow.security.tls import Credentials, Tls

if TYPE_CHECKING:
    from tiflow.security.certificates import Authority

ADMIN_TOKEN = "admin-token"  #: name of a file in the data directory
#: validity of what a master signs for itself, enough for a clock that starts at 1970. Less would not be safer,
#: because the master has the key of the CA
DAYS = 36_500

log = structlog.get_logger()


class MasterIdentity:
    """Loads or creates the files. Raises TiflowError and OSError.

    Each master has an administrator's token of its own, which it accepts even before the cluster has formed.
    """

    def __init__(self, config: MasterConfig) -> None:
        self._config, security = config, config.security
        self._directory = Path(config.data_dir)
        self._host = parse_address(config.advertise_addr, "advertise-addr")[0]
        self.is_insecure = security.insecure
        self.authority: Authority | None = None  #: None: this master signs nothing
        self.tls = self._load_tls()
        self.credentials: Credentials = self.tls
        if self.tls is not None:
            self.tls.check_process(MASTER, self._host)
        elif not security.insecure:
            self.credentials = LocalKey.load(MASTER, config.name)
        self.configured = tuple(
            _read(one.file, "security.tokens.file", one.name, one.role, one.projects) for one in security.tokens
        )
        self.admin = _load_admin_token(self._directory / ADMIN_TOKEN, self.authority_digest())

    @property
    def auth(self) -> str:
        """See `MasterInfo.auth`."""
        return "insecure" if self.is_insecure else "required"

    def authority_digest(self) -> str:
        """Return the fingerprint of the CA that new tokens carry; "" without TLS."""
        return self.tls.authority_digest() if self.tls else ""

    def signer(self) -> "Authority":
        """Return the CA that signs for executors. Raises FailedPrecondition if there is none."""
        if self.tls is None:
            raise FailedPrecondition("this cluster has no TLS, so executors join without a token")
        if self.authority is None:
            raise FailedPrecondition(
                "the masters cannot sign certificates; set their [security] ca-key-path, or create one with "
                "`tiflow cert issue DIR NAME --kind executor --host HOST`"
            )
        return self.authority

    def renew_admin_token(self) -> None:
        write_file(self._directory / ADMIN_TOKEN, f"{tokens.new_token(self.authority_digest())}\n".encode())
        self.admin = _read(str(self._directory / ADMIN_TOKEN), ADMIN_TOKEN, ADMIN, ADMIN)
        self.save_for_clients()

    def save_for_clients(self) -> None:
        """Put the token and the CA where the clients of this user look for them. Call it when the port is bound."""
        self.remove_for_clients()  # the files of another cluster
        if self.is_insecure:
            return
        with suppress(OSError):  # the user of a service may have no home directory
            for address in self._own_addresses():
                if self.tls:
                    write_file(Path(tokens.saved_ca_path(address)), Path(self.tls.ca_path).read_bytes())
                write_file(tokens.saved_token_path(address), (self._directory / ADMIN_TOKEN).read_bytes())

    def remove_for_clients(self) -> None:
        """Keep clients from sending the token to the next process that has this port."""
        for address in self._own_addresses():
            for path in (tokens.saved_token_path(address), tokens.saved_ca_path(address)):
                with suppress(OSError):
                    os.remove(path)

    def _own_addresses(self) -> set[str]:
        host, port = parse_address(self._config.addr, "addr")
        return {f"127.0.0.1:{port}" if is_wildcard(host) else self._config.addr, self._config.advertise_addr}

    def _load_tls(self) -> Tls | None:
        config, security = self._config, self._config.security
        if security.insecure:
            return None
        hosts = [parse_address(one, "addr")[0] for one in (config.addr, config.http_addr) if one]
        if not (security.ca_path or security.opens_join) and all(map(is_loopback, hosts)):
            return None
        from tiflow.security.certificates import Authority, create_authority

        own = self._directory / OWN_TLS
        if security.cert_path:
            tls = Tls.given(security.ca_path, security.cert_path, security.key_path, security.cert_allowed_cn)
            if tls and security.ca_key_path:
                self.authority = Authority(Path(security.ca_path), Path(security.ca_key_path), tls.own()[0])
            return tls
        if not (security.ca_path or (own / "ca.pem").exists()):
            (own / "ca-key.pem").unlink(missing_ok=True)  # of a start that was interrupted
            create_authority(own, DAYS)
        self.authority = Authority(
            Path(security.ca_path or own / "ca.pem"), Path(security.ca_key_path or own / "ca-key.pem")
        )
        hosts = [self._host, "localhost", "127.0.0.1", *config.http.allowed_hosts, *hosts]
        hosts = [host.rstrip(".") for host in hosts if not is_wildcard(host)]
        paths = self.authority.issue(own, MASTER, Principal(MASTER, config.name), hosts, DAYS)
        return Tls.given(*paths, security.cert_allowed_cn)


def _load_admin_token(path: Path, authority: str) -> AccessToken:
    """Return the master's own token. A missing or damaged one is replaced: it must not keep the master down."""
    token = tokens.new_token()
    if path.exists():
        try:
            _read(str(path), ADMIN_TOKEN, ADMIN, ADMIN)
            token = tokens.read_token(str(path), ADMIN_TOKEN)
        except InvalidArgument:
            if not os.access(path, os.R_OK):
                raise
            log.warning("admin_token_replaced", path=str(path), reason="the file did not contain a token")
    text = f"{tokens.with_authority(token, authority)}\n".encode()  # the CA may have changed
    if not path.exists() or path.read_bytes() != text:
        write_file(path, text)
    return _read(str(path), ADMIN_TOKEN, ADMIN, ADMIN)


def _read(path: str, key: str, name: str, role: str, projects: tuple[str, ...] = ()) -> AccessToken:
    id, digest = tokens.parse(tokens.read_token(path, key))
    if not id:
        raise InvalidArgument(
            f"{key} = {path}: must contain tf_ID_SECRET, with 12 and 43 to 64 random letters and digits; `tiflow "
            "token generate` prints one"
        )
    return AccessToken(id, digest, name, role, projects, "settings", is_in_file=True)
