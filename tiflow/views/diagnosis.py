"""What processes report about their machines, and what `tiflow doctor` concludes. The rules of `views` apply."""

from typing import Any, Final

from msgspec import Struct

from tiflow.spec.model import Millis

STATUSES: Final = ("fail", "warn", "unknown", "ok")  #: the worst first
FAIL, WARN, UNKNOWN, OK = STATUSES
NO_MEMORY_CONTROLLER: Final = "the memory controller is missing"
HISTORIES_MAX: Final = 20


class HostInfo(Struct, frozen=True, omit_defaults=True):
    """What a process reports about itself and its machine. None means that a value is unknown or does not apply."""

    name: str = ""
    address: str = ""
    error: str = ""  #: why the process did not answer
    version: str = ""
    python: str = ""
    kernel: str = ""
    files_open: int | None = None
    files_max: int | None = None
    disk_free_bytes: int | None = None
    disk_reserve_bytes: int = 0
    fsync_ms: float | None = None  #: 99th percentile of the duration of fsync
    cgroups: str | None = None  #: "on", "off" if disabled in the settings, or the reason why tasks have no cgroups
    certificate_end_ms: Millis | None = None  #: expiry time of the process's certificate or of its CA
    certificate_is_due: bool = False  #: whether the renewal is overdue
    authority: str = ""  #: fingerprint of the CA that signed the process's certificate
    trusted: tuple[str, ...] = ()  #: fingerprints of the CAs that the process trusts
    secret_keys: tuple[str, ...] = ()  #: ids of the keys with which a master can decrypt secrets
    set_aside: tuple[str, ...] = ()  #: ids of up to HISTORIES_MAX other histories whose data is in its data directory
    settings: dict[str, Any] | None = None  #: without secrets; only for administrators
    log: str | None = None  #: last lines of the process's log; only for administrators


class Finding(Struct, frozen=True):
    """The result of one diagnostic check. Processes with the same result share one finding."""

    #: name of the check: "connection", "credentials", "quorum", "peers", "executors", "metadata", "backup",
    #: "versions", "security", "clock", "disk", "fsync", "certificate", "open-files", "cgroups", "set-aside", "ports"
    #: or "machines"
    check: str
    status: str  #: one of "ok", "warn", "fail" or "unknown"
    kind: str  #: what was checked: "cluster", "master", "executor", "client", or "machine" for the local machine
    names: tuple[str, ...]  #: names of the affected masters or executors, worst first
    message: str  #: what was found; for measurements, the worst value
    remedy: str = ""  #: what to do; "" if there is nothing to do


class Diagnosis(Struct, frozen=True):
    """The result of `client.admin.diagnose`."""

    healthy: bool  #: whether no check has failed
    findings: tuple[Finding, ...]  #: results of the checks, worst first
    missing: tuple[str, ...] = ()  #: what is missing from the support bundle, and why
