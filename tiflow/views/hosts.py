"""What processes report about themselves, for bug reports and the rotation of keys. The rules of `views` apply."""

from typing import Any

from msgspec import Struct


class HostInfo(Struct, frozen=True, omit_defaults=True):
    """What a process reports about itself and its machine."""

    name: str = ""
    address: str = ""
    error: str = ""  #: why the process did not answer
    version: str = ""
    python: str = ""
    kernel: str = ""
    authority: str = ""  #: fingerprint of the CA that signed the process's certificate
    trusted: tuple[str, ...] = ()  #: fingerprints of the CAs that the process trusts
    secret_keys: tuple[str, ...] = ()  #: ids of the keys with which a master can decrypt secrets
    settings: dict[str, Any] | None = None  #: without secrets; only for administrators
    log: str | None = None  #: last lines of the process's log; only for administrators
