"""The HTTP server: signals, stopping, invalid input, and the certificates of clients."""

import asyncio
import signal
import socket
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from starlette.responses import PlainTextResponse
from starlette.types import ASGIApp

from tests.support.principals import named
from tiflow.security import certificates
from tiflow.security.tls import Tls
from tiflow.web.server import CERTIFICATE, WebServer

OK = PlainTextResponse("ok")
GET = b"GET / HTTP/1.1\r\nhost: a\r\n\r\n"
LAST_GET = b"GET / HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n"


@asynccontextmanager
async def served(app: ASGIApp, tls: Tls | None = None) -> AsyncIterator[tuple[WebServer, int]]:
    server = WebServer(app, tls)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setblocking(False)
        async with asyncio.timeout(60), asyncio.TaskGroup() as group:
            port = listener.getsockname()[1]
            group.create_task(server.serve([listener]))
            yield server, port
            server.stop()


async def exchange(port: int, request: bytes, context: ssl.SSLContext | None = None) -> bytes:
    """Send a request, and return all that arrives until the server closes the connection."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=context)
    writer.write(request)
    answer = b""
    with suppress(ConnectionError, ssl.SSLError):
        while data := await reader.read(1 << 16):
            answer += data
    writer.transport.abort()
    return answer


async def test_the_server_does_not_change_signal_handlers():
    before = [signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGINT)]
    async with served(OK) as (_, port):
        assert (await exchange(port, GET + LAST_GET)).count(b"200 OK") == 2
        assert [signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGINT)] == before


async def test_stopping_ends_a_stream_and_lets_a_request_finish():
    started = asyncio.Barrier(3)
    stream_ended = asyncio.Event()

    async def app(scope, receive, send):
        if scope["path"] == "/stream":
            await send({"type": "http.response.start", "status": 200})
            await started.wait()
            while (await receive())["type"] != "http.disconnect":
                pass
            stream_ended.set()
        else:
            await started.wait()
            await stream_ended.wait()
            await OK(scope, receive, send)

    async with served(app) as (server, port):
        answers = asyncio.gather(exchange(port, GET.replace(b" / ", b" /stream ")), exchange(port, GET))
        await started.wait()
        server.stop()
        stream, finished = await answers

    assert not stream.endswith(b"0\r\n\r\n"), "the client sees that the stream is incomplete"
    assert finished.endswith(b"ok")


async def test_input_that_makes_uvicorn_raise_ends_only_its_connection():
    async with served(OK) as (_, port):
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(b"POST / HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\n\r\n")
        await reader.readuntil(b"ok")
        writer.write(b"no chunk\r\n")  # uvicorn tries to send a second response
        with suppress(ConnectionError):
            await reader.read()
        writer.close()

        assert b"200 OK" in await exchange(port, LAST_GET)


def write_authority(
    directory: Path, issuer: tuple[x509.Name, ec.EllipticCurvePrivateKey] | None = None
) -> tuple[x509.Name, ec.EllipticCurvePrivateKey]:
    """Create a CA that may sign further CAs. Without `issuer`, it signs itself."""
    name, key = x509.Name.from_rfc4514_string(f"CN={directory.name}"), ec.generate_private_key(ec.SECP256R1())
    issuer_name, issuer_key = issuer or (name, key)
    now, day = datetime.now(UTC), timedelta(days=1)
    builder = x509.CertificateBuilder(issuer_name, name, key.public_key(), 1, now - day, now + day)
    builder = builder.add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
    directory.mkdir()
    (directory / "ca.pem").write_bytes(builder.sign(issuer_key, hashes.SHA256()).public_bytes(Encoding.PEM))
    (directory / "ca-key.pem").write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
    return name, key


async def test_a_client_is_identified_only_if_its_chain_leads_to_the_ca(tmp_path: Path):
    write_authority(tmp_path / "intermediate", write_authority(tmp_path / "root"))
    write_authority(tmp_path / "foreign")
    tls = Tls(*certificates.issue(tmp_path / "root", named("m1"), ["127.0.0.1"], days=1))

    async def app(scope, receive, send):
        await PlainTextResponse(str(tls.identify_verified(scope["state"][CERTIFICATE])))(scope, receive, send)

    def context(authority: str) -> ssl.SSLContext:
        paths = certificates.issue(tmp_path / authority, named("ada"), [], days=1)
        chain = Path(paths.cert_path)
        chain.write_bytes(chain.read_bytes() + Path(paths.ca_path).read_bytes())
        return Tls(tls.ca_path, paths.cert_path, paths.key_path).context(server_side=False)

    async with served(app, tls) as (_, port):
        assert (await exchange(port, LAST_GET, context("intermediate"))).endswith(b"user ada")
        assert await exchange(port, LAST_GET, context("foreign")) == b""
