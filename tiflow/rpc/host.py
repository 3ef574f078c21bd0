"""What a master, an executor or a client reports about its own process and machine."""

import os
import platform
import sys
from contextlib import suppress
from typing import Any

from tiflow import __version__
from tiflow.security.tls import Tls
from tiflow.views.diagnosis import HostInfo

TRUSTED_MAX = 32  #: maximum number of fingerprints in a reply, because its size is limited


def host_info(tls: Tls | None, data_dir: str = "", **more: Any) -> HostInfo:
    """Return the fields that every kind of process reports, plus the fields in `more`."""
    found: dict[str, Any] = {}
    with suppress(OSError):
        found["files_open"] = os.stat("/proc/self/fd").st_size or len(os.listdir("/proc/self/fd"))
    if sys.platform != "win32":
        import resource

        found["files_max"] = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
        with suppress(OSError):
            disk = os.statvfs(data_dir)
            found["disk_free_bytes"] = disk.f_bavail * disk.f_frsize
    if tls is not None:
        with suppress(ModuleNotFoundError):  # tiflow-client cannot read certificates
            found["certificate_end_ms"] = int(tls.valid_until_s() * 1_000)
            found["certificate_is_due"] = tls.expires_soon()
        if tls.cert_path:
            found["authority"] = tls.authority_digest()
        found["trusted"] = tls.trusted()[:TRUSTED_MAX]
    kernel = f"{platform.system()} {platform.release()} {platform.machine()}"
    return HostInfo(version=__version__, python=sys.version.split()[0], kernel=kernel, **found | more)
