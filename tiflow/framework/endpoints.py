"""The metrics of a member, and its routes for HTTP requests."""

import re
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, TypeAlias

from msgspec import json

from tiflow.errors import TiflowError
from tiflow.framework.port import (
    BODY_BYTES_MAX,
    RESERVED_ROUTES,
    SAMPLES_MAX,
    Request,
    Response,
    Sample,
    metric_error,
)
from tiflow.spec.failures import cut, describe

#: handler of HTTP requests; see `Member.route`
Route: TypeAlias = Callable[[Request], Awaitable[Response | dict[str, Any] | list[Any] | bytes | str | None]]

METHODS = ("GET", "HEAD", "POST", "PUT", "PATCH", "DELETE")


class Metrics:
    """The metrics of a member. Methods raise ValueError for names and values that Prometheus does not accept."""

    def __init__(self, on_change: Callable[[], None]) -> None:
        self._samples: dict[tuple[str, tuple[tuple[str, str], ...]], Sample] = {}
        self._kinds: dict[str, str] = {}  #: gauge or counter, by name
        self._on_change = on_change

    def set(self, name: str, value: float, labels: Mapping[str, str]) -> None:
        """Set a gauge."""
        self._put(name, value, labels, "gauge")

    def add(self, name: str, by: float, labels: Mapping[str, str]) -> None:
        """Increase a counter."""
        if by < 0:
            raise ValueError(f"metric {name}: by = {by}: must be 0 or more, because counters only grow; use a gauge")
        known = self._samples.get(_key(name, labels))
        total = known.value if known is not None else 0
        self._put(name, by + total, labels, "counter")

    def samples(self) -> tuple[Sample, ...]:
        return tuple(self._samples.values())

    def _put(self, name: str, value: float, labels: Mapping[str, str], kind: str) -> None:
        wrong = [label for label, text in labels.items() if not isinstance(text, str)]
        if wrong:
            raise ValueError(f"metric {name}: label {wrong[0]} = {labels[wrong[0]]!r}: must be a string")
        if error := metric_error(name, labels, kind):
            raise ValueError(error)
        known = self._kinds.get(name, kind)
        if known != kind:
            raise ValueError(f"metric {name}: is already a {known}; use another name for the {kind}")
        try:
            number = float(value)
        except (TypeError, ValueError):
            raise ValueError(f"metric {name} = {value!r}: must be a number") from None
        key = _key(name, labels)
        if key not in self._samples and len(self._samples) >= SAMPLES_MAX:
            raise ValueError(
                f"metric {name}: a member can have at most {SAMPLES_MAX} metrics; each combination of labels counts"
            )
        self._kinds[name] = kind
        self._samples[key] = Sample(name, number, dict(labels), kind)
        self._on_change()


def _key(name: str, labels: Mapping[str, str]) -> tuple[str, tuple[tuple[str, str], ...]]:
    return name, tuple(sorted(labels.items()))


class Routes:
    """The routes of a member."""

    def __init__(self) -> None:
        self._routes: dict[str, dict[str, Route]] = {}  #: handlers by path and method

    def add(self, method: str, path: str, handler: Route) -> None:
        if method not in METHODS:
            raise ValueError(f"method {method!r}: must be one of {', '.join(METHODS)}")
        if not path.startswith("/") or path.startswith("/workers/"):
            raise ValueError(
                f"path {path!r}: must start with /, but not with /workers/, which is reserved for workers"
            )
        if path.split("/")[1] in RESERVED_ROUTES:
            raise ValueError(f"path {path!r}: is reserved for tiflow; use another name")
        self._routes.setdefault(path, {})[method] = handler

    async def answer(self, request: Request) -> Response:
        """Call the handler of a request.

        An exception in the handler becomes a response: status 400 for a ValueError, the `http_status` of a
        TiflowError, otherwise 500.
        """
        methods = self._routes.get(request.path)
        if methods is None:
            known = ", ".join(sorted(self._routes)) or "none"
            return _error(404, f"route {request.path} not found; routes: {known}")
        handler = methods.get(request.method)
        if not handler and request.method == "HEAD":
            handler = methods.get("GET")
        if handler is None:
            return _error(405, f"{request.path}: method must be {' or '.join(sorted(methods))}")
        try:
            return _checked(_response(await handler(request)))
        except ValueError as error:
            return _error(400, str(error))
        except TiflowError as error:
            return _error(error.http_status, str(error))
        except Exception as error:  # noqa: BLE001  the client gets the error, and the member continues
            return _error(500, cut(describe(error)))


def _response(answer: object) -> Response:
    match answer:
        case Response():
            return answer
        case None:
            return Response(204)
        case bytes():
            return Response(200, {"content-type": "application/octet-stream"}, answer)
        case str():
            return Response(200, {"content-type": "text/plain; charset=utf-8"}, answer.encode())
        case _:
            return Response(200, {"content-type": "application/json"}, json.encode(answer))


def _checked(response: Response) -> Response:
    """Return the response if it can be sent. Otherwise raise TypeError, so that the client gets the reason."""
    if not isinstance(response.status, int) or not 200 <= response.status <= 599:
        raise TypeError(f"Response: status = {response.status!r}: must be between 200 and 599")
    if not isinstance(response.body, bytes):
        raise TypeError(f"Response: body must be bytes, got {type(response.body).__name__}")
    if len(response.body) > BODY_BYTES_MAX:
        raise TypeError(f"Response: body must have at most {BODY_BYTES_MAX} bytes, got {len(response.body)}")
    for name, value in response.headers.items():
        if not (isinstance(name, str) and isinstance(value, str) and _is_token(name) and _is_line(value)):
            raise TypeError(f"Response: header {name!r} = {value!r}: must be one line of Latin-1 text")
    return response


_is_token = re.compile(r"[A-Za-z0-9!#$%&'*+.^_`|~-]{1,200}").fullmatch
_is_line = re.compile(r"[\t -~\xa0-\xff]{0,8192}").fullmatch


def _error(status: int, message: str) -> Response:
    return Response(status, {"content-type": "application/json"}, json.encode({"message": message}))
