"""A small certificate authority (CA), whose key and certificate are files in a directory.

A CA is replaced with the help of a cross-certificate, which is the public key of the new CA signed by the old CA
(RFC 4210, 4.4). During a rotation, the file of the new CA also holds the cross-certificate and the old CA, and each
certificate that it signs is followed by the cross-certificate. A process with the new files therefore accepts, and is
accepted by, a process with the old files, so that they can be installed in any order.
"""

import hashlib
import ipaddress
import os
import re
from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from shlex import quote
from typing import Any, Final, NamedTuple

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
    load_der_public_key,
    load_pem_private_key,
)
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID
from msgspec.structs import replace

from tiflow.base.text import show
from tiflow.errors import AlreadyExists, FailedPrecondition, InvalidArgument, Unauthenticated
from tiflow.security.files import write_file
from tiflow.security.principal import DEFAULT_CLUSTER, MASTER, MASTER_HOST, Principal, from_uri, to_uri

CA: Final = "ca"
HOSTS_MAX: Final = 64
#: Start of every certificate's validity. Using the time of issue would break certificates if the signer's clock is
#: ahead.
VALID_FROM: Final = datetime(1970, 1, 1, tzinfo=UTC)
CHAIN_MAX: Final = 8
#: A serial number is this mark, the time of issue in milliseconds (48 bits), and 80 random bits. See
#: `is_revoked`.
_SERIAL_MARK: Final = 0x7469_666C
_RENEWAL_PREFIX: Final = b"tiflow renewal\0"  #: prevents the signature from being valid in another protocol
#: The second URI of an executor that has joined, with `Principal.joined_with` and `Principal.bound_at_ms`
_JOINED: Final = re.compile(r"tiflow-joined:([0-9a-f]*):([0-9]{1,15})")
_NAME: Final = r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}"


class Paths(NamedTuple):
    """The paths of a certificate, for `[security]` in the settings."""

    ca_path: str
    cert_path: str
    key_path: str


def create_authority(directory: Path, days: int) -> Path:
    """Create `ca.pem` and `ca-key.pem`, and return the path of `ca.pem`. Raises AlreadyExists if a CA exists."""
    directory.mkdir(parents=True, exist_ok=True)
    target, key_target = _files(directory, CA)
    for path in (target, key_target):
        if path.exists():
            raise AlreadyExists(
                f"{path} already exists, and a new one would invalidate its certificates; use another directory"
            )
    pem, key_pem = new_authority(days)
    _write(target, pem, key_target, key_pem)
    return target


def predecessors_in(pem: bytes) -> set[str]:
    """Return the fingerprints of all CAs that the CA in this file has replaced."""
    return set(re.findall(r"(?m)^# replaces ([0-9a-f]{64})", pem.decode(errors="replace")))


def new_authority(days: int) -> tuple[bytes, bytes]:
    """Return the certificate and the private key of a new CA, as PEM."""
    key = ec.generate_private_key(ec.SECP256R1())
    # a cross-certificate needs a path length of 1, and a successor with another name
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, f"tiflow CA {os.urandom(4).hex()}")])
    certificate = (
        _for_authority(_builder(name, name, key.public_key(), timedelta(days)), path_length=1)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .sign(key, hashes.SHA256())
    )
    return certificate.public_bytes(Encoding.PEM), _pem(key)


class Authority:
    """A CA with its private key. Raises FailedPrecondition if its files cannot be used."""

    def __init__(self, path: Path, key_path: Path, cluster: str = DEFAULT_CLUSTER) -> None:
        self.path, self._key_path, self._cluster = path, key_path, cluster
        try:
            self._source = self._read()
            certificates = x509.load_pem_x509_certificates(self._source[0])
            key = load_pem_private_key(self._source[1], None)
        except FileNotFoundError as error:
            raise FailedPrecondition(
                f"{error.filename} not found; create a certificate authority with "
                f"`tiflow cert ca {quote(str(path.parent))}`"
            ) from None
        except (OSError, ValueError, TypeError) as error:
            raise FailedPrecondition(f"{path.parent}: the certificate authority cannot be read ({error})") from None
        own = [one for one in certificates if one.public_key() == key.public_key()]
        if not own or not isinstance(key, ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey):
            raise FailedPrecondition(f"{key_path}: must be the EC or RSA key of a certificate in {path}")
        self.certificate, self._key = own[0], key
        self.fingerprint = own[0].fingerprint(hashes.SHA256()).hex()
        self.cross_certificates = [one for one in own if one.issuer != own[0].issuer]  #: only during a rotation
        self._trusted = list(dict.fromkeys([own[0], *certificates]))
        self.predecessors = predecessors_in(self._source[0])
        self.trusted_digest = hashlib.sha256(self.trusted()).digest()

    @classmethod
    def in_directory(cls, directory: Path, cluster: str = DEFAULT_CLUSTER) -> "Authority":
        return cls(*_files(directory, CA), cluster)

    def has_changed(self) -> bool:
        """Whether the CA's files have changed since they were loaded, or cannot be read."""
        with suppress(OSError):
            return self._read() != self._source
        return True

    def reloaded(self) -> "Authority":
        """Reload the CA from its files; return self if they have not changed. Raises FailedPrecondition."""
        if not self.has_changed():
            return self
        return Authority(self.path, self._key_path, self._cluster)

    def _read(self) -> tuple[bytes, bytes]:
        return self.path.read_bytes(), self._key_path.read_bytes()

    def succeed(self, old: "Authority") -> None:
        """Add a cross-certificate and the certificates of `old` to this CA's file. Raises FailedPrecondition,
        OSError."""
        if old.cross_certificates:
            raise FailedPrecondition(
                f"{old.path}: is still being rotated in; first run "
                f"`tiflow cert rotate {quote(str(old.path.parent))} --finish`"
            )
        if old.certificate.subject == self.certificate.subject:
            raise FailedPrecondition(f"{self.path}: has the same subject as {old.path}; use another common name")
        if getattr(_extension(old.certificate, x509.BasicConstraints), "path_length", None) == 0:
            raise FailedPrecondition(
                f"{old.path}: has the path length 0, so it cannot sign its successor; follow the steps for a CA "
                "without its key in docs/operate/runbooks.md"
            )
        validity = self.certificate.not_valid_after_utc - datetime.now(UTC)
        builder = _builder(self.certificate.subject, old.certificate.subject, self._key.public_key(), validity)
        cross_certificate = (
            _for_authority(builder, path_length=0)
            .add_extension(x509.SubjectKeyIdentifier(self._key_identifier().key_identifier or b""), critical=False)
            .add_extension(old._key_identifier(), critical=False)
            .sign(old._key, hashes.SHA256())
        )
        self._rewrite([*self._trusted, cross_certificate, *old._trusted], {old.fingerprint, *old.predecessors})

    def drop_predecessor(self) -> None:
        """Remove the cross-certificate and the old CA from this CA's file. Raises OSError."""
        old_names = {one.issuer for one in self.cross_certificates}
        kept = [one for one in self._trusted if one not in self.cross_certificates and one.subject not in old_names]
        self._rewrite(kept, self.predecessors)

    def _rewrite(self, certificates: Sequence[x509.Certificate], predecessors: set[str]) -> None:
        # A comment grants no trust, but travels with each copy of the keys, so a restore recognizes older backups.
        comments = "".join(f"# replaces {fingerprint}\n" for fingerprint in sorted(predecessors))
        write_file(self.path, _joined(certificates) + comments.encode(), mode=0o644)

    def key_pem(self) -> bytes:
        return _pem(self._key)

    def trusted(self) -> bytes:
        """Return the certificates in this CA's file as PEM, its own first. Any other content is left out."""
        return _joined(self._trusted)

    def sign(self, public_key: Any, principal: Principal, hosts: Sequence[str], validity: timedelta) -> bytes:
        """Return a certificate with its chain as PEM. Raises InvalidArgument if a host is invalid."""
        if len(hosts) > HOSTS_MAX:
            raise InvalidArgument(f"--host: must be given at most {HOSTS_MAX} times, got {len(hosts)}")
        _check_not_reserved("NAME", principal.name)
        names = [_general_name(host) for host in dict.fromkeys(hosts)]
        if principal.kind == MASTER:
            names.append(x509.DNSName(MASTER_HOST))
        names.append(x509.UniformResourceIdentifier(to_uri(principal, self._cluster)))
        if principal.bound_at_ms:
            origin = f"tiflow-joined:{principal.joined_with}:{principal.bound_at_ms}"
            names.append(x509.UniformResourceIdentifier(origin))
        subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, principal.name[:64])])
        usage = {key: key == "digital_signature" for key in _KEY_USAGES}
        uses = [ExtendedKeyUsageOID.CLIENT_AUTH]
        if hosts:  # without hosts, a server could pass its common name off as its host
            uses.append(ExtendedKeyUsageOID.SERVER_AUTH)
        builder = (
            _builder(subject, self.certificate.subject, public_key, validity, principal.issued_at_ms)
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(x509.KeyUsage(**usage), critical=True)
            .add_extension(x509.ExtendedKeyUsage(uses), critical=False)
            .add_extension(self._key_identifier(), critical=False)
            .add_extension(x509.SubjectAlternativeName(names), critical=False)
        )
        return _joined([builder.sign(self._key, hashes.SHA256()), *self.cross_certificates])

    def issue(self, directory: Path, stem: str, principal: Principal, hosts: Sequence[str], days: int) -> Paths:
        """Create a key and its certificate: STEM-key.pem and STEM.pem."""
        key, (target, key_target) = ec.generate_private_key(ec.SECP256R1()), _files(directory, stem)
        _write(target, self.sign(key.public_key(), principal, hosts, timedelta(days)), key_target, _pem(key))
        return Paths(str(self.path), str(target), str(key_target))

    def _key_identifier(self) -> x509.AuthorityKeyIdentifier:
        if known := _extension(self.certificate, x509.SubjectKeyIdentifier):  # other tools compute it differently
            return x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(known)
        return x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key())


def issue(
    directory: Path, principal: Principal, hosts: Sequence[str], days: int, cluster: str = DEFAULT_CLUSTER
) -> Paths:
    """Create a certificate in the directory of a CA. The files are named after the principal.

    Raises:
        InvalidArgument: A name is invalid.
        FailedPrecondition: The directory contains no CA.
    """
    for key, name in (("NAME", principal.name), ("--cluster", cluster)):
        if name in (CA, f"{CA}-key") or not re.fullmatch(_NAME, name):
            raise InvalidArgument(
                f"{key} = {show(name)}: must be 1 to 64 letters, digits, '.', '_' or '-'; 'ca' is reserved for the CA"
            )
    return Authority.in_directory(directory, cluster).issue(directory, principal.name, principal, hosts, days)


def public_key_of(key_path: Path) -> bytes:
    """Return the public part of a key as DER, creating the key if needed. Raises FailedPrecondition and OSError."""
    if not key_path.exists():
        write_file(key_path, _pem(ec.generate_private_key(ec.SECP256R1())))
    try:
        key = load_pem_private_key(key_path.read_bytes(), None)
    except (ValueError, TypeError):
        raise FailedPrecondition(f"{key_path}: is damaged; remove its directory, and join with a new token") from None
    return key.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)


def load_public_key(data: bytes) -> ec.EllipticCurvePublicKey:
    """Decode what `public_key_of` returns. Raises InvalidArgument."""
    with suppress(ValueError, UnsupportedAlgorithm):
        key = load_der_public_key(data)
        if isinstance(key, ec.EllipticCurvePublicKey) and key.curve.name == "secp256r1":
            return key
    raise InvalidArgument("public_key: must be a key of the curve P-256, as DER")


def prove_renewal(cert_path: Path, key_path: Path) -> bytes:
    """Return a certificate, followed by a signature made with its key.

    Unlike a handshake, this proves possession of the key even after the certificate has expired. Raises OSError, or
    InvalidArgument if the key is damaged.
    """
    pem = cert_path.read_bytes()
    with suppress(ValueError, TypeError):
        key = load_pem_private_key(key_path.read_bytes(), None)
        if isinstance(key, ec.EllipticCurvePrivateKey):
            return pem + b"\0" + key.sign(_RENEWAL_PREFIX + pem, ec.ECDSA(hashes.SHA256()))
    raise InvalidArgument(f"{key_path}: is damaged; remove its directory, and join with a new token")


def check_renewal(proof: bytes) -> bytes:
    """Return the certificate in a result of `prove_renewal`, without checking its issuer. Raises Unauthenticated."""
    pem, _, signature = proof.partition(b"\0")
    with suppress(ValueError, InvalidSignature, UnsupportedAlgorithm):
        key = x509.load_pem_x509_certificate(pem).public_key()
        if isinstance(key, ec.EllipticCurvePublicKey):
            key.verify(signature, _RENEWAL_PREFIX + pem, ec.ECDSA(hashes.SHA256()))
            return pem
    raise Unauthenticated("the request is not signed with the key of its certificate")


def principal_of(certificate: x509.Certificate) -> tuple[str, Principal] | None:
    """Return the cluster and the principal that a certificate names; None unless it has exactly one valid URI."""
    names = _extension(certificate, x509.SubjectAlternativeName) or ()
    uris = [name.value for name in names if isinstance(name, x509.UniformResourceIdentifier)]
    found = [one for one in map(from_uri, uris) if one is not None]
    if len(found) != 1:
        return None
    cluster, principal = found[0]
    mark, issued_at_ms = divmod(certificate.serial_number >> 80, 1 << 48)
    if mark != _SERIAL_MARK:
        issued_at_ms = int(certificate.not_valid_before_utc.timestamp()) * 1_000
    public_key = certificate.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    if joined := next(filter(None, map(_JOINED.fullmatch, uris)), None):
        principal = replace(principal, joined_with=joined[1], bound_at_ms=int(joined[2]))
    return cluster, replace(
        principal,
        proof="certificate",
        proof_id=f"{certificate.serial_number:x}",
        issued_at_ms=issued_at_ms,
        expires_at_ms=int(certificate.not_valid_after_utc.timestamp()) * 1_000,
        key_id=hashlib.sha256(public_key).hexdigest()[:32],
    )


def names_of(certificate: x509.Certificate) -> list[str]:
    """Return the host names and the IP addresses for which a certificate is valid."""
    names = _extension(certificate, x509.SubjectAlternativeName) or ()
    return [str(name.value) for name in names if isinstance(name, x509.DNSName | x509.IPAddress)]


def hosts_of(path: Path) -> list[str]:
    """Return the hosts for which the certificate in a file is valid."""
    return names_of(x509.load_pem_x509_certificate(path.read_bytes()))


def is_signed_by(pem: bytes, authorities_pem: bytes) -> bool:
    """Whether one of these CAs has signed a certificate. False if either is not valid PEM."""
    try:
        return is_signed(x509.load_pem_x509_certificates(pem), x509.load_pem_x509_certificates(authorities_pem))
    except ValueError:
        return False


def is_key_of(key_pem: bytes, pem: bytes) -> bool:
    """Whether a private key belongs to a certificate. False if either is not valid PEM."""
    try:
        key = load_pem_private_key(key_pem, None)
        certificate = x509.load_pem_x509_certificate(pem)
        return bool(key.public_key() == certificate.public_key())
    except (ValueError, TypeError, UnsupportedAlgorithm):
        return False


def is_revoked(principal: Principal, revoked_at_ms: int) -> bool:
    """Whether the latest revocation of a principal's name applies to its certificate.

    An issuer's clock may be ahead, so a certificate that tiflow issued counts as newer than the revocation only if
    the issuer knew about the revocation.
    """
    if principal.proof_id.startswith(f"{_SERIAL_MARK:x}"):
        return principal.issued_at_ms != revoked_at_ms + 1
    return principal.issued_at_ms <= revoked_at_ms


def common_name(certificate: x509.Certificate) -> str:
    return next((str(one.value) for one in certificate.subject.get_attributes_for_oid(NameOID.COMMON_NAME)), "")


def is_signed(chain: Sequence[x509.Certificate], authorities: Sequence[x509.Certificate]) -> bool:
    """Whether a CA has signed the first certificate, directly or through the intermediate ones that follow it."""
    current = chain[0]
    for issuer in chain[1:CHAIN_MAX]:
        is_ca = getattr(_extension(issuer, x509.BasicConstraints), "ca", False)
        if is_ca and not any(_issued(current, one) for one in authorities) and _issued(current, issuer):
            current = issuer
    return any(_issued(current, one) for one in authorities)


def _issued(certificate: x509.Certificate, authority: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(authority)
    except (ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm):
        return False
    return True


def _extension(certificate: x509.Certificate, kind: type[x509.ExtensionType]) -> Any:
    return next((one.value for one in certificate.extensions if isinstance(one.value, kind)), None)


_KEY_USAGES: Final = (
    "digital_signature",
    "content_commitment",
    "key_encipherment",
    "data_encipherment",
    "key_agreement",
    "key_cert_sign",
    "crl_sign",
    "encipher_only",
    "decipher_only",
)


def _builder(
    subject: x509.Name, issuer: x509.Name, public_key: Any, validity: timedelta, issued_at_ms: int = 0
) -> x509.CertificateBuilder:
    now = datetime.now(UTC)
    issued_at_ms = issued_at_ms or int(now.timestamp() * 1_000)
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(public_key)
        .serial_number((_SERIAL_MARK << 48 | issued_at_ms) << 80 | int.from_bytes(os.urandom(10)))
        .not_valid_before(VALID_FROM)
        .not_valid_after(now + validity)
    )


def _for_authority(builder: x509.CertificateBuilder, path_length: int) -> x509.CertificateBuilder:
    usage = {key: key in ("key_cert_sign", "crl_sign") for key in _KEY_USAGES}
    builder = builder.add_extension(x509.BasicConstraints(ca=True, path_length=path_length), critical=True)
    return builder.add_extension(x509.KeyUsage(**usage), critical=True)


def _joined(certificates: Sequence[x509.Certificate]) -> bytes:
    return b"".join(one.public_bytes(Encoding.PEM) for one in certificates)


def _general_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host.strip("[]")))
    except ValueError:
        pass
    if len(host) > 253 or not re.fullmatch(r"(\*\.)?[A-Za-z0-9_]([A-Za-z0-9_.-]*[A-Za-z0-9_])?", host):
        raise InvalidArgument(f"--host = {show(host)}: must be an IP address or a host name, without a port")
    _check_not_reserved("--host", host)
    return x509.DNSName(host)


def _check_not_reserved(key: str, name: str) -> None:
    if MASTER_HOST.partition(".")[2] in name.lower():
        raise InvalidArgument(f"{key} = {show(name)}: is reserved for masters; use another name")


def _files(directory: Path, name: str) -> tuple[Path, Path]:
    return directory / f"{name}.pem", directory / f"{name}-key.pem"


def _write(target: Path, pem: bytes, key_target: Path, key_pem: bytes) -> None:
    write_file(key_target, key_pem)
    write_file(target, pem, mode=0o644)


def _pem(key: ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey) -> bytes:
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
