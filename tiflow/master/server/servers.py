"""Starts and stops the gRPC server and the HTTP servers of a master."""

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator

import grpc
from starlette.routing import Route

from tiflow.base.addresses import address_host
from tiflow.daemon import connections, ports
from tiflow.daemon.tasks import Scope
from tiflow.errors import FailedPrecondition
from tiflow.master.auth.gate import GrpcGate
from tiflow.master.auth.sso.routes import SingleSignOn
from tiflow.master.auth.web_gate import WebGate
from tiflow.master.context import Context
from tiflow.master.server.grpc_server import SERVER_OPTIONS, ClientServer, SessionServer
from tiflow.master.server.metrics import MasterMonitoring
from tiflow.master.server.public import PublicServer
from tiflow.master.server.requests import RequestRouter
from tiflow.master.server.session_relay import SessionRelay
from tiflow.rpc.server import GuardedServer
from tiflow.security.tls import add_port
from tiflow.web.dashboard import dashboard_routes
from tiflow.web.guard import SiteGuard
from tiflow.web.own_certificate import OwnCertificate
from tiflow.web.route import ReplicaPosition
from tiflow.web.router import api_routes, application
from tiflow.web.server import WebServer
from tiflow.web.session import session_routes

METRICS_CONNECTIONS_MAX = 32
STOP_GRACE_S = 0.5


class Servers:
    """The gRPC and HTTP servers of a master. All calls pass `gate`, and client requests then go to `requests`."""

    def __init__(
        self, context: Context, gate: GrpcGate, requests: RequestRouter, monitoring: MasterMonitoring
    ) -> None:
        self._context = context
        self._config = context.config
        self._tls = context.identity.tls
        self._gate = gate
        self._requests = requests
        self._monitoring = monitoring
        self._budget = connections.raise_file_limit()
        self._sso = SingleSignOn(self._config, requests, gate)
        self._own_certificate = self._load_own_certificate()

    def create_grpc(self) -> grpc.aio.Server:
        """Return the server for clients, executors and the other masters. Call this before Raft starts."""
        context, gate, counts = self._context, self._gate, self._monitoring.grpc
        server = grpc.aio.server(
            options=[*SERVER_OPTIONS, ("grpc.max_allowed_incoming_connections", self._budget.grpc)]
        )
        ClientServer(context, self._requests, gate, counts).add_to(server)
        server.add_generic_rpc_handlers((PublicServer(self._requests, gate, self._monitoring),))
        guarded = GuardedServer(server, gate.admit)
        context.raft.add_to_server(guarded)
        relay = SessionRelay(self._config.name, context.raft, context.channels)
        SessionServer(context, relay, gate, counts).add_to(guarded)
        return server

    @contextlib.asynccontextmanager
    async def serve_grpc(self, server: grpc.aio.Server) -> AsyncIterator[None]:
        if not add_port(server, self._config.addr, self._tls):
            raise ports.grpc_error(self._config.addr, "--addr")
        self._context.identity.save_for_clients()
        await server.start()
        try:
            yield
        finally:
            await server.stop(STOP_GRACE_S)
            self._context.identity.remove_for_clients()

    def serve_metrics(self, listener: socket.socket) -> contextlib.AbstractAsyncContextManager[None]:
        """Serve only the health checks and the metrics."""
        return self._serve_http(listener, [], METRICS_CONNECTIONS_MAX)

    def serve_web(self, listener: socket.socket) -> contextlib.AbstractAsyncContextManager[None]:
        """Serve the REST API and the dashboard, as well as the health checks and the metrics."""
        routes = api_routes(self._requests, self._position)
        sso_url = self._config.dashboard_url if self._config.sso.issuer else ""
        routes += dashboard_routes(self._requests, self._config.http.cluster_name, sso_url)
        routes += session_routes(self._sso.exchange_token, self._sso.end_session)
        routes += self._sso.routes()
        return self._serve_http(listener, routes, self._budget.http, self._own_certificate)

    def _load_own_certificate(self) -> OwnCertificate | None:
        http = self._config.http
        if not http.cert_path:
            return None
        if self._tls is None:
            raise FailedPrecondition(
                f"http.cert-path = {http.cert_path}: needs a master with TLS; set [security] ca-path, or let a "
                "single master listen on an address that other machines can reach"
            )
        return OwnCertificate(self._config.dashboard_host, http.cert_path, http.key_path)

    @contextlib.asynccontextmanager
    async def _serve_http(
        self,
        listener: socket.socket,
        routes: list[Route],
        connections_max: int,
        own_certificate: OwnCertificate | None = None,
    ) -> AsyncIterator[None]:
        gate = WebGate(self._gate)
        app = application([*self._monitoring.routes(), *routes], gate.serve)
        addresses = (self._config.http_addr, *self._context.replica.addresses)
        hosts = [*self._config.http.allowed_hosts, *(address_host(address) for address in addresses)]
        guard = SiteGuard(app, hosts, gate.note_other_site)
        server = WebServer(self._monitoring.http.middleware(guard), self._tls, connections_max, own_certificate)
        serving = Scope("HTTP server").spawn(server.serve(sockets=[listener]))
        try:
            yield
        finally:
            server.stop()
            await asyncio.wait([serving])

    def _position(self) -> ReplicaPosition:
        raft = self._context.raft
        node = raft.status()
        return ReplicaPosition(
            self._context.state.revision, node.leader or "", node.leader_contact_ms, raft.is_leader
        )
