"""TLS with the certificates of the cluster's own CA, and the channels and ports that use it.

A URI in each certificate identifies its owner. gRPC exposes that URI only to servers, so a master's certificate also
contains the host name MASTER_HOST, which clients check. Changed files are reloaded, so a renewal needs no restart.
While the files are invalid, for example during a copy, the last valid files stay in use.
"""

import base64
import hashlib
import ipaddress
import os
import re
import socket
import ssl
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from functools import cache, cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, Self, TypeAlias

from msgspec import Struct

from tiflow.base.addresses import address_host, address_port
from tiflow.base.files import memory_file
from tiflow.base.startup import Deferred
from tiflow.base.threads import first_to_connect
from tiflow.errors import InvalidArgument, PermissionDenied, Unauthenticated, Unavailable
from tiflow.security.local_key import LocalKey
from tiflow.security.principal import MASTER, MASTER_HOST, Principal

if TYPE_CHECKING:
    import asyncio

    import grpc
    from cryptography import x509

    from tiflow.security import guest
else:  # these are slow to import, as is structlog, and most clients need none of them
    asyncio, grpc, guest = Deferred("asyncio"), Deferred("grpc"), Deferred("tiflow.security.guest")


FILE_BYTES_MAX = 1 << 20
FETCH_S_MAX = 3.0
SOON_S = 14 * 86_400
RECHECK_S = 5.0  #: how often invalid files are checked again, since a certificate may simply not be valid yet
WATCH_S = 0.5  #: interval at which a server checks whether it has stopped trusting a CA
CHECK_S_MAX = 1.0  #: time limit for the connection, and for the handshake, when a failure is analyzed
_WRONG_TIME = 9, 10  #: OpenSSL's codes for a certificate that is not valid yet, or has expired
#: words in gRPC's descriptions of connections that failed because of a certificate
_CERTIFICATE_WORDS = ("handshake", "verification check", "certificate", "ssl server name", "peer name")
_NO_ROLE = (
    "has no role, because it lacks a valid tiflow:// URI (docs/operate/security.md); create one with "
    "`tiflow cert issue` and --role or --kind"
)


class _Files(NamedTuple):
    ca: bytes
    chain: bytes
    key: bytes


class _InUse(Struct):
    """The files that a process is using, and the requirements for any files that replace them."""

    files: _Files | None = None
    process: tuple[str, str] | None = None  #: kind and host of the process; None for a client
    stamp: object = None  #: stamp of the files that were checked last
    recheck_s: float = float("inf")
    is_held: bool = False  #: see `Tls.hold`


class Tls(Struct, tag=True, dict=True):
    """The certificates of a process, as paths of PEM files. Fields hold no keys, because this is serialized."""

    ca_path: str  #: trusted CAs
    cert_path: str = ""  #: certificate chain of this process; "" for a client that uses a token
    key_path: str = ""  #: private key of the certificate
    allowed_cn: tuple[str, ...] = ()  #: common names of the clients that may call this process; empty allows all
    ca_pem: bytes = b""  #: trusted CAs that a master presented; `ca_path` is then only a description for messages

    @classmethod
    def given(cls, ca_path: str, cert_path: str, key_path: str, allowed_cn: Sequence[str] = ()) -> Self | None:
        """Check the paths; return None if all are empty. Raises InvalidArgument if the files do not match."""
        if not (ca_path or cert_path or key_path):
            return None
        tls = cls(ca_path, cert_path, key_path, tuple(allowed_cn))
        tls.check()
        if cert_path:
            tls.own()
        return tls

    def own(self) -> tuple[str, Principal]:
        """Return the cluster and the principal in this process's certificate. Raises InvalidArgument."""
        return self._owner(self._files())

    def authority_digest(self) -> str:
        """Return the fingerprint of the CA that signed this process's certificate."""
        from cryptography.hazmat.primitives.hashes import SHA256

        from tiflow.security.certificates import is_signed

        authorities, chain = self._parse(self._files())
        return next(one.fingerprint(SHA256()).hex() for one in authorities if is_signed(chain, [one]))

    def trusted_pem(self) -> bytes:
        """Return the last valid content of `ca_path`."""
        return self._files().ca

    def trusted(self) -> tuple[str, ...]:
        """Return the fingerprints of the trusted CAs."""
        return fingerprints(self.trusted_pem())

    async def retirements(self) -> AsyncIterator[None]:
        """Yield whenever a CA is no longer trusted. The server then ends the calls that used certificates."""
        from tiflow.daemon.eventloop import next_round  # clients lack uvloop

        before = self.trusted()
        while True:
            await next_round(WATCH_S)
            trusted = self.trusted()
            if set(before) - set(trusted):
                yield
            before = trusted

    @contextmanager
    def hold(self) -> Iterator[None]:
        """Keep using the current files while this process writes a key and its certificate, one after the other."""
        self._in_use.is_held = True
        try:
            yield
        finally:
            self._in_use.is_held = False

    def valid_until_s(self) -> float:
        """Return the Unix time at which the certificate, an intermediate certificate, or the last CA expires."""
        files = self._files()
        authorities = (one.not_valid_after_utc for one in _certificates("ca-path", self.ca_path, files.ca))
        chain = (one.not_valid_after_utc for one in _certificates("cert-path", self.cert_path, files.chain))
        return min(max(authorities), *chain).timestamp()

    def expires_soon(self) -> bool:
        """Whether a renewal is overdue. A short-lived certificate may use three quarters of its life."""
        until_s, soon_s = self.valid_until_s(), float(SOON_S)
        with suppress(OSError):
            soon_s = min(soon_s, (until_s - os.stat(self.cert_path).st_mtime) / 4)
        return until_s - time.time() < max(soon_s, 0)

    def check_process(self, kind: str, host: str) -> Principal:
        """Return the principal of a master or an executor. Raises InvalidArgument for a wrong certificate."""
        files = self._read()
        own = self._check_process(files, kind, host)
        self._in_use.files, self._in_use.process = files, (kind, host)
        return own

    def _check_process(self, files: _Files, kind: str, host: str) -> Principal:
        self._check(files, host)
        own = self._owner(files)[1]
        if own.kind != kind:
            raise InvalidArgument(
                f"cert-path = {self.cert_path}: is the certificate of {own}; create one with `tiflow cert issue DIR "
                f"NAME --kind {kind} --host {host}`"
            )
        if own.kind == MASTER:
            self._check(files, MASTER_HOST)
        return own

    def identify(self, chain_pem: bytes) -> Principal:
        """Return the caller that presented a certificate in a handshake. Intermediate certificates may follow it.

        Raises:
            Unauthenticated: The certificate is not signed by the CA, has no role, or belongs to another cluster.
            PermissionDenied: The certificate's common name is not in `allowed_cn`.
        """
        from tiflow.security.certificates import is_signed

        chain = _certificates("certificate", "of the caller", chain_pem)
        if not is_signed(chain, _certificates("ca-path", self.ca_path, self._files().ca)):
            raise Unauthenticated("the CA of this cluster has not signed your certificate; use another one")
        return self.identify_verified(chain_pem)

    def identify_verified(self, pem: bytes) -> Principal:
        """Like `identify`, after a handshake with `context`. That handshake trusts only the CA and has already
        verified the chain, whereas a gRPC port also accepts the guest certificate."""
        from tiflow.security.certificates import common_name, principal_of

        certificate = _certificates("certificate", "of the caller", pem)[0]
        name = common_name(certificate)
        if self.allowed_cn and name not in self.allowed_cn:
            raise PermissionDenied(
                f"the common name of your certificate, {name}, is not in [security] cert-allowed-cn of the server"
            )
        owner = principal_of(certificate)
        if owner is None:
            raise Unauthenticated(f"your certificate {_NO_ROLE}")
        cluster, principal = owner
        own_cluster, _ = self.own()
        if cluster != own_cluster:
            raise Unauthenticated(f"your certificate is for the cluster {cluster}; use one for {own_cluster}")
        return principal

    def master_host(self) -> str:
        """Return the name that the certificate of a master must have."""
        return MASTER_HOST

    def channel_options(self, address: str, *, to_master: bool = True) -> list[tuple[str, str]]:
        if not to_master:
            return []
        return [("grpc.ssl_target_name_override", MASTER_HOST)]

    def check(self, host: str | None = None) -> None:
        """Raise InvalidArgument unless the files are valid, match each other, and are valid for `host`, if given."""
        self._check(self._files(), host)

    def _parse(self, files: _Files) -> tuple[list["x509.Certificate"], list["x509.Certificate"]]:
        """Return the CAs and the chain, both empty for a client without a certificate. Raises InvalidArgument."""
        if not self.cert_path:  # `cryptography.x509` would add 40 ms to each command
            with suppress(ssl.SSLError, ValueError):
                ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cadata=files.ca.decode("ascii"))
                return [], []
        try:
            from cryptography.hazmat.primitives.serialization import load_pem_private_key
        except ModuleNotFoundError:  # tiflow-client
            if not self.cert_path:
                raise InvalidArgument(f"ca-path = {self.ca_path}: must be a PEM certificate") from None
            raise InvalidArgument(
                f"cert-path = {self.cert_path}: needs the package cryptography; run `pip install cryptography`, or "
                "use a token"
            ) from None

        authorities = _certificates("ca-path", self.ca_path, files.ca)
        if not self.cert_path:
            return [], []
        chain = _certificates("cert-path", self.cert_path, files.chain)
        try:
            key: Any = load_pem_private_key(files.key, None)
        except (ValueError, TypeError) as error:
            raise InvalidArgument(
                f"key-path = {self.key_path}: must be a PEM key without a password ({error})"
            ) from None
        if key.public_key() != chain[0].public_key():
            raise InvalidArgument(
                f"key-path = {self.key_path}: does not match cert-path = {self.cert_path}; use the key of this "
                "certificate"
            )
        return authorities, chain

    def _check(self, files: _Files, host: str | None) -> None:
        authorities, chain = self._parse(files)
        if not chain:
            return
        from tiflow.security.certificates import is_signed, names_of

        first, last, now = chain[0].not_valid_before_utc, chain[0].not_valid_after_utc, datetime.now(UTC)
        if not first <= now <= last:
            raise InvalidArgument(
                f"cert-path = {self.cert_path}: is valid from {first:%Y-%m-%d %H:%M} to {last:%Y-%m-%d %H:%M} UTC, "
                f"and now it is {now:%Y-%m-%d %H:%M}; renew the certificate, or correct the clock"
            )
        if not is_signed(chain, authorities):
            raise InvalidArgument(
                f"cert-path = {self.cert_path}: was not signed by the CA in ca-path = {self.ca_path}, so other "
                "processes would reject it; use a certificate of this CA"
            )
        names = names_of(chain[0])
        if host is not None and not any(covers(name, host) for name in names):
            raise InvalidArgument(
                f"cert-path = {self.cert_path}: is valid for {', '.join(names) or 'no host'}, not for {host}, which "
                f"is the address of this process; create one with {host} as a subject alternative name"
            )

    def channel_credentials(self) -> "grpc.ChannelCredentials":
        """Return credentials for a connection, with the last valid files."""
        ca, chain, key = self._files()
        return grpc.ssl_channel_credentials(ca, key, chain)

    def server_credentials(self) -> "grpc.ServerCredentials":
        """Return credentials for a port. Renewed files are used from the next handshake on."""
        used = self._files()

        def configuration() -> Any:
            chain = b"\n".join((used.chain, used.ca))  # for `shown_authorities`
            return grpc.ssl_server_certificate_configuration([(used.key, chain)], guest.CERTIFICATE + used.ca)

        def renewed() -> Any:
            nonlocal used
            before, used = used, self._files()
            return None if used == before else configuration()

        return grpc.dynamic_ssl_server_credentials(configuration(), renewed, require_client_authentication=True)

    def context(self, *, server_side: bool) -> ssl.SSLContext:
        """Return a context for a connection without gRPC, with the last valid files. Raises OSError."""
        files = self._files()
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if server_side else ssl.PROTOCOL_TLS_CLIENT)
        context.verify_mode = ssl.CERT_REQUIRED
        context.load_verify_locations(cadata=files.ca.decode("ascii", "ignore"))
        if self.cert_path and sys.platform != "linux":  # a client
            context.load_cert_chain(self.cert_path, self.key_path)
        elif self.cert_path:
            _load_chain(context, files)
        return context

    def grpc_context(self) -> ssl.SSLContext:
        """Return a context for calling a gRPC port. A client without a certificate presents the guest certificate."""
        context = self.context(server_side=False)
        context.set_alpn_protocols(["h2"])
        context.hostname_checks_common_name = False  # the common name is a name that the owner may have chosen
        if not self.cert_path and sys.platform == "linux":
            _load_chain(context, self._files())
        elif not self.cert_path:
            with tempfile.TemporaryDirectory() as directory:  # the key of the guest is no secret
                path = Path(directory, "guest.pem")
                path.write_bytes(b"\n".join((guest.key(), guest.CERTIFICATE)))
                context.load_cert_chain(path)
        return context

    def explain(self, address: str, details: str) -> str:
        """Explain in one line why a connection to `address` failed; "" if no certificate was the reason.

        `details` is gRPC's description of the failure. This connects to the address, which may take 2 s.
        """
        if not any(word in details.lower() for word in _CERTIFICATE_WORDS):
            return ""
        try:
            names = self._names_at(address)
        except ssl.SSLCertVerificationError as error:
            remedy = "use a certificate of this CA, or set ca-path to the CA that signed it"
            if error.verify_code in _WRONG_TIME:
                remedy = "renew the certificate, or correct the clock"
            return (
                f"the certificate of {address} was rejected with ca-path = {self.ca_path} ({error.verify_message}); "
                f"{remedy}"
            )
        except (OSError, ValueError, InvalidArgument):
            return " ".join(details.split())
        if any(covers(name, MASTER_HOST) for name in names):
            return " ".join(details.split())
        return (
            f"the certificate of {address} is not a master certificate; check the address, or renew the certificate "
            "of this master (`tiflow cert issue --kind master`)"
        )

    def _names_at(self, address: str) -> list[str]:
        """Return the hosts in a server's certificate. Raises OSError or ValueError if the CA did not sign it."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.load_verify_locations(cadata=self._files().ca.decode("ascii", "ignore"))
        context.check_hostname = False  # the names are returned, and not checked
        context.set_alpn_protocols(["h2"])
        with socket.create_connection((address_host(address), address_port(address)), CHECK_S_MAX) as raw:
            raw.settimeout(CHECK_S_MAX)
            with context.wrap_socket(raw) as shown:
                names: Any = (shown.getpeercert() or {}).get("subjectAltName", ())
        return [name for kind, name in names if kind in ("DNS", "IP Address")]

    def is_for(self, context: Any, host: str) -> bool:
        """Whether the caller's certificate, in a call with this server context, is valid for `host`."""
        names = context.auth_context().get("x509_subject_alternative_name", ())
        return any(covers(name.decode(errors="replace"), host) for name in names)

    def stamp(self) -> int:
        """Return a value that changes when renewed files come into use."""
        return hash(self._files())

    @cached_property
    def _in_use(self) -> _InUse:
        return _InUse()

    def _files(self) -> _Files:
        """Return the last valid files. Raises InvalidArgument if there never were any.

        Each connection gets its files here, because gRPC aborts the process if it gets an empty key."""
        in_use, stamp = self._in_use, tuple(map(file_stamp, (self.ca_path, self.cert_path, self.key_path)))
        used = in_use.files
        if used is None:
            used = self._read()
            self._parse(used)
            in_use.files, in_use.stamp = used, stamp
        elif not in_use.is_held and (stamp != in_use.stamp or time.monotonic() >= in_use.recheck_s):
            in_use.recheck_s = float("inf")
            used = self._renewed(used)
            in_use.files, in_use.stamp = used, stamp  # only now, or other threads would go on with the old files
        return used

    def _renewed(self, used: _Files) -> _Files:
        """Return the files on disk if they are a valid replacement for `used`, and otherwise `used`."""
        process = self._in_use.process
        try:
            files = self._read()
            if files == used:
                return used
            if process is None:
                self._check(files, None)
                return files
            old, new = self._owner(used)[1], self._check_process(files, *process)
            # the leader identifies it by name
            if new.kind != MASTER and (new.kind, new.name) != (old.kind, old.name):
                raise InvalidArgument(
                    f"cert-path = {self.cert_path}: is now for {new}, and was for {old}; restart to use it"
                )
        except InvalidArgument as error:
            self._in_use.recheck_s = time.monotonic() + RECHECK_S
            if process is not None:  # a client's log would end up in the output of the user's program
                _log().error("certificates_not_renewed", throttle="tls", reason=str(error))
            return used
        with suppress(ModuleNotFoundError):  # tiflow-client has no log
            _log().info("certificates_renewed", cert_path=self.cert_path)
        return files

    def _owner(self, files: _Files) -> tuple[str, Principal]:
        from tiflow.security.certificates import principal_of

        owner = principal_of(_certificates("cert-path", self.cert_path, files.chain)[0])
        if owner is None:
            raise InvalidArgument(f"cert-path = {self.cert_path}: {_NO_ROLE}")
        return owner

    def _read(self) -> _Files:
        ca = self.ca_pem or _read("ca-path", self.ca_path)
        if not (self.cert_path or self.key_path):
            return _Files(ca, guest.CERTIFICATE, guest.key())
        return _Files(ca, _read("cert-path", self.cert_path), _read("key-path", self.key_path))


Credentials: TypeAlias = Tls | LocalKey | None  #: None: a client without TLS, or an insecure process
Options: TypeAlias = Sequence[tuple[str, Any]]


def open_channel(address: str, credentials: Credentials, options: Options, *, to_master: bool = True) -> Any:
    """Open a channel for threads. Raises InvalidArgument if a certificate cannot be read."""
    return _open(address, credentials, options, to_master, aio=False)


def open_aio_channel(address: str, credentials: Credentials, options: Options, *, to_master: bool = True) -> Any:
    """Open a channel for an event loop. Raises InvalidArgument if a certificate cannot be read."""
    return _open(address, credentials, options, to_master, aio=True)


def _open(address: str, credentials: Credentials, options: Options, to_master: bool, *, aio: bool) -> Any:
    from tiflow.base.grpc_channel import new_channel

    if credentials is not None:
        options = [*options, *credentials.channel_options(address, to_master=to_master)]
    if isinstance(credentials, Tls):
        return new_channel(address, credentials.channel_credentials(), options, aio=aio)
    return new_channel(address, None, options, aio=aio)


def fingerprints(pem: bytes) -> tuple[str, ...]:
    """Return the SHA-256 of each certificate in valid PEM, in hexadecimal."""
    bodies = re.findall(rb"-----BEGIN CERTIFICATE-----([^-]*)-----END", pem)
    return tuple(hashlib.sha256(base64.b64decode(body)).hexdigest() for body in bodies)


def trust_by_fingerprint(addresses: Sequence[str], fingerprint: str) -> Tls:
    """Fetch the CA with this SHA-256 from one of the masters, and return client settings that trust it.

    Raises:
        Unavailable: No master answers.
        Unauthenticated: All masters use a different CA.
    """
    silent: list[str] = []
    for _, shown in _ask_for_authorities(addresses, silent):
        for pem in shown:
            if fingerprint in fingerprints(pem.encode()):
                return Tls("the CA that the token names", ca_pem=pem.encode())
    if len(silent) == len(addresses):
        raise Unavailable(f"no master answers with TLS: {'; '.join(silent)}")
    raise Unauthenticated(
        f"{', '.join(addresses)}: does not have the CA that the token names; check the address, or ask for a new "
        "token of that cluster, whose CA may have been rotated"
    )


def trust_on_first_use(addresses: Sequence[str]) -> Tls:
    """Return the settings of a client that trusts the CA of the first master that answers. Raises Unavailable."""
    silent: list[str] = []
    for address, shown in _ask_for_authorities(addresses, silent):
        if shown:
            return Tls(f"the CA that {address} has shown", ca_pem="".join(shown).encode())
        silent.append(f"{address}: is not a master")
    raise Unavailable(f"no master answers with TLS: {'; '.join(silent)}")


def _ask_for_authorities(addresses: Sequence[str], silent: list[str]) -> Iterator[tuple[str, list[str]]]:
    """Yield each server's `shown_authorities`, the quickest server first. Describe the failures in `silent`."""
    ask = cache(shown_authorities)
    first = first_to_connect(addresses, ask, FETCH_S_MAX) if len(addresses) > 1 else ""
    for address in sorted(addresses, key=lambda one: one != first):
        try:
            yield address, ask(address)
        except OSError as error:
            silent.append(_describe_silence(address, error))


def _describe_silence(address: str, error: OSError) -> str:
    if isinstance(error, ssl.SSLError):
        return f"{address}: does not use TLS"
    return f"{address}: {error.strerror or error}"


def shown_authorities(address: str) -> list[str]:
    """Return the certificates that a server presents after its own, as PEM. They do not prove the server's identity.

    Raises OSError.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.set_alpn_protocols(["h2"])
    with (
        _connect(address) as raw,
        context.wrap_socket(raw) as connection,
    ):
        if sys.version_info >= (3, 13):
            return [ssl.DER_cert_to_PEM_cert(one) for one in connection.get_unverified_chain()[1:]]
        # older versions have only the private method on which the public one is built
        chain = connection._sslobj.get_unverified_chain() or []  # type: ignore[attr-defined]
        return [one.public_bytes() for one in chain[1:]]


def _connect(address: str) -> socket.socket:
    try:
        return socket.create_connection((address_host(address), address_port(address)), FETCH_S_MAX)
    except UnicodeError:  # for example two dots in a row
        raise OSError("is not a valid host name") from None


def add_port(server: "grpc.aio.Server", address: str, tls: Tls | None) -> int:
    """Let a server listen on an address, and return the port; 0 if this fails."""
    try:
        if tls is None:
            return int(server.add_insecure_port(address))
        return int(server.add_secure_port(address, tls.server_credentials()))
    except RuntimeError:
        return 0


def _load_chain(context: ssl.SSLContext, files: _Files) -> None:
    with open(memory_file("tiflow-key"), "wb", buffering=0) as file:  # `ssl` reads keys only from files
        file.write(b"\n".join((files.key, files.chain)))
        context.load_cert_chain(f"/proc/self/fd/{file.fileno()}")


def _log() -> Any:
    import structlog

    return structlog.get_logger()


def file_stamp(path: str) -> tuple[int, ...]:
    """Return a value that changes when a file is written or replaced."""
    try:
        stat = os.stat(path)
    except OSError:
        return ()
    return stat.st_ctime_ns, stat.st_size, stat.st_ino


def _read(key: str, path: str) -> bytes:
    if not path:
        raise InvalidArgument(f"{key} is empty; a certificate needs all of ca-path, cert-path and key-path")
    try:
        with Path(path).open("rb") as file:
            return file.read(FILE_BYTES_MAX)
    except OSError as error:
        raise InvalidArgument(f"{key} = {path}: cannot be read ({error.strerror}); specify a PEM file") from None


def _certificates(key: str, path: str, pem: bytes) -> list["x509.Certificate"]:
    from cryptography import x509

    try:
        return x509.load_pem_x509_certificates(pem)
    except ValueError as error:
        raise InvalidArgument(f"{key} = {path}: must be a PEM certificate ({error})") from None


def covers(name: str, host: str) -> bool:
    """Whether a name in a certificate matches a host.

    A `*` matches exactly the first label (RFC 6125, 6.4.3). gRPC does not accept it before a single label, as in
    `*.local`.
    """
    try:
        return ipaddress.ip_address(name) == ipaddress.ip_address(host)
    except ValueError:
        pass
    name, host = name.lower().rstrip("."), host.lower().rstrip(".")
    if name.startswith("*."):
        first, _, rest = host.partition(".")
        return bool(first) and rest == name[2:] and "." in rest
    return name == host
