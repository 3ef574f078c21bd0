"""Tests of health.sh, the health check of the docker image, with other ports."""

import re
import ssl
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread

import pytest

from tests.system.deploy.tools import ENGINE, run
from tiflow.security import certificates
from tiflow.security.principal import MASTER, Principal

PROGRAM = (ENGINE / "docker" / "health.sh").read_text()
CLOSED_PORT = 1  #: a port on which no process listens


class Master(ThreadingHTTPServer):
    status = 200
    requests = 0


class Handler(BaseHTTPRequestHandler):
    server: Master

    def do_GET(self) -> None:
        self.server.requests += 1
        self.send_response(self.server.status if self.path == "/readyz" else 404)
        self.end_headers()

    def log_message(self, *_: object) -> None: ...


@pytest.fixture
def serve() -> Iterator[Callable[..., Master]]:
    with ExitStack() as stack:

        def start(context: ssl.SSLContext | None = None) -> Master:
            server = stack.enter_context(Master(("127.0.0.1", 0), Handler))
            if context is not None:
                server.socket = stack.enter_context(context.wrap_socket(server.socket, server_side=True))
            Thread(target=server.serve_forever, args=(0.05,)).start()
            stack.callback(server.shutdown)
            return server

        yield start


def healthy(http: int, executor: int = CLOSED_PORT) -> bool:
    text = PROGRAM.replace("10250", str(http)).replace("10241", str(executor))
    done = run("bash", "-c", text)
    assert not done.stderr
    return done.returncode == 0


def test_a_master_is_healthy_if_it_is_ready(serve: Callable[..., Master], tmp_path: Path):
    certificates.create_authority(tmp_path, days=1)
    _, cert_path, key_path = certificates.issue(tmp_path, Principal(MASTER, "m0"), ["m0.example"], days=1)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(cert_path, key_path)
    plain, secure = serve(), serve(context)

    assert healthy(plain.server_port)
    assert healthy(secure.server_port)

    plain.status, plain.requests = 503, 0
    assert not healthy(plain.server_port, executor=plain.server_port)
    assert plain.requests == 1, "there is no second request over HTTPS after a response over HTTP"


def test_an_executor_is_healthy_if_it_listens(serve: Callable[..., Master]):
    assert healthy(CLOSED_PORT, executor=serve().server_port)
    assert not healthy(CLOSED_PORT)


def test_a_slow_start_is_not_unhealthy_while_run_engine_still_waits():
    (ready_s,) = re.findall(r"READY_S:-(\d+)", (ENGINE / "run-engine.sh").read_text())
    (start_minutes,) = re.findall(r"--start-period=(\d+)m ", (ENGINE / "docker" / "Dockerfile").read_text())

    assert int(start_minutes) * 60 >= int(ready_s)
