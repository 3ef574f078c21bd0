"""What processes report about their machines, and what `tiflow doctor` concludes. The rules of `views` apply."""

from typing import Any, Final

from msgspec import Struct

from tiflow.spec.model import Millis

STATUSES: Final = ("fail", "warn", "unknown", "ok")  #: the worst first
FAIL, WARN, UNKNOWN, OK = STATUSES
NO_MEMORY_CONTROLLER: Final = "the memory controller is missing"
HISTORIES_MAX: Final = 20


class HostInfo(Struct, frozen=True, omit_defaults=True):
    """What a process knows about itself and its machine. None: it does not know, or does not use it."""

    name: str = ""
    address: str = ""
    error: str = ""  #: why it has not answered
    version: str = ""
    python: str = ""
    kernel: str = ""
    files_open: int | None = None
    files_max: int | None = None
    disk_free_bytes: int | None = None
    disk_reserve_bytes: int = 0
    fsync_ms: float | None = None  #: 99 % of the syncs took at most this long
    cgroups: str | None = None  #: "on", "off" by its settings, or why tasks have no cgroups
    certificate_end_ms: Millis | None = None  #: of its certificate or its CA
    certificate_is_due: bool = False  #: whether the renewal is overdue
    authority: str = ""  #: fingerprint of the CA that has signed its certificate
    trusted: tuple[str, ...] = ()  #: fingerprints of the CAs that it trusts
    secret_keys: tuple[str, ...] = ()  #: ids of the keys for secrets that a master has
    set_aside: tuple[str, ...] = ()  #: ids of up to HISTORIES_MAX other histories whose data is in its data directory
    settings: dict[str, Any] | None = None  #: without secrets; only for administrators
    log: str | None = None  #: the end of its own log; only for administrators


class Finding(Struct, frozen=True):
    """The result of one check, for all processes that have the same result."""

    #: connection, credentials, quorum, peers, executors, metadata, backup, versions, security, clock, disk, fsync,
    #: certificate, open-files, cgroups, set-aside, ports or machines
    check: str
    status: str  #: ok, warn, fail or unknown
    kind: str  #: cluster, master, executor, client, or machine (the one on which the check runs)
    names: tuple[str, ...]  #: of the masters or executors, the worst first
    message: str  #: what was found; of measured values, the worst
    remedy: str = ""  #: what to do; "" if there is nothing to do


class Diagnosis(Struct, frozen=True):
    """The result of `client.admin.diagnose`."""

    healthy: bool  #: whether no check has failed
    findings: tuple[Finding, ...]  #: the worst first
    missing: tuple[str, ...] = ()  #: what the bundle lacks, and why
