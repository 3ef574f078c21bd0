"""Warns before the certificate of a process, or its CA, expires."""

import asyncio
import math
import time
from collections.abc import Callable
from datetime import UTC, datetime
from typing import TYPE_CHECKING

import structlog

from tiflow.security.tls import Tls

if TYPE_CHECKING:  # an executor without an HTTP port does not import prometheus-client
    from tiflow.daemon.metrics import MetricsPage

CHECK_S = 30.0  #: `tiflow status` must stop warning soon after a renewal
LOG_S = 600.0

log = structlog.get_logger()


def write_metrics(page: "MetricsPage", tls: Tls | None) -> None:
    until_s, is_soon = 0.0, False
    if tls is not None:
        until_s, is_soon = tls.valid_until_s(), tls.expires_soon()
    page.gauge("tiflow_certificate_expiry_timestamp_seconds", "End of the certificate or its CA; 0: no TLS", until_s)
    page.gauge("tiflow_certificate_expires_soon", "1 if its renewal is overdue", is_soon)


def due_ms(tls: Tls | None) -> int | None:
    """Return the Unix time at which the certificate or its CA expires, if the renewal is overdue."""
    if tls is None or not tls.expires_soon():
        return None
    return int(tls.valid_until_s() * 1_000)


async def warn(tls: Tls | None, on_check: Callable[[int | None], None] = lambda _: None) -> None:
    """Log warnings until canceled. `on_check` receives each result of `due_ms`."""
    log_at_s = -math.inf
    while True:
        try:
            at_ms = due_ms(tls)
            on_check(at_ms)
            if tls and at_ms and time.monotonic() >= log_at_s:
                log_at_s = time.monotonic() + LOG_S
                at = f"{datetime.fromtimestamp(at_ms / 1_000, UTC):%Y-%m-%d %H:%M} UTC"
                log.warning("certificate_expires_soon", at=at, cert_path=tls.cert_path, ca_path=tls.ca_path)
        except Exception:  # a missing warning must not stop the process
            log.exception("metrics_failed", throttle="metrics")
        await asyncio.sleep(CHECK_S)
