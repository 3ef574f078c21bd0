"""The dashboard session: a token, which the login creates, split into two halves.

Browsers send a cookie to all ports of a host, including servers that other users run. The cookie therefore contains
the token only in encrypted form. The page keeps the key in its local storage, which is separate for each port, and
adds the key to each request. The key is sent in the query, because downloads cannot set headers.
"""

import hashlib
import os
import re
from collections.abc import Awaitable, Callable

from starlette.requests import HTTPConnection, Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from tiflow.errors import TiflowError
from tiflow.security import tokens
from tiflow.web.errors import error_response

_KEY = re.compile(rb"(?:^|&)session_key=([0-9a-f]{64})$")


def session_routes(
    on_login: Callable[[Request, str], Awaitable[str]], on_logout: Callable[[Request], Awaitable[None]]
) -> list[Route]:
    """Return the login and logout routes. They are next to the page, so the cookie's default path works behind
    proxies. `on_login` exchanges a token, which the gate has checked, for the token of a session."""

    async def log_in(request: Request) -> Response:
        try:
            return start_session(request, await on_login(request, tokens.checked(_bearer(request), "Authorization")))
        except TiflowError as error:
            return error_response(error)

    async def log_out(request: Request) -> Response:
        await on_logout(request)
        return _with_cookie(JSONResponse({}), request, "")

    return [Route("/login", log_in, methods=["POST"]), Route("/logout", log_out, methods=["POST"])]


def take_token(request: HTTPConnection) -> str:
    """Return the token in the header or in the session; "" if there is none. Removes the key from the query."""
    query = request.scope["query_string"]
    key = _KEY.search(query)
    if not key:
        return _bearer(request)
    request.scope["query_string"] = query[: key.start()]
    try:
        sealed = bytes.fromhex(request.cookies.get(_cookie_name(request), ""))
    except ValueError:
        sealed = b""
    return _bearer(request) or _crypt(sealed, key[1]).decode(errors="replace")


def start_session(request: Request, token: str) -> Response:
    """Return the response that gives the browser both halves of a session."""
    key = os.urandom(32).hex()
    response = JSONResponse({"session_key": key})
    return _with_cookie(response, request, _crypt(token.encode(), key.encode()).hex())


def _with_cookie(response: Response, request: Request, value: str) -> Response:
    is_secure = request.scope["scheme"] == "https" or request.headers.get("origin", "").startswith("https:")
    max_age = None if value else 0
    response.set_cookie(
        _cookie_name(request), value, max_age, path=None, secure=is_secure, httponly=True, samesite="strict"
    )
    return response


def _cookie_name(request: HTTPConnection) -> str:
    """Return the cookie's name. It includes the port, so that clusters on one host keep separate cookies."""
    port = re.search(r":([0-9]{1,5})$", request.headers.get("host", ""))
    return f"tiflow-{port[1]}" if port else "tiflow"


def _bearer(request: HTTPConnection) -> str:
    """Return the bearer token. Other authorization schemes are ignored, because they are meant for a proxy."""
    scheme, _, token = request.headers.get("authorization", "").partition(" ")
    return token.strip() if scheme.lower() == "bearer" else ""


def _crypt(data: bytes, key: bytes) -> bytes:
    """Encrypt or decrypt a token. Each key is used once, and tampering with the cookie only yields an invalid
    token."""
    pad = hashlib.shake_256(key).digest(len(data))
    return (int.from_bytes(data) ^ int.from_bytes(pad)).to_bytes(len(data))
