"""Warns before the certificate of a process, or its CA, expires."""

import asyncio
from datetime import UTC, datetime
from typing import TYPE_CHECKING

import structlog

from tiflow.security.tls import Tls

if TYPE_CHECKING:  # an executor without an HTTP port does not import prometheus-client
    from tiflow.daemon.metrics import MetricsPage

CHECK_S = 600.0

log = structlog.get_logger()


def write_metrics(page: "MetricsPage", tls: Tls | None) -> None:
    until_s, is_soon = 0.0, False
    if tls is not None:
        until_s, is_soon = tls.valid_until_s(), tls.expires_soon()
    page.gauge("tiflow_certificate_expiry_timestamp_seconds", "End of the certificate or its CA; 0: no TLS", until_s)
    page.gauge("tiflow_certificate_expires_soon", "1 if its renewal is overdue", is_soon)


async def warn(tls: Tls | None) -> None:
    """Log warnings until canceled."""
    while True:
        try:
            if tls and tls.expires_soon():
                at = f"{datetime.fromtimestamp(tls.valid_until_s(), UTC):%Y-%m-%d %H:%M} UTC"
                log.warning("certificate_expires_soon", at=at, cert_path=tls.cert_path, ca_path=tls.ca_path)
        except Exception:  # a missing warning must not stop the process
            log.exception("metrics_failed", throttle="metrics")
        await asyncio.sleep(CHECK_S)
