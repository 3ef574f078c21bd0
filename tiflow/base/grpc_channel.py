"""Creates every gRPC channel of tiflow, so that all channels have the same base options. The linter enforces this."""

from collections.abc import Sequence
from typing import Any

import grpc
import grpc.aio

BASE_OPTIONS = (
    # gRPC would use the proxy in grpc_proxy, https_proxy or http_proxy. Machines set these variables to reach the
    # internet, and such a proxy usually cannot reach the cluster.
    ("grpc.enable_http_proxy", 0),
)


def new_channel(
    address: str, credentials: grpc.ChannelCredentials | None, options: Sequence[tuple[str, Any]], *, aio: bool
) -> Any:
    """Return a channel for an event loop (`aio`) or for threads. Without credentials, it does not use TLS."""
    options = [*BASE_OPTIONS, *options]
    if aio and credentials is None:
        return grpc.aio.insecure_channel(address, options)
    if aio:
        return grpc.aio.secure_channel(address, credentials, options)
    if credentials is None:
        return grpc.insecure_channel(address, options)
    return grpc.secure_channel(address, credentials, options)
