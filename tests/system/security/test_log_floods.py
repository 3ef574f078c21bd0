"""Callers that are refused cannot fill the log of a master."""

import signal
import socket
import ssl
from contextlib import suppress

import grpc
import pytest

from tests.support.cluster import Cluster
from tests.support.ports import free_port
from tests.support.principals import named
from tiflow.base.addresses import parse_address
from tiflow.raft.wire import raft_pb2, raft_pb2_grpc
from tiflow.security import certificates
from tiflow.security.tls import Tls, open_channel


def send_garbage(address: str, context: ssl.SSLContext | None) -> None:
    host, port = parse_address(address, "address")
    with (
        socket.create_connection((host, port), timeout=30) as plain,
        suppress(OSError),
        context.wrap_socket(plain, server_hostname=host) if context else plain as connection,
    ):
        connection.sendall(b"\x1b[2J garbage\r\n\r\n" * 10)
        connection.recv(1_000)


def test_refused_callers_cause_a_few_short_lines():
    raft_port = free_port()
    patches = {"m1": f"import sys; sys.argv += ['--raft-port', '{raft_port}']"}
    with Cluster(masters=3, executors=0, tls=True, patches=patches) as cluster:
        anonymous = ssl.create_default_context(cafile=cluster.tls.ca_path)
        master = Tls(*certificates.issue(cluster.certificates, named("m9"), ["127.0.0.1"], days=1))
        with open_channel(cluster.addresses["m1"], master, []) as channel:
            for number in range(30):
                hello = raft_pb2.Hello(protocol=1, name=f"\x1b[2J{number}" + "A" * 60_000)
                with pytest.raises(grpc.RpcError):
                    list(raft_pb2_grpc.RaftStub(channel).Stream(iter([raft_pb2.Batch(hello=hello)]), timeout=30))
                for address in (cluster.addresses["m1"], cluster.http_addresses["m1"], f"127.0.0.1:{raft_port}"):
                    send_garbage(address, None)
                    send_garbage(address, anonymous)
        cluster.kill("m1", signal.SIGTERM)
        logged = "\n".join(line for line in cluster.log("m1").splitlines() if " info " not in line)

    assert len(logged) < 6_000, logged[:6_000]
    assert logged.count("raft_peer_refused") in (1, 2)  # a slow machine may need more than a minute
    assert logged.count("uvicorn") <= 2
    assert "\x1b" not in logged
