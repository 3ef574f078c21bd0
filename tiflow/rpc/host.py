"""What a master, an executor or a client reports about its own process and machine."""

import platform
import sys
from typing import Any

from tiflow import __version__
from tiflow.security.tls import Tls
from tiflow.views.hosts import HostInfo

TRUSTED_MAX = 32  #: maximum number of fingerprints in a reply, because its size is limited


def host_info(tls: Tls | None, **more: Any) -> HostInfo:
    """Return the fields that every kind of process reports, plus the fields in `more`."""
    found: dict[str, Any] = {}
    if tls is not None:
        if tls.cert_path:
            found["authority"] = tls.authority_digest()
        found["trusted"] = tls.trusted()[:TRUSTED_MAX]
    kernel = f"{platform.system()} {platform.release()} {platform.machine()}"
    return HostInfo(version=__version__, python=sys.version.split()[0], kernel=kernel, **found | more)
