"""The gRPC options of channels and servers."""

from collections.abc import Iterable
from typing import TypeAlias

Option: TypeAlias = tuple[str, int]

MESSAGE_BYTES_MAX = 16 << 20
#: names an address that `tiflow dev` has reserved for its child, which must then bind it with SO_REUSEPORT
RESERVED_ADDRESS = "TIFLOW_RESERVED_ADDRESS"
#: set for the processes of `tiflow dev`, where all projects belong to one person and may share a user
DEV_CLUSTER = "TIFLOW_DEV_CLUSTER"

CHANNEL_OPTIONS = (
    ("grpc.max_receive_message_length", MESSAGE_BYTES_MAX),
    ("grpc.max_send_message_length", MESSAGE_BYTES_MAX),
    ("grpc.initial_reconnect_backoff_ms", 50),
    ("grpc.max_reconnect_backoff_ms", 500),
    ("grpc.min_reconnect_backoff_ms", 2_000),  # despite its name, the time limit of a connection attempt
    ("grpc.dns_min_time_between_resolutions_ms", 1_000),  # finds a moved pod sooner (default: 30 s)
    # Firewalls drop idle connections silently. Pings prevent that, and detect a dead connection within 9 s, which is
    # before a call fails.
    ("grpc.keepalive_time_ms", 5_000),
    ("grpc.keepalive_timeout_ms", 4_000),
    ("grpc.http2.ping_timeout_ms", 4_000),
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.http2.max_pings_without_data", 0),  # unlimited
)
#: options for all servers. By default, a server would close the connections of clients that ping as often as above
SERVER_OPTIONS = (
    ("grpc.so_reuseport", 0),  # a second process on the port must fail, not share it
    # After this many new calls (default: 32), gRPC continues in its thread pool, where a flood starves the other
    # connections. Without that, connections take turns after each read.
    ("grpc.http2.max_requests_per_read", 10_000),
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.http2.min_ping_interval_without_data_ms", 1_000),
)


def channel_options(changes: Iterable[Option] = ()) -> list[Option]:
    """Return the options for a channel that needs `changes` to the defaults."""
    return list((dict(CHANNEL_OPTIONS) | dict(changes)).items())
