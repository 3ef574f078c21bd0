"""gRPC channels between masters."""

from typing import Final

import grpc

from tiflow.base.grpc_channel import new_channel
from tiflow.raft.api import Security
from tiflow.raft.network.direct import MESSAGE_BYTES_MAX

CHANNEL_OPTIONS: Final = [
    ("grpc.max_send_message_length", MESSAGE_BYTES_MAX),
    ("grpc.max_receive_message_length", MESSAGE_BYTES_MAX),
    ("grpc.use_local_subchannel_pool", 1),  # otherwise a new channel would share the backoff of the failed connection
    ("grpc.initial_reconnect_backoff_ms", 50),
    ("grpc.max_reconnect_backoff_ms", 500),
]


def open_channel(address: str, security: Security | None, connect_timeout_s: float) -> grpc.aio.Channel:
    """Return a new channel, which resolves the name in `address` again."""
    # despite its name, this option is the connect timeout, which includes the TLS and HTTP/2 handshakes
    options: list[tuple[str, int | str]] = [
        *CHANNEL_OPTIONS,
        ("grpc.min_reconnect_backoff_ms", round(connect_timeout_s * 1000)),
    ]
    options += security.channel_options(address) if security else []
    credentials = security.channel_credentials() if security else None
    return new_channel(address, credentials, options, aio=True)
