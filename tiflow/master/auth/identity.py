"""What a master needs before it opens its ports: its own credentials, and the tokens in its files."""

import os
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

import structlog

from tiflow.base.addresses import is_loopback, is_wildcard, parse_address
from tiflow.config.master import MasterConfig
from tiflow.config.security import OWN_TLS
from tiflow.errors import FailedPrecondition, InvalidArgument
from tiflow.sched.state.access import AccessToken
from tiflow.security import tokens
from tiflow.security.files import write_file
from tiflow.security.local_key import LocalKey
from tiflow.security.principal import ADMIN, AUTHORITY_DAYS, MASTER, Principal
from tiflow.security.tls import Credentials, Tls

if TYPE_CHECKING:
    from tiflow.security.certificates import Authority, Paths

ADMIN_TOKEN = "admin-token"  #: name of a file in the data directory

log = structlog.get_logger()


def credential_paths(config: MasterConfig) -> list[str]:
    """Return the files whose reader could act as this master or as an administrator."""
    security = config.security
    admins = [token.file for token in security.tokens if token.role == ADMIN]
    paths = f"{config.data_dir}/{ADMIN_TOKEN}", security.key_path, security.ca_key_path, *admins
    return [os.path.abspath(path) for path in paths if path]


class MasterIdentity:
    """This master's credentials: its certificate, the CA and its tokens. The constructor loads or creates their
    files, and raises TiflowError or OSError.

    Each master has its own admin token, which it accepts even before the cluster has formed."""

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
        #: identifies the certificates that the client files were written for
        self._saved_stamp = self.tls and self.tls.stamp()

    @property
    def auth(self) -> str:
        """The authentication mode of this master: "required" or "insecure"."""
        return "insecure" if self.is_insecure else "required"

    def authority_digest(self) -> str:
        """Return the fingerprint of the CA that new tokens carry; "" without TLS."""
        return self.tls.authority_digest() if self.tls else ""

    @property
    def signing_digest(self) -> bytes:
        """The SHA-256 of the trusted CAs, by which executors notice a change; b"" if this master signs no
        certificates."""
        return self.authority.trusted_digest if self.authority else b""

    def has_new_files(self) -> bool:
        """Whether `follow_authority` has anything to do. This check is cheaper than waking a thread."""
        if self.tls is None:
            return False
        return self.tls.stamp() != self._saved_stamp or bool(self.authority and self.authority.has_changed())

    def follow_authority(self) -> None:
        """Reload the CA's files if they changed. Raises FailedPrecondition or OSError without changing anything."""
        if self.tls is None:
            return
        if self.authority and (authority := self.authority.reloaded()) is not self.authority:
            self._switch_to(authority, self.tls)
        stamp = self.tls.stamp()
        if stamp != self._saved_stamp:
            self.admin = _load_admin_token(self._directory / ADMIN_TOKEN, self.authority_digest())
            self._write_for_clients()
            self._saved_stamp = stamp

    def _switch_to(self, authority: "Authority", tls: Tls) -> None:
        from tiflow.security.certificates import is_signed_by

        if not is_signed_by(Path(tls.cert_path).read_bytes(), authority.trusted()):
            raise FailedPrecondition(
                f"{authority.path}: lacks the CA that this master uses, so it would cut off the other processes; "
                "install the files that `tiflow cert rotate` prepares"
            )
        if not self._config.security.cert_path:
            with tls.hold():
                self._issue_own(authority)
        self.authority = authority
        log.info("authority_changed", fingerprint=authority.fingerprint)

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
        self._write_for_clients()

    def _write_for_clients(self) -> None:
        if self.is_insecure:
            return
        with suppress(OSError):  # the user of a service may have no home directory
            for address in self._own_addresses():
                if self.tls:
                    write_file(Path(tokens.saved_ca_path(address)), self.tls.trusted_pem())
                write_file(tokens.saved_token_path(address), (self._directory / ADMIN_TOKEN).read_bytes())

    def remove_for_clients(self) -> None:
        """Delete the token and the CA saved for local clients, so that the port's next owner gets no token."""
        for address in self._own_addresses():
            for path in (tokens.saved_token_path(address), tokens.saved_ca_path(address)):
                with suppress(OSError):
                    os.remove(path)

    def _own_addresses(self) -> set[str]:
        host, port = parse_address(self._config.addr, "addr")
        return {f"127.0.0.1:{port}" if is_wildcard(host) else self._config.addr, self._config.advertise_addr}

    def _load_tls(self) -> Tls | None:
        security = self._config.security
        if security.insecure:
            return None
        if not (security.ca_path or security.opens_join) and all(map(is_loopback, self._listening_hosts())):
            return None
        from tiflow.security.certificates import Authority, create_authority

        own = self._directory / OWN_TLS
        if security.cert_path:
            tls = Tls.given(security.ca_path, security.cert_path, security.key_path, security.cert_allowed_cn)
            if tls and security.ca_key_path:
                self.authority = Authority(Path(security.ca_path), Path(security.ca_key_path), tls.own()[0])
            return tls
        if not (security.ca_path or (own / "ca.pem").exists()):
            (own / "ca-key.pem").unlink(missing_ok=True)  # left over from an interrupted start
            create_authority(own, AUTHORITY_DAYS)
        self.authority = Authority(
            Path(security.ca_path or own / "ca.pem"), Path(security.ca_key_path or own / "ca-key.pem")
        )
        return Tls.given(*self._issue_own(self.authority), security.cert_allowed_cn)

    def _issue_own(self, authority: "Authority") -> "Paths":
        """Create a new key and its certificate. Anyone who stole the CA's key may also have this master's old key."""
        config = self._config
        hosts = [self._host, "localhost", "127.0.0.1", *config.http.allowed_hosts, *self._listening_hosts()]
        hosts = [host.rstrip(".") for host in hosts if not is_wildcard(host)]
        own = Principal(MASTER, config.name)
        return authority.issue(self._directory / OWN_TLS, MASTER, own, hosts, AUTHORITY_DAYS)

    def _listening_hosts(self) -> list[str]:
        return [parse_address(one, "addr")[0] for one in (self._config.addr, self._config.http_addr) if one]


def _load_admin_token(path: Path, authority: str) -> AccessToken:
    """Return the master's own token. A missing or damaged token is replaced, so that the master can start."""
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
            "token create --offline` prints one"
        )
    return AccessToken(id, digest, name, role, projects, "settings", is_in_file=True)
