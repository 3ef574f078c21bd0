"""The probe and Prometheus routes of masters and executors, and the metrics for HTTP requests."""

from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Mapping
from time import perf_counter
from typing import Any, Final

from starlette.requests import Request
from starlette.responses import JSONResponse, PlainTextResponse, Response
from starlette.routing import Route
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from tiflow.daemon.histogram import Histogram
from tiflow.daemon.metrics import CONTENT_TYPE, MetricsPage

_METHODS: Final = frozenset({"GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS"})
REQUEST_SERIES_MAX: Final = 300  #: bounds the combinations of method, route and status


def health_routes(readiness: Callable[[], Mapping[str, Any]]) -> list[Route]:
    """Return /healthz and /readyz. `readiness` returns the body of /readyz, with the key "ready"."""

    async def healthz(_: Request) -> Response:
        return PlainTextResponse("ok\n")

    async def readyz(_: Request) -> Response:
        body = readiness()
        return JSONResponse(body, status_code=200 if body["ready"] else 503)

    return [Route("/healthz", healthz), Route("/readyz", readyz)]


def metrics_route(path: str, scrape: Callable[[], Awaitable[str]]) -> Route:
    async def metrics(_: Request) -> Response:
        return Response(await scrape(), media_type=CONTENT_TYPE)

    return Route(path, metrics)


class HttpMetrics:
    """Counts requests by the pattern of their route, so that callers cannot choose the values of labels."""

    def __init__(self) -> None:
        self._requests: Counter[tuple[str, str, str]] = Counter()
        self._seconds: defaultdict[str, Histogram] = defaultdict(Histogram)

    def middleware(self, app: ASGIApp) -> ASGIApp:
        """Wrap an application. A request is counted when its response starts, because a stream may last for days."""

        async def measured(scope: Scope, receive: Receive, send: Send) -> None:
            began_s, counted = perf_counter(), scope["type"] != "http"

            async def send_and_count(message: Message) -> None:
                nonlocal counted
                if message["type"] == "http.response.start":
                    counted = True
                    self._count(scope, message["status"], perf_counter() - began_s)
                await send(message)

            try:
                await app(scope, receive, send_and_count)
            except Exception:
                if not counted:
                    self._count(scope, 500, perf_counter() - began_s)
                raise

        return measured

    def _count(self, scope: Scope, code: int, seconds: float) -> None:
        route = getattr(scope.get("route"), "path", "other")
        key = route, scope["method"] if scope["method"] in _METHODS else "other", str(code)
        if key not in self._requests and len(self._requests) >= REQUEST_SERIES_MAX:
            key = "other", "other", f"{code // 100}xx"
        self._requests[key] += 1
        self._seconds[route].observe(seconds)

    def write(self, page: MetricsPage) -> None:
        page.counter("tiflow_http_requests_total", "HTTP requests", self._requests, "route", "method", "code")
        page.histogram("tiflow_http_request_seconds", "Time until the response starts", self._seconds, "route")
