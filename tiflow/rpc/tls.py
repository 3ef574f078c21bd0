"""Mutual TLS: both sides of each connection need a certificate that the cluster's own CA has signed.

A server's certificate must contain the host to which clients connect. The certificate of a master that calls another
one must contain its own host (`is_for`). Changed files are read again, so that certificates can be renewed without a
restart.
"""

import inspect
import ipaddress
import os
import socket
import ssl
from collections.abc import Awaitable, Callable, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self

import grpc
import grpc.aio
from msgspec import Struct

from tiflow.errors import InvalidArgument

if TYPE_CHECKING:  # cryptography and structlog are slow to import, and clients without TLS need neither
    from cryptography import x509


FILE_BYTES_MAX = 1 << 20
CHECK_S_MAX = 1.0  #: time limit for the connection, and for the handshake, when a failure is analyzed
#: words in gRPC's descriptions of connections that failed because of a certificate
_CERTIFICATE_WORDS = ("handshake", "verification check", "certificate", "ssl server name", "peer name")


class Tls(Struct, frozen=True):
    """The certificates of a process, as paths of PEM files."""

    ca_path: str  #: trusted CAs
    cert_path: str  #: certificate chain of this process
    key_path: str  #: private key of the certificate
    allowed_cn: tuple[str, ...] = ()  #: common names of clients that may call this process; (): all

    @classmethod
    def given(cls, ca_path: str, cert_path: str, key_path: str, allowed_cn: Sequence[str] = ()) -> Self | None:
        """Check the paths; return None if all are empty. Raises InvalidArgument if the files do not match."""
        if not (ca_path or cert_path or key_path):
            return None
        tls = cls(ca_path, cert_path, key_path, tuple(allowed_cn))
        tls.check()
        return tls

    def check(self, host: str | None = None) -> None:
        """Raise InvalidArgument unless the files are valid, match each other, and are valid for `host`, if given."""
        from cryptography.hazmat.primitives.serialization import load_pem_private_key

        ca_pem, chain_pem, key_pem = self._read()
        authorities = _certificates("ca-path", self.ca_path, ca_pem)
        chain = _certificates("cert-path", self.cert_path, chain_pem)
        try:
            key: Any = load_pem_private_key(key_pem, None)
        except (ValueError, TypeError) as error:
            raise InvalidArgument(
                f"key-path = {self.key_path}: must be a PEM key without a password ({error})"
            ) from None
        if key.public_key() != chain[0].public_key():
            raise InvalidArgument(
                f"key-path = {self.key_path}: does not match cert-path = {self.cert_path}; use the key of this "
                "certificate"
            )
        first, last, now = chain[0].not_valid_before_utc, chain[0].not_valid_after_utc, datetime.now(UTC)
        if not first <= now <= last:
            raise InvalidArgument(
                f"cert-path = {self.cert_path}: is valid from {first:%Y-%m-%d %H:%M} to {last:%Y-%m-%d %H:%M} UTC, "
                f"and now it is {now:%Y-%m-%d %H:%M}; renew the certificate, or correct the clock"
            )
        if not any(_issued(chain[-1], authority) for authority in authorities):
            raise InvalidArgument(
                f"cert-path = {self.cert_path}: was not signed by the CA in ca-path = {self.ca_path}, so other "
                "processes would reject it; use a certificate of this CA"
            )
        names = _names_of(chain[0])
        if host is not None and not any(_covers(name, host) for name in names):
            raise InvalidArgument(
                f"cert-path = {self.cert_path}: is valid for {', '.join(names) or 'no host'}, not for {host}, which "
                f"is the address of this process; create one with {host} as a subject alternative name"
            )

    def channel_credentials(self) -> grpc.ChannelCredentials:
        """Return credentials for a connection, with the current content of the files."""
        ca, chain, key = self._read()
        return grpc.ssl_channel_credentials(ca, key, chain)

    def server_credentials(self, host: str | None = None) -> grpc.ServerCredentials:
        """Return credentials for a port. Changed files are used from the next handshake on, if valid for `host`."""
        import structlog

        log = structlog.get_logger()
        seen = self.stamp()

        def configuration() -> Any:
            ca, chain, key = self._read()
            return grpc.ssl_server_certificate_configuration([(key, chain)], ca)

        def renewed() -> Any:
            nonlocal seen
            stamp = self.stamp()
            if stamp == seen:
                return None
            seen = stamp
            try:
                self.check(host)
                new = configuration()
            except InvalidArgument as error:
                log.error("certificates_not_renewed", reason=str(error))
                return None
            log.info("certificates_renewed", cert_path=self.cert_path)
            return new

        return grpc.dynamic_ssl_server_credentials(configuration(), renewed, require_client_authentication=True)

    def context(self, *, server_side: bool) -> ssl.SSLContext:
        """Return a context for a connection without gRPC, with the current files. Raises OSError."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if server_side else ssl.PROTOCOL_TLS_CLIENT)
        context.verify_mode = ssl.CERT_REQUIRED
        context.load_verify_locations(self.ca_path)
        context.load_cert_chain(self.cert_path, self.key_path)
        return context

    def explain(self, address: str, details: str) -> str:
        """Explain in one line why a connection to `address` failed; "" if no certificate was the reason.

        `details` is gRPC's description of the failure. This connects to the address, which may take 2 s.
        """
        if not any(word in details.lower() for word in _CERTIFICATE_WORDS):
            return ""
        host = address.rpartition(":")[0].strip("[]")
        try:
            names = self._names_at(address)
        except ssl.SSLCertVerificationError as error:
            return (
                f"the certificate of {address} was rejected with ca-path = {self.ca_path} ({error.verify_message}); "
                "use a certificate of this CA, or set ca-path to the CA that signed it"
            )
        except (OSError, ValueError, InvalidArgument):
            return " ".join(details.split())
        if any(_covers(name, host) for name in names):
            return " ".join(details.split())
        return (
            f"the certificate of {address} is valid for {', '.join(names) or 'no host'}, not for {host}; use one of "
            f"its hosts, or create a certificate for {host} (`tiflow cert issue --host {host}`)"
        )

    def _names_at(self, address: str) -> list[str]:
        """Return the hosts in a server's certificate. Raises OSError or ValueError if the CA did not sign it."""
        from cryptography import x509

        host, _, port = address.rpartition(":")
        context = self.context(server_side=False)
        context.check_hostname = False  # the names are returned, and not checked
        context.set_alpn_protocols(["h2"])
        with socket.create_connection((host.strip("[]"), int(port)), CHECK_S_MAX) as raw:
            raw.settimeout(CHECK_S_MAX)
            with context.wrap_socket(raw) as shown:
                return _names_of(x509.load_der_x509_certificate(shown.getpeercert(binary_form=True) or b""))

    def is_for(self, context: Any, host: str) -> bool:
        """Whether the caller's certificate, in a call with this server context, is valid for `host`."""
        names = context.auth_context().get("x509_subject_alternative_name", ())
        return any(_covers(name.decode(errors="replace"), host) for name in names)

    def interceptors(self) -> list[grpc.aio.ServerInterceptor]:
        """Return the interceptors with which a server only accepts callers in `allowed_cn`."""
        return [_AllowedNames(self.allowed_cn)] if self.allowed_cn else []

    def stamp(self) -> tuple[tuple[int, int], ...]:
        """Return a value that changes when a file changes."""
        stamps = []
        for path in (self.ca_path, self.cert_path, self.key_path):
            try:
                stat = os.stat(path)
            except OSError:
                stamps.append((0, 0))
            else:
                stamps.append((stat.st_mtime_ns, stat.st_ino))
        return tuple(stamps)

    def _read(self) -> tuple[bytes, bytes, bytes]:
        return (
            _read("ca-path", self.ca_path),
            _read("cert-path", self.cert_path),
            _read("key-path", self.key_path),
        )


def open_channel(address: str, tls: Tls | None, options: Sequence[tuple[str, Any]]) -> Any:
    """Open a channel for threads. Raises InvalidArgument if a certificate cannot be read."""
    if tls is None:
        return grpc.insecure_channel(address, options=options)
    return grpc.secure_channel(address, tls.channel_credentials(), options=options)


def open_aio_channel(address: str, tls: Tls | None, options: Sequence[tuple[str, Any]]) -> Any:
    """Open a channel for an event loop. Raises InvalidArgument if a certificate cannot be read."""
    if tls is None:
        return grpc.aio.insecure_channel(address, options=options)
    return grpc.aio.secure_channel(address, tls.channel_credentials(), options=options)


def add_port(server: grpc.aio.Server, address: str, tls: Tls | None, host: str | None = None) -> int:
    """Let a server listen on an address, and return the port; 0 if this fails. `host` is its name for clients."""
    try:
        if tls is None:
            return int(server.add_insecure_port(address))
        return int(server.add_secure_port(address, tls.server_credentials(host)))
    except RuntimeError:
        return 0


class _AllowedNames(grpc.aio.ServerInterceptor):  # type: ignore[misc]
    def __init__(self, names: tuple[str, ...]) -> None:
        self._names = frozenset(name.encode() for name in names)

    async def intercept_service(self, continuation: Callable[[Any], Awaitable[Any]], details: Any) -> Any:
        handler = await continuation(details)
        if handler is None:
            return None
        streams = (handler.request_streaming, handler.response_streaming)
        kind = "_".join("stream" if streaming else "unary" for streaming in streams)
        make = getattr(grpc, f"{kind}_rpc_method_handler")
        return make(self._guarded(getattr(handler, kind)), handler.request_deserializer, handler.response_serializer)

    def _guarded(self, method: Callable[..., Any]) -> Callable[..., Any]:
        if inspect.isasyncgenfunction(method):

            async def generate(request: Any, context: Any) -> Any:
                await self._admit(context)
                async for reply in method(request, context):
                    yield reply

            return generate

        async def call(request: Any, context: Any) -> Any:
            await self._admit(context)
            return await method(request, context)

        return call

    async def _admit(self, context: Any) -> None:
        names = context.auth_context().get("x509_common_name", ())
        if not self._names.intersection(names):
            listed = b", ".join(names).decode(errors="replace") or "none"
            await context.abort(
                grpc.StatusCode.PERMISSION_DENIED,
                f"the common name of your certificate, {listed}, is not in [security] cert-allowed-cn of the server",
            )


def _read(key: str, path: str) -> bytes:
    if not path:
        raise InvalidArgument(f"{key} is empty; TLS needs all of ca-path, cert-path and key-path")
    try:
        with Path(path).open("rb") as file:
            return file.read(FILE_BYTES_MAX)
    except OSError as error:
        raise InvalidArgument(f"{key} = {path}: cannot be read ({error.strerror}); name a PEM file") from None


def _certificates(key: str, path: str, pem: bytes) -> list["x509.Certificate"]:
    from cryptography import x509

    try:
        return x509.load_pem_x509_certificates(pem)
    except ValueError as error:
        raise InvalidArgument(f"{key} = {path}: must be a PEM certificate ({error})") from None


def _issued(certificate: "x509.Certificate", authority: "x509.Certificate") -> bool:
    from cryptography.exceptions import InvalidSignature

    try:
        certificate.verify_directly_issued_by(authority)
    except (ValueError, TypeError, InvalidSignature):
        return False
    return True


def _names_of(certificate: "x509.Certificate") -> list[str]:
    from cryptography import x509

    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return []
    return [str(name.value) for name in names if isinstance(name, x509.DNSName | x509.IPAddress)]


def _covers(name: str, host: str) -> bool:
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
