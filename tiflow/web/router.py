"""Builds the Starlette routes from the table of the REST API."""

from collections.abc import Awaitable, Callable
from functools import partial

from msgspec import json
from starlette import routing
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import Response
from starlette.types import ASGIApp, Receive, Scope, Send

from tiflow.errors import NotFound
from tiflow.web import openapi
from tiflow.web.errors import WrongMethod, error_response
from tiflow.web.route import PREFIX, MasterApi, ReplicaPosition, RestRoute
from tiflow.web.routes import ROUTES

RouteGate = Callable[[str, ASGIApp, Scope, Receive, Send], Awaitable[None]]  #: `WebGate.serve`


def application(routes: list[routing.Route], gate: RouteGate) -> Starlette:
    """Put each route behind the gate."""
    for route in routes:
        route.app = partial(gate, route.path_format, route.app)
    app = Starlette(routes=routes, exception_handlers={404: _no_route, 405: _no_route})
    app.router.redirect_slashes = False  # behind a proxy, the redirect would point to the wrong address
    return app


def api_routes(master: MasterApi, position: Callable[[], ReplicaPosition]) -> list[routing.Route]:
    async def serve(by_method: dict[str, RestRoute], request: Request) -> Response:
        route = by_method["GET" if request.method == "HEAD" else request.method]
        return await route.serve(master, request, position())

    async def document(_: Request) -> Response:
        return Response(json.encode(await master.compute(openapi.document, None)), media_type="application/json")

    paths: dict[str, dict[str, RestRoute]] = {}
    for route in ROUTES:
        paths.setdefault(PREFIX + route.path, {})[route.method] = route
    routes = [routing.Route(path, partial(serve, found), methods=list(found)) for path, found in paths.items()]
    return [*routes, routing.Route("/openapi.json", document)]


async def _no_route(request: Request, error: Exception) -> Response:
    """Handle the errors 404 and 405 of Starlette."""
    allowed = (getattr(error, "headers", None) or {}).get("Allow")
    if allowed:
        return _wrong_method(request, allowed)
    return error_response(NotFound(f"path {request.scope['path'][:200]} not found; /openapi.json lists the routes"))


def _wrong_method(request: Request, allowed: str) -> Response:
    response = error_response(
        WrongMethod(f"method {request.method[:20]} is not allowed for this path; use {allowed}")
    )
    response.headers["allow"] = allowed
    return response
