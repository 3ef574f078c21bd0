"""The table `[security]` of the settings. The files that it names are checked when they are loaded."""

import os
from collections.abc import Mapping, Sequence
from typing import Annotated

from msgspec import Meta, Struct

from tiflow.base.addresses import is_loopback, parse_address
from tiflow.base.toml import Where
from tiflow.config.units import Duration, SettingRange
from tiflow.errors import InvalidArgument
from tiflow.security.files import check_trusted
from tiflow.security.principal import JOIN, METRICS, ROLES, check_role
from tiflow.spec.rules import check_id

OWN_TLS = "tls"  #: in a data directory: the keys and certificates that a process has created or received


class SecurityConfig(Struct, frozen=True, kw_only=True, rename="kebab", forbid_unknown_fields=True):
    ca_path: str = ""  #: PEM file of the trusted CA; enables TLS on all ports
    cert_path: str = ""  #: PEM file of the certificate of this process, with intermediate certificates
    key_path: str = ""  #: PEM file of the private key
    #: common names of the certificates to accept; empty: every certificate that the CA has signed
    cert_allowed_cn: tuple[str, ...] = ()
    insecure: bool = False  #: whether every caller may do anything, without TLS; logged as a warning
    #: whether masters and executors join without a token in the first hour of a new cluster; for demonstrations
    open_join: bool = False

    def private_files(self) -> list[tuple[str, str]]:
        """Return the key and the path of each setting that names a file with a credential. Paths may be empty."""
        return [("key-path", self.key_path)]

    def check_owners(self) -> None:
        """Raise FailedPrecondition if another user could have planted one of the files."""
        for key, path in (("ca-path", self.ca_path), ("cert-path", self.cert_path), *self.private_files()):
            if path:
                check_trusted(path, key)


class TokenConfig(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A token that a deployment creates before its cluster runs."""

    name: str  #: for the role join, a pattern of executor names in which `*` matches any text, and `#` a number
    role: str
    file: str
    projects: tuple[str, ...] = ()


class MasterSecurity(SecurityConfig, frozen=True, kw_only=True):
    ca_key_path: str = ""  #: the CA's private key, with which a master signs its own and executors' certificates
    tokens: tuple[TokenConfig, ...] = ()
    #: default memory quota of each project except `default`, as a fraction of `metadata.memory-max`
    project_share: float = 0.125
    #: validity of the certificates of executors that have joined with a token
    executor_cert_ttl: Annotated[Duration, SettingRange("1s", "366d")] = Duration("24h")

    def private_files(self) -> list[tuple[str, str]]:
        tokens = [("security.tokens.file", token.file) for token in self.tokens]
        return [*super().private_files(), ("ca-key-path", self.ca_key_path), *tokens]

    @property
    def opens_join(self) -> bool:
        """Whether `open_join` has an effect. It needs masters that sign certificates."""
        signs = self.ca_key_path or not self.ca_path
        return bool(self.open_join and signs and not self.insecure)


class ExecutorSecurity(SecurityConfig, frozen=True, kw_only=True):
    #: file with the join token that lets this executor obtain a certificate; "": join-token in the data directory
    token_file: str = ""

    def private_files(self) -> list[tuple[str, str]]:
        return [*super().private_files(), ("token-file", self.token_file)]


class SecretsConfig(Struct, frozen=True, kw_only=True, rename="kebab", forbid_unknown_fields=True):
    #: absolute patterns of the files that jobs may name as secrets; {project} is the project of the job
    files: tuple[Annotated[str, Meta(pattern="^/")], ...] = ()


def has_own_authority(data_dir: str) -> bool:
    """Whether a master has a CA and its key in its data directory."""
    return all(os.path.exists(f"{data_dir}/{OWN_TLS}/{name}") for name in ("ca.pem", "ca-key.pem"))


def check_master_security(
    security: MasterSecurity, data_dir: str, addresses: Mapping[str, str], peers: Sequence[str], where: Where
) -> None:
    signs = {"ca-key-path": security.ca_key_path} if security.ca_key_path else {}
    own = _own_files(security) if security.cert_path or security.key_path or not signs else {}
    _check_files(security, {"ca-path": security.ca_path, **signs, **own}, where)
    # a single master creates its own CA
    if len(peers) > 1 and not (security.opens_join or has_own_authority(data_dir)):
        remedy = "run `tiflow cert ca DIR` once, and copy its files to each master (--ca-path, --ca-key-path)"
        for named in (addresses, *({"raft.peers": peer} for peer in peers)):
            _check_local(security, named, remedy, where)
    if not 0 < security.project_share <= 1:
        raise InvalidArgument(
            f"{where('security.project-share')} = {security.project_share:g}: must be above 0 and at most 1"
        )
    for token in security.tokens:
        try:
            check_id("name", token.name.replace("*", "x").replace("#", "0") if token.role == JOIN else token.name)
            check_role(token.role, token.projects, (*ROLES, METRICS, JOIN))
        except InvalidArgument as error:
            raise InvalidArgument(f"{where('security.tokens')}: {error}") from None


def check_executor_security(security: ExecutorSecurity, where: Where) -> None:
    if not (security.cert_path or security.key_path or security.insecure):
        return
    if security.token_file:
        raise InvalidArgument(
            f"{where('security.token-file')} = {security.token_file}: conflicts with cert-path, key-path and "
            "insecure; remove one or the other"
        )
    _check_files(security, {"ca-path": security.ca_path, **_own_files(security)}, where)


def _own_files(security: SecurityConfig) -> dict[str, str]:
    return {"cert-path": security.cert_path, "key-path": security.key_path}


def _check_files(security: SecurityConfig, paths: Mapping[str, str], where: Where) -> None:
    given = [key for key, path in paths.items() if path]
    missing = [key for key, path in paths.items() if not path]
    if given and missing:
        raise InvalidArgument(
            f"{where(f'security.{given[0]}')} is set, but not {' and '.join(missing)}: TLS needs all of them; "
            "`tiflow cert --help` shows how to create them"
        )
    if given and security.insecure:
        raise InvalidArgument(
            f"{where('security.insecure')} = true: conflicts with {where('security.ca-path')} = {security.ca_path}; "
            "remove one of them"
        )
    if security.cert_allowed_cn and not given:
        raise InvalidArgument(
            f"{where('security.cert-allowed-cn')} = {', '.join(security.cert_allowed_cn)}: needs ca-path, cert-path "
            "and key-path; set them, or remove it"
        )


def _check_local(security: SecurityConfig, addresses: Mapping[str, str], remedy: str, where: Where) -> None:
    for key, address in addresses.items():
        if address and not (security.ca_path or security.insecure or is_loopback(parse_address(address, key)[0])):
            raise InvalidArgument(
                f"{where(key)} = {address}: is reachable from other machines, which needs TLS; {remedy}; or, for a "
                "trial in a trusted network, add --insecure"
            )
