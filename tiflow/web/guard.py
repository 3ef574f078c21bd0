"""Checks every request before it reaches a route.

Any page that a user opens can make the browser send requests, even to addresses that only this user can reach. The
checks follow the OWASP "Cross-Site Request Forgery Prevention Cheat Sheet". The check of the Host header prevents DNS
rebinding.
"""

import os
import re
from collections.abc import Callable, Iterable
from ipaddress import ip_address

from starlette.datastructures import Headers
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from tiflow.errors import PermissionDenied, TiflowError
from tiflow.web.errors import NotJson, error_response, request_id

ANY_HOST_PATHS = ("/healthz", "/readyz", "/metrics")  #: probes and Prometheus may use any host name
PAGES = ("/", "/docs")  #: the only documents that may run scripts
_PAGE_POLICY = b"default-src 'self'; base-uri 'none'; form-action 'none'; object-src 'none'; frame-ancestors 'none'"
#: `sandbox` gives any other response, such as a task's output, a separate origin, so that it cannot call the API
_POLICY = b"sandbox; frame-ancestors 'none'"
_ADDED_HEADERS = ((b"x-content-type-options", b"nosniff"), (b"cross-origin-resource-policy", b"same-origin"))
_HOST = re.compile(r"(?:\[([0-9a-f:.]+)\]|([\w.-]+))(?::[0-9]*)?")


class SiteGuard:
    """ASGI middleware. `hosts` are the names of this server, and `refused` is called for each refusal."""

    def __init__(self, app: ASGIApp, hosts: Iterable[str], refused: Callable[[Scope], None]) -> None:
        self._app = app
        self._hosts = {"localhost", *(host.lower().removesuffix(".") for host in hosts)}
        self._refused = refused

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        request_id.set(own_id := os.urandom(8).hex())

        async def send_with_headers(message: Message) -> None:
            if message["type"] == "http.response.start":
                policy = _PAGE_POLICY if scope["path"] in PAGES else _POLICY
                own = (b"content-security-policy", policy), (b"tiflow-request-id", own_id.encode())
                message["headers"] = [*message["headers"], *_ADDED_HEADERS, *own]
            await send(message)

        app, headers = self._app, Headers(scope=scope)
        try:
            if scope["path"] not in ANY_HOST_PATHS:
                self._check_host(headers.get("host", ""))
            if scope["method"] not in ("GET", "HEAD"):
                _check_change(headers)
        except TiflowError as error:
            if isinstance(error, PermissionDenied):
                self._refused(scope)
            app = error_response(error)
        await app(scope, receive, send_with_headers)

    def _check_host(self, header: str) -> None:
        found = _HOST.fullmatch(header.lower())
        host = (found[1] or found[2]).removesuffix(".") if found else ""
        try:
            if host not in self._hosts:
                ip_address(host)
        except ValueError:
            raise PermissionDenied(
                f"Host = {header[:100]!r}: is not a name of this master; use its IP address, or add the name to "
                "[http] allowed-hosts"
            ) from None


def _check_change(headers: Headers) -> None:
    host = headers.get("host", "").lower()
    for name, allowed in (
        ("Sec-Fetch-Site", ("none", "same-origin")),
        ("Origin", (f"http://{host}", f"https://{host}")),
    ):
        for value in headers.getlist(name):
            if value.lower() not in allowed:
                raise PermissionDenied(
                    f"{name} = {value[:100]!r}: pages of other sites may not change anything; a proxy must forward "
                    "the Host header"
                )
    if "transfer-encoding" in headers or headers.get("content-length", "").strip("0"):
        _check_content_type(headers)


def _check_content_type(headers: Headers) -> None:
    """Refuse what an HTML form can send, because old browsers submit forms without an Origin header.

    A form always sends a Content-Type, and cannot send a token. A script can leave out the Content-Type, but the
    browser then adds Origin. Cookies and certificates do not count as a token here: a browser adds them
    automatically.
    """
    given = headers.get("content-type", "")
    kind = given.partition(";")[0].strip().lower()
    if not given or kind == "application/json":
        return
    has_token = headers.get("authorization", "").lower().startswith("bearer ")
    if has_token and kind == "application/x-www-form-urlencoded":  # the default of `curl -d`
        return
    raise NotJson(f"Content-Type = {given[:100]!r}: must be application/json; with curl, use --json instead of -d")
