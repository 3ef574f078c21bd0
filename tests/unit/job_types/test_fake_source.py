"""Tests of the source of `fake` jobs and its client, with real HTTP on loopback."""

import asyncio
import http.client
import json
import socket
import subprocess
import sys
import threading
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, closing
from typing import Any

import pytest

from tiflow.job_types.fake import source as source_module
from tiflow.job_types.fake.protocol import PAGE, VALUE_BYTES_MAX
from tiflow.job_types.fake.source import Source, SourceServer
from tiflow.job_types.fake.watch import SourceRejected, SourceUnavailable, changes

LOOPBACK = "127.0.0.1"


@pytest.fixture
def server() -> Iterator[SourceServer]:
    with SourceServer((LOOPBACK, 0)) as server:
        yield server


def address(server: SourceServer) -> tuple[str, int]:
    return LOOPBACK, server.server_address[1]


def ask(server: SourceServer, method: str, path: str, body: bytes | None = None) -> tuple[int, Any]:
    with closing(http.client.HTTPConnection(*address(server), timeout=10)) as connection:
        connection.request(method, path, body)
        response = connection.getresponse()
        return response.status, json.loads(response.read())


def test_each_change_has_its_own_revision_and_each_key_its_own_history(server: SourceServer):
    assert ask(server, "PUT", "/keys/a", b"one") == (200, {"revision": 1})
    assert ask(server, "PUT", "/keys/b", b"two") == (200, {"revision": 2})
    assert ask(server, "PUT", "/keys/a", "drei€".encode()) == (200, {"revision": 3})

    assert ask(server, "GET", "/keys/a") == (200, {"events": [[1, "one"], [3, "drei€"]]})
    assert ask(server, "GET", "/keys/a?after=1") == (200, {"events": [[3, "drei€"]]})
    assert ask(server, "GET", "/keys/b?after=2") == (200, {"events": []})
    assert ask(server, "GET", "/keys/unknown") == (200, {"events": []})
    assert ask(server, "GET", "/counts") == (
        200,
        {"a": {"count": 2, "revision": 3, "value": "drei€"}, "b": {"count": 1, "revision": 2, "value": "two"}},
    )


def test_forgotten_changes_still_count_but_cannot_be_read(server: SourceServer):
    for key in "aabab":
        server.source.put(key, f"{key}x")
    before = server.source.counts()

    assert ask(server, "DELETE", "/keys/a?through=4") == (200, {})
    assert ask(server, "DELETE", "/keys/unknown?through=4") == (200, {})
    assert ask(server, "DELETE", "/keys/b?through=4") == (200, {})

    assert server.source.counts() == before
    assert ask(server, "GET", "/keys/a?after=2") == (200, {"events": [[4, "ax"]]})
    assert ask(server, "GET", "/keys/b?after=3") == (200, {"events": [[5, "bx"]]})
    for path in "/keys/a?after=1", "/keys/a", "/keys/b?after=2":
        status, answer = ask(server, "GET", path)
        assert (status, "are forgotten" in answer["message"]) == (409, True)
    server.source.put("a", "more")
    assert ask(server, "DELETE", "/keys/a?through=99") == (200, {})
    assert ask(server, "GET", "/keys/a?after=4") == (200, {"events": [[6, "more"]]})
    assert server.source.counts()["a"] == {"count": 4, "revision": 6, "value": "more"}


def test_a_connection_serves_many_requests(server: SourceServer):
    with closing(http.client.HTTPConnection(*address(server), timeout=10)) as connection:
        for number in range(1, 4):
            connection.request("PUT", "/keys/a", b"x")
            assert json.loads(connection.getresponse().read()) == {"revision": number}


@pytest.mark.parametrize(
    ("method", "path", "body", "status", "text"),
    [
        ("GET", "/", None, 404, "/counts or /keys/KEY"),
        ("GET", "/keys/", None, 404, "/keys/KEY"),
        ("GET", "/keys/a%20b", None, 404, "/keys/KEY"),
        ("GET", "/keys/" + "k" * 129, None, 404, "/keys/KEY"),
        ("PUT", "/counts", b"x", 404, "/keys/KEY"),
        ("GET", "/keys/a?after=-1", None, 400, "after = '-1': must be a number"),
        ("GET", "/keys/a?after=1e9", None, 400, "after = '1e9'"),
        ("GET", "/keys/a?wait=31", None, 400, "wait = '31': must be a number between 0 and 30"),
        ("GET", "/keys/a?after=1", None, 409, "was restarted"),
        ("DELETE", "/counts", None, 404, "/keys/KEY"),
        ("DELETE", "/keys/a?through=x", None, 400, "through = 'x'"),
        ("PUT", "/keys/a", b"x" * (VALUE_BYTES_MAX + 1), 413, "at most 1024"),
        ("PUT", "/keys/a", b"\xff", 400, "not UTF-8"),
    ],
)
def test_invalid_requests_are_rejected_with_a_reason(
    server: SourceServer, method: str, path: str, body: bytes | None, status: int, text: str
):
    got, answer = ask(server, method, path, body)

    assert (got, text in answer["message"]) == (status, True), answer
    assert server.source.counts() == {}


def test_an_unread_body_is_not_parsed_as_a_request(server: SourceServer):
    with closing(socket.create_connection(address(server), timeout=10)) as sock:
        smuggled = b"PUT /keys/b HTTP/1.1\r\ncontent-length: 0\r\n\r\n"
        sock.sendall(b"PUT /nowhere HTTP/1.1\r\ncontent-length: %d\r\n\r\n" % len(smuggled) + smuggled)
        answer = b""
        while more := sock.recv(4096):
            answer += more
    assert answer.startswith(b"HTTP/1.1 404 ")
    assert answer.count(b"HTTP/1.1") == 1
    assert server.source.counts() == {}


def test_an_incomplete_value_is_rejected(server: SourceServer):
    with closing(socket.create_connection(address(server), timeout=10)) as sock:
        sock.sendall(b"PUT /keys/a HTTP/1.1\r\ncontent-length: 10\r\n\r\nhalf")
        sock.shutdown(socket.SHUT_WR)
        assert sock.recv(4096).startswith(b"HTTP/1.1 400 ")
    assert server.source.counts() == {}


def test_a_full_source_accepts_changes_again_after_old_ones_are_forgotten(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(source_module, "KEYS_MAX", 2)
    monkeypatch.setattr(source_module, "EVENTS_MAX", 3)
    source = Source()
    source.put("a", "1"), source.put("b", "1")

    with pytest.raises(source_module.BadRequest, match="full"):
        source.put("c", "1")
    source.put("a", "2")
    with pytest.raises(source_module.BadRequest, match="full"):
        source.put("a", "3")
    source.forget("a", 3)
    source.put("a", "3")
    with pytest.raises(source_module.BadRequest, match="full"):
        source.put("a", "4")
    source.drop(["a", "unknown"])
    source.put("c", "1")
    assert {key: one["count"] for key, one in source.counts().items()} == {"b": 1, "c": 1}


def test_connections_above_the_limit_are_closed(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(source_module, "CONNECTIONS_MAX", 2)
    with SourceServer((LOOPBACK, 0)) as server:
        idle = [socket.create_connection(address(server), timeout=10) for _ in range(2)]
        with closing(socket.create_connection(address(server), timeout=10)) as refused:
            assert refused.recv(1) == b""
        idle[0].close()
        deadline = time.monotonic() + 10
        while True:  # the server notices the closed connection after a moment
            try:
                assert ask(server, "PUT", "/keys/a", b"x")[0] == 200
                break
            except (OSError, http.client.HTTPException):
                assert time.monotonic() < deadline
        idle[1].close()


async def test_changes_are_returned_at_once_and_in_pages(server: SourceServer):
    for number in range(PAGE + 5):
        server.source.put("a", f"{number}")

    first = await changes(address(server), "a", 0, 5)
    rest = await changes(address(server), "a", first[-1][0], 5)

    assert [value for _, value in first + rest] == [f"{number}" for number in range(PAGE + 5)]
    assert len(first) == PAGE


async def test_the_longest_values_fit_into_a_response(server: SourceServer):
    value = "\x01" * VALUE_BYTES_MAX  # JSON needs six bytes for each
    for _ in range(PAGE):
        server.source.put("a", value)

    got = await changes(address(server), "a", 0, 1)

    assert got == [(number + 1, value) for number in range(PAGE)]


async def test_a_request_waits_for_changes_of_its_own_key(server: SourceServer):
    asking = asyncio.create_task(changes(address(server), "a", 0, 20))
    server.source.put("b", "not this")
    done, _ = await asyncio.wait((asking,), timeout=0.2)
    assert not done

    server.source.put("a", "this")

    assert await asking == [(2, "this")]


async def test_a_request_returns_nothing_if_there_is_no_change_in_time(server: SourceServer):
    assert await changes(address(server), "a", 0, 0.05) == []


async def test_a_restarted_source_rejects_old_revisions(server: SourceServer):
    server.source.put("a", "x")

    with pytest.raises(SourceRejected, match=r"409 .*the newest revision is 1; this source was restarted"):
        await changes(address(server), "a", 2, 0)


@asynccontextmanager
async def answering(answer: bytes) -> AsyncIterator[tuple[str, int]]:
    """A server that sends `answer` to each client and closes the connection."""

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(answer)
        writer.close()
        await writer.wait_closed()

    server = await asyncio.start_server(serve, LOOPBACK, 0)
    async with server:
        yield server.sockets[0].getsockname()


@pytest.mark.parametrize(
    ("answer", "reason"),
    [
        (b"", "IncompleteReadError"),
        (b"SSH-2.0-OpenSSH\r\n\r\n", "unexpected response 'SSH-2.0"),
        (b"x" * 20_000, "unexpected|Separator|limit"),
        (b"HTTP/1.1 200 OK\r\n\r\n{}", "unexpected response 'HTTP/1.1 200"),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 999999999\r\n\r\n", "unexpected response"),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 100\r\n\r\n{", "IncompleteReadError"),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{}", "unexpected body"),
        (b"HTTP/1.1 503 Busy\r\nContent-Length: 0\r\n\r\n", "status 503"),
    ],
)
async def test_invalid_responses_can_be_retried(answer: bytes, reason: str):
    async with answering(answer) as where:
        with pytest.raises(SourceUnavailable, match=reason):
            await changes(where, "a", 0, 0)


async def test_a_refused_connection_can_be_retried():
    with closing(socket.socket()) as sock:
        sock.bind((LOOPBACK, 0))
        with pytest.raises(SourceUnavailable, match="ConnectionRefusedError"):
            await changes(sock.getsockname(), "a", 0, 0)


async def test_a_source_that_does_not_respond_causes_a_timeout(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("tiflow.job_types.fake.watch.RESPONSE_S", 0.05)
    with (
        closing(socket.create_server((LOOPBACK, 0))) as silent,
        pytest.raises(SourceUnavailable, match=r"within 0\.15 s"),
    ):
        await changes(silent.getsockname(), "a", 0, 0.1)


def test_concurrent_changes_are_all_counted(server: SourceServer):
    def put(key: str) -> None:
        for _ in range(50):
            assert ask(server, "PUT", f"/keys/{key}", b"x")[0] == 200

    threads = [threading.Thread(target=put, args=(key,)) for key in "aabb"]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()

    counts = server.source.counts()
    assert {key: one["count"] for key, one in counts.items()} == {"a": 100, "b": 100}
    assert max(one["revision"] for one in counts.values()) == 200


@pytest.mark.tier(2)
def test_the_source_runs_as_a_program_and_prints_its_address(popen):
    program = [sys.executable, "-m", "tiflow.job_types.fake.source", "--addr"]
    with closing(socket.create_server((LOOPBACK, 0))) as taken:
        where = f"{LOOPBACK}:{taken.getsockname()[1]}"
        refused = subprocess.run([*program, where], capture_output=True, text=True, check=False, timeout=30)
    assert refused.returncode == 5
    assert refused.stderr.startswith(f"--addr {where}: Address already in use")
    wrong = subprocess.run([*program, "nonsense"], capture_output=True, text=True, check=False, timeout=30)
    assert (wrong.returncode, "has no port" in wrong.stderr) == (2, True)

    running = popen([*program, where], stdout=subprocess.PIPE, text=True)
    assert running.stdout.readline() == f"serving at http://{where}\n"
    with closing(http.client.HTTPConnection(where, timeout=10)) as connection:
        connection.request("GET", "/counts")
        assert connection.getresponse().read() == b"{}"
