"""The connection of a client behaves the same with a poll object and, as on Windows, without one."""

import select
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from tiflow.rpc.wire import Wire

Ends = tuple[Wire, socket.socket]


@pytest.fixture(params=["poll", "timeouts"])
def ends(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[Ends]:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        with monkeypatch.context() as patch:
            if request.param == "timeouts":
                patch.delattr(select, "poll")
            wire = Wire(f"127.0.0.1:{listener.getsockname()[1]}", 60)
        with wire.socket, listener.accept()[0] as server:
            yield wire, server


def test_a_read_keeps_its_time_limit_after_a_write_that_had_to_wait(ends: Ends):
    wire, server = ends
    data = bytes(range(256)) * (1 << 15)
    with ThreadPoolExecutor(1) as threads:
        received = threads.submit(server.recv, len(data), socket.MSG_WAITALL)
        wire.write(data)
    assert received.result() == data

    with pytest.raises(BlockingIOError):
        wire.read(0)
    with pytest.raises(TimeoutError):
        wire.read(0.001)
    server.sendall(b"!")
    assert wire.read(30 * 86_400) == b"!"


def test_a_closed_connection_is_not_quiet(ends: Ends):
    wire, server = ends

    server.close()
    with pytest.raises(ConnectionError):
        wire.read(60)
    assert not wire.is_quiet()

    wire.socket.close()
    with socket.create_server(("127.0.0.1", 0)):  # it takes the number of the closed socket
        assert not wire.is_quiet()
        with pytest.raises(OSError, match="Bad file descriptor"):
            wire.read(60)
