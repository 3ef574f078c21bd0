"""A master renews its gRPC connections, so that idle ones cannot fill its port for good."""

import socket
from collections.abc import Callable
from contextlib import ExitStack, suppress

from tests.support.calls import start_command
from tests.support.cluster import EARLY, Cluster, eventually

#: the master has room for 30 gRPC connections, and renews them after a second
PATCH = f"""{EARLY}
from tiflow.daemon import connections
connections.FILES_MAX = connections.FILES_RESERVED + 40
connections.GRPC_AGE_S = 1.0
"""
#: the preface of HTTP/2, an empty SETTINGS frame, and the acknowledgment of the server's settings
HANDSHAKE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes.fromhex("000000040000000000 000000040100000000")


def receive_until_closed(connection: socket.socket) -> bytes:
    received = b""
    with suppress(ConnectionError):
        while data := connection.recv(1 << 16):
            received += data
    return received


def test_idle_connections_are_closed_and_sessions_continue(new_cluster: Callable[..., Cluster]):
    cluster = new_cluster(masters=1, executors=1, patches={"m1": PATCH})
    host, port = cluster.addresses["m1"].split(":")
    sessions = eventually(lambda: cluster.log("m1").count("session_opened"))

    with ExitStack() as stack:
        idle = []
        for _ in range(60):
            with suppress(ConnectionError):
                connection = stack.enter_context(socket.create_connection((host, int(port)), timeout=120))
                connection.sendall(HANDSHAKE)
                idle.append(connection)
        accepted = [connection for connection in idle if receive_until_closed(connection)]

        assert 0 < len(accepted) <= 30
        assert start_command(cluster.client(), ["true"]).wait().state == "succeeded"
    assert cluster.log("m1").count("session_opened") == sessions
