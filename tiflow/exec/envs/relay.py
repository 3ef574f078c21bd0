"""Lets one build read a package index that needs a password, without knowing it.

A build runs code of the job, and uv expands variables in requirements. So the password must stay in the agent.
"""

import base64
import hmac
import html
import os
import re
import shutil
import socketserver
import threading
import urllib.request
from contextlib import suppress
from http.client import HTTPException
from http.server import BaseHTTPRequestHandler
from typing import Any
from urllib.error import HTTPError
from urllib.parse import unquote, urljoin, urlsplit

CONNECTIONS_MAX = 64  #: uv downloads 50 files at a time
PAGE_BYTES_MAX = 64 << 20
LINKS_MAX = 1_000_000
SILENCE_S_MAX = 60.0
_POLL_S = 0.1
_HREF = re.compile(r"""href=["']([^"']*)["']""")


class Relay(socketserver.ThreadingTCPServer):
    """Serves the pages below `index_url`, and the files that they link to, at `url` on the loopback interface. Its
    threads run until `close`. Raises OSError."""

    daemon_threads, block_on_close, request_queue_size = True, False, CONNECTIONS_MAX

    def __init__(self, index_url: str) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        index, token = urlsplit(index_url), os.urandom(16).hex()
        address = f"127.0.0.1:{self.server_address[1]}"
        self.url = f"http://build:{token}@{address}{index.path}"
        self.expected = _basic(f"build:{token}")
        self.login = _basic(f"{unquote(index.username or '')}:{unquote(index.password or '')}")
        self.origin = f"{index.scheme}://{index.netloc.rpartition('@')[2]}"
        self._own_origin, self._top = f"http://{address}", unquote(index.path).rstrip("/")
        self._linked: set[str] = set()
        self._free = threading.Semaphore(CONNECTIONS_MAX)
        threading.Thread(target=self._serve, name="tiflow-index", daemon=True).start()

    def close(self) -> None:
        threading.Thread(target=self.shutdown, daemon=True).start()  # it waits for the next poll

    def allows(self, target: str) -> bool:
        """The password may be good for more than packages."""
        path = unquote(target.partition("?")[0])
        is_below = f"{path}/".startswith(f"{self._top}/") and not re.search(r"\.\.|[%\\;]", path)
        return target.startswith("/") and (is_below or path.removesuffix(".metadata") in self._linked)

    def link(self, page: str, href: str) -> str:
        """Return the URL at which the build finds what a page of the index refers to."""
        url = re.sub(r"^(\w+://)[^/]*@", r"\1", urljoin(self.origin + page, href))
        if not url.startswith(f"{self.origin}/"):
            return url
        if len(self._linked) < LINKS_MAX:
            self._linked.add(unquote(urlsplit(url).path))
        return self._own_origin + url.removeprefix(self.origin)

    def verify_request(self, request: Any, client_address: Any) -> bool:
        return self._free.acquire(timeout=_POLL_S)

    def process_request_thread(self, request: Any, client_address: Any) -> None:
        try:
            super().process_request_thread(request, client_address)
        finally:
            self._free.release()

    def handle_error(self, request: Any, client_address: Any) -> None:
        """uv reports the broken connection."""

    def _serve(self) -> None:
        with self:
            self.serve_forever(_POLL_S)


class _NoRedirects(urllib.request.HTTPRedirectHandler):
    """uv follows them, so that other hosts do not get the password."""

    def redirect_request(self, *_: Any, **__: Any) -> None:
        return None


class _Handler(BaseHTTPRequestHandler):
    server: Relay
    timeout = SILENCE_S_MAX

    def do_GET(self) -> None:
        relay = self.server
        if not hmac.compare_digest(self.headers.get("Authorization", "").encode(), relay.expected.encode()):
            return self.send_error(401)
        if not relay.allows(self.path):
            return self.send_error(403)
        headers = {"Authorization": relay.login, "Accept": "text/html, */*;q=0.1"}
        request = urllib.request.Request(relay.origin + self.path, headers=headers, method=self.command)
        try:
            response = urllib.request.build_opener(_NoRedirects).open(request, timeout=SILENCE_S_MAX)
        except HTTPError as error:  # without its body, which may repeat the request
            with error:
                location = error.headers.get("Location")
            return self._begin(error.code, {"Location": location and relay.link(self.path, location)})
        except (OSError, HTTPException):
            return self.send_error(502)
        with response, suppress(OSError, HTTPException):
            self._copy(response)
        return None

    do_HEAD = do_GET

    def _copy(self, response: Any) -> None:
        kind = response.headers.get("Content-Type", "")
        if "html" not in kind:
            self._begin(200, {"Content-Type": kind, "Content-Length": response.headers.get("Content-Length")})
            shutil.copyfileobj(response, self.wfile, 1 << 20)
            return
        page = _HREF.sub(
            lambda found: f'href="{html.escape(self.server.link(self.path, html.unescape(found[1])))}"',
            response.read(PAGE_BYTES_MAX).decode(errors="replace"),
        ).encode()
        self._begin(200, {"Content-Type": kind, "Content-Length": str(len(page))})
        self.wfile.write(page)

    def _begin(self, status: int, headers: dict[str, str | None]) -> None:
        self.send_response(status)
        for name, value in headers.items():
            if value:
                self.send_header(name, value)
        self.end_headers()

    def log_message(self, format: str, *args: Any) -> None:
        """The errors of uv say enough."""


def _basic(login: str) -> str:
    return f"Basic {base64.b64encode(login.encode()).decode()}"
