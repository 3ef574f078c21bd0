"""The master process: starts its parts in order and stops them in reverse order."""

import asyncio
import contextlib
import signal
import socket
from collections.abc import AsyncIterator, Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import grpc
import structlog
from msgspec.structs import asdict
from starlette.routing import Route

from tiflow.base.clock import SystemClock
from tiflow.base.values import address_host, parse_address
from tiflow.config.executor_groups import parse_executor_groups
from tiflow.config.master import MasterConfig, metadata_warning
from tiflow.config.settings import prepare_data_dir
from tiflow.daemon import connections, eventloop, interpreter
from tiflow.daemon import log as logging_setup
from tiflow.errors import FailedPrecondition, InvalidArgument, OutcomeUnknown, TiflowError, Unavailable
from tiflow.master.api.attempts import AttemptService
from tiflow.master.api.blobs import BlobService
from tiflow.master.api.cluster import ClusterService
from tiflow.master.api.dispatch import Api
from tiflow.master.api.hosts import HostService
from tiflow.master.api.item_pages import Pages
from tiflow.master.api.jobs import Service
from tiflow.master.api.joining import JoinService
from tiflow.master.api.members import FrameworkService
from tiflow.master.api.metrics import Monitoring
from tiflow.master.api.open_join import OpenJoinService
from tiflow.master.api.overview import OverviewService
from tiflow.master.api.read_relay import ReadRelay
from tiflow.master.api.secrets import SecretService
from tiflow.master.api.server import SERVER_OPTIONS, ClientServer, SessionServer
from tiflow.master.api.session_relay import Relay
from tiflow.master.api.status import StatusService
from tiflow.master.api.storage import StorageService
from tiflow.master.api.tickets import TicketService
from tiflow.master.api.tokens import AccessService
from tiflow.master.archive.archive import Archive
from tiflow.master.archive.copy import ArchiveCopy
from tiflow.master.archive.peers import Peers
from tiflow.master.archive.rows import metadata_url
from tiflow.master.archive.takeover import lead_unless_data_is_lost, take_over
from tiflow.master.archive.values import Values
from tiflow.master.auth import founding
from tiflow.master.auth.audit import AuditLog, AuditService
from tiflow.master.auth.audit_files import AuditFiles
from tiflow.master.auth.authentication import Authenticator
from tiflow.master.auth.gate import GrpcGate
from tiflow.master.auth.identity import MasterIdentity
from tiflow.master.auth.rate_limits import RateLimits
from tiflow.master.auth.secret_keys import SecretKeys
from tiflow.master.auth.web_gate import WebGate
from tiflow.master.blobs.replicator import Keeper
from tiflow.master.events.event_log import EventLog
from tiflow.master.events.feed import Feed, Status
from tiflow.master.leader.session_input import session_handler
from tiflow.master.leader.term import Leader
from tiflow.master.leader.traces import Trace, Traces
from tiflow.master.replica.clocks import Clocks
from tiflow.master.replica.comparison import Comparison
from tiflow.master.replica.peers_change import check_same_peers
from tiflow.master.replica.proposer import Proposer
from tiflow.master.replica.upgrade import UpgradeTimer
from tiflow.master.views.failed_jobs import FailedJobs
from tiflow.meta.archive_file import ArchiveFile
from tiflow.meta.tables import open_engine
from tiflow.meta.value_files import ValueFiles
from tiflow.raft.api import Member
from tiflow.raft.consensus.library import Fatal
from tiflow.raft.node import RaftConfig, RaftNode
from tiflow.rpc.api import Authenticate
from tiflow.rpc.server import Connections, GuardedServer
from tiflow.rpc.to_peers import Channels
from tiflow.sched.apply.machine import Machine
from tiflow.sched.state.commands import FORMAT, MarkState
from tiflow.security.tls import add_port
from tiflow.spec.health import alone_warning
from tiflow.store.files import BlobFiles
from tiflow.store.holder import Holder
from tiflow.store.local import Store
from tiflow.web.dashboard import dashboard_routes
from tiflow.web.guard import Guard
from tiflow.web.members import MemberRoutes
from tiflow.web.route import Position
from tiflow.web.router import api_routes, application
from tiflow.web.server import WebServer, in_use, listen
from tiflow.web.session import session_routes

METRICS_CONNECTIONS_MAX = 32
STOP_GRACE_S = 2.0
LEAD_RETRY_S = 0.05  #: pause before this master leads again in the same term, in seconds

log = structlog.get_logger()


def run(config: MasterConfig, *, restore: bool = False) -> int:
    """Run a master until SIGTERM or SIGINT, and return the exit code. With `restore` a new cluster takes over the
    jobs in the metadata database.

    Raises:
        TiflowError: The master cannot start (for example a port is in use, or the data directory is not writable), or
            a disk error stopped it.
    """
    try:
        with logging_setup.in_background(**asdict(config.log)):
            logging_setup.capture_grpc()
            interpreter.prepare()
            return eventloop.run(_Master(config, restore=restore).run())
    except Fatal as error:
        raise FailedPrecondition(f"data-dir = {config.data_dir}: {error}") from error
    except OSError as error:
        raise FailedPrecondition(
            f"data-dir = {config.data_dir}: {error.strerror or error}; check that the disk is healthy and has free "
            "space, then restart this master: acknowledged data is on this disk or on the other masters"
        ) from error


class _Master:
    def __init__(self, config: MasterConfig, *, restore: bool) -> None:
        self.config = config
        self.restore = restore
        self.export: Callable[[Trace], None] | None = None
        self.budget = connections.raise_file_limit()
        self.machine = Machine()
        self.members = _members(config)
        prepare_data_dir(config.data_dir)
        check_same_peers(config)
        first_start = founding.prepare(config)
        self.identity = MasterIdentity(config)
        self.tls, self.credentials = self.identity.tls, self.identity.credentials
        self.channels = Channels(self.credentials)
        others = [member.address for member in self.members if member.address != config.advertise_addr]
        raft_config = _raft_config(config, self.members)
        directory, peers = Path(raft_config.data_dir), Peers(others, self.channels, lambda: self.raft.cluster_id)
        self.copy = ArchiveCopy(ArchiveFile(directory), self.machine, peers)
        # twice the reserve, so that large checkpoints do not stop the log
        self.values = Values(ValueFiles(directory, 2 * config.raft.disk_reserve_bytes), self.machine, peers)
        self.raft: RaftNode = RaftNode(raft_config, self.machine, security=self.credentials, external=self.copy)
        self.clock = Clocks(SystemClock(), self.raft, others, self.channels)
        self.proposer = Proposer(self.raft, self.machine, self.clock)
        audit_files = AuditFiles(Path(config.data_dir, "audit"), config.name, config.audit)
        self.audit = AuditLog(
            config.name, audit_files, lambda: (self.clock.own.now_ms(), self.machine.state.revision)
        )
        self.gate = GrpcGate(
            Connections(self.credentials, (config.addr, config.advertise_addr)),
            Authenticator(self.identity, self.machine, self.clock.now_ms),
            self.audit,
            self.tls,
        )
        self.open_join = OpenJoinService(config, first_start, self.identity, self.raft, self.machine, self.proposer)
        self.gate.is_joining_open = self.open_join.is_open
        self.name = raft_config.name
        self.service = Service(self.name, self.raft, self.machine, self.proposer, config.job_backoff.policy())
        keys = SecretKeys(Path(config.data_dir, "secret-keys"), others, self.channels)
        self.secrets = SecretService(self.service, self.proposer, keys, self.audit)
        self.addresses = (config.advertise_addr, *others)
        blob_files = BlobFiles(str(Path(config.data_dir, "blobs").absolute()), config.raft.disk_reserve_bytes)
        self.holder = Holder(
            config.advertise_addr,
            Store(f"master {config.name}", blob_files),
            self.channels,
            lambda report: self.api.ask(report, self.api.own),
        )
        self.feed = Feed(self.machine, self.service.archived, self._feed_status)
        self.monitoring = Monitoring(
            self.raft,
            self.machine,
            self.service,
            self.feed,
            metadata=self._metadata_state,
            differs=lambda: self.comparison.difference is not None,
            clocks=self.clock,
            executor_groups=parse_executor_groups(config.executor_groups),
            tls=self.tls,
        )
        names = tuple(member.name for member in self.members)
        self.storage = StorageService(
            config, self.raft, self.machine, self.proposer, self.clock, self.copy, self.values, names
        )
        self.service.stale_archive = self.storage.stale_archive
        self.upgrade_timer = UpgradeTimer(directory, self.machine, self.clock.own, config.raft.finalize_after)
        self.raft.on_applied(self.upgrade_timer.update)
        self._terms: asyncio.Queue[tuple[str, int]] = asyncio.Queue()

    async def run(self) -> int:
        stopping = asyncio.Event()
        loop = asyncio.get_running_loop()
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, stopping.set)
        open_engine(metadata_url(self.config)).dispose()  # reports an invalid URL now; does not connect
        if (warning := metadata_warning(self.config)) is not None:
            log.warning("metadata_not_shared", reason=warning)
        if self.config.executor_groups and not self.config.results.store:
            reason = "a task runs again if its executor is scaled in before a large result is read; set results.store"
            log.warning("results_not_shared", reason=reason)
        if alone := alone_warning([member.address for member in self.members]):
            log.warning("not_highly_available", reason=alone)
        if self.restore and not self.config.metadata.url:
            raise InvalidArgument("--restore-from-metadata: needs a database; set [metadata] url")
        if self.config.security.insecure:
            log.warning("security_disabled", reason="anyone who reaches the ports can run code on the executors")
        async with contextlib.AsyncExitStack() as stack:
            if self.config.traces.endpoint:
                self.export = stack.enter_context(_exporting(self.config.traces.endpoint, self.name))
            # check the ports first, so that errors are reported before the log is opened and an election begins
            listener, metrics_listener = (
                stack.enter_context(listen(address, key)) if address else None
                for address, key in (
                    (self.config.http_addr, "--http-addr"),
                    (self.config.http.metrics_addr, "http.metrics-addr"),
                )
            )
            _check_port_free(self.config.addr, "--addr")
            await self.raft.check_address()
            server = self._grpc()
            auditing = asyncio.create_task(self.audit.run())
            stack.push_async_callback(_cancel, auditing)  # after the servers have stopped
            await self.raft.start()
            stack.push_async_callback(self.raft.stop)
            self.upgrade_timer.update()
            self.values.open()
            await self.holder.store.open()
            await stack.enter_async_context(self._serve_grpc(server))
            rest = api_routes(self.api, MemberRoutes(lambda: self.machine.state, self.channels), self._position)
            rest += [*dashboard_routes(self.api, self.config.http.cluster_name), *session_routes()]
            await stack.enter_async_context(self._serve_web(metrics_listener, [], METRICS_CONNECTIONS_MAX))
            web = await stack.enter_async_context(self._serve_web(listener, rest, self.budget.http))
            stack.push_async_callback(self._transfer_leadership)
            background = [asyncio.create_task(self._follow_roles()), asyncio.create_task(self.monitoring.run())]
            background += map(asyncio.create_task, (self.comparison.run(), self.clock.run()))
            background += map(asyncio.create_task, (self.copy.run(), self.values.run(), self.feed.run()))
            background += (
                asyncio.create_task(work(self.api)) for work in (self.access.watch_callers, self.access.keep_files)
            )
            background += map(asyncio.create_task, (self.raft.watch_address(), self.secrets.run(), self.holder.run()))
            background.append(asyncio.create_task(self.open_join.run()))
            background.append(asyncio.create_task(interpreter.collect_garbage()))
            stack.push_async_callback(_cancel, *background)
            log.info(
                "master_started",
                name=self.config.name,
                addr=self.config.addr,
                http_addr=web,
                masters=len(self.members),
                single=len(self.members) == 1,
            )
            stopped = asyncio.create_task(stopping.wait())
            critical: tuple[asyncio.Future[None], ...] = (*background, auditing, self.raft.fatal)
            waiting: list[asyncio.Future[Any]] = [stopped, *critical]
            await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
            for future in critical:
                if future.done() and (error := future.exception()) is not None:
                    log.critical("master_stopped", reason=repr(error))
                    raise error
            await _cancel(stopped)
            log.info("master_stopping")
        return 0

    # ---- leading

    async def _follow_roles(self) -> None:
        """Run one `Leader` per term while this master is the leader. An error in it stops this master: a leader that
        does nothing would block the whole cluster."""
        self.raft.on_role(lambda role, term: self._terms.put_nowait((role, term)))
        if self.raft.is_leader:
            self._terms.put_nowait(("leader", self.raft.term))
        role, term = await self._terms.get()
        while True:
            log.info("role_changed", role=role, term=term)
            next_role = asyncio.create_task(self._terms.get())
            leading = asyncio.create_task(self._lead(term)) if role == "leader" else None
            try:
                if leading is not None:
                    await asyncio.wait((next_role, leading), return_when=asyncio.FIRST_COMPLETED)
                    if leading.done():
                        leading.result()
                role, term = await next_role
            finally:
                await _cancel(next_role, *([leading] if leading is not None else []))

    async def _lead(self, term: int) -> None:
        await lead_unless_data_is_lost(
            self.config, self.raft.cluster_id, self.machine, lambda: self._lead_term(term), restore=self.restore
        )

    async def _lead_term(self, term: int) -> None:
        while self.raft.is_leader and self.raft.term == term:
            self.proposer.begin_term()
            try:
                await self.upgrade.set_first_format()
                self.service.restoring = True
                await take_over(self.config, self.raft, self.machine, self.proposer, wanted=self.restore)
                if any(not history.id for history in self.machine.state.histories):
                    await self.proposer.propose_internal(MarkState())
                await self.storage.decide()
                await self.open_join.decide()
                await self.secrets.fetch_keys()
            except (Unavailable, OutcomeUnknown) as error:
                log.info("leadership_ended", term=term, reason=str(error))
                await asyncio.sleep(LEAD_RETRY_S)
                continue
            finally:
                self.service.restoring = False
            with self.storage.opened(term) as archive:
                await self._lead_with(term, archive)
            await asyncio.sleep(LEAD_RETRY_S)

    async def _lead_with(self, term: int, archive: Archive) -> None:
        """Lead until the leadership is lost or the metadata has moved."""
        leader = Leader(
            term,
            self.raft,
            self.machine,
            self.proposer,
            ttl_s=self.config.keepalive_ttl.seconds,
            keepalive_s=self.config.keepalive_interval.seconds,
            stretch_s_max=self.config.keepalive_stretch_max.seconds,
            masters=tuple(member.address for member in self.members),
            results_bytes_max=self.config.metadata.active_results_bytes_max,
            archive=archive,
            channels=self.channels,
            paused=lambda: self.comparison.undecided,
            trusts_clock=self.clock.is_trusted,
            reveal=self.secrets.reveal,
            project_share=self.config.security.project_share,
            secret_keys=self.secrets.key_ids,
            traces=self.export and Traces(self.config.traces.share, self.machine, self.proposer.wall_ms, self.export),
        )
        ticket = partial(self.tickets.for_blobs, caller=self.api.own)
        leader.blobs = Keeper(
            leader, lambda: self.machine.state, self.config.data, self.addresses, self.channels, ticket
        )
        leader.steps.retry, leader.steps.with_retry_policy = self.service.retry, self.service.with_retry_policy
        leader.placing.holders = leader.blobs.catalog.holders
        self.service.set_leader(leader, archive)
        tasks = [asyncio.create_task(leader.run()), asyncio.create_task(self.storage.lead(archive))]
        tasks += map(asyncio.create_task, (self.upgrade.run(), leader.blobs.run()))
        try:
            for task in (await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED))[0]:
                task.result()
        finally:
            self.service.set_leader(None)
            await _cancel(*tasks)

    async def _transfer_leadership(self) -> None:
        """Transfer the leadership to an up-to-date follower, so that a planned stop needs no election."""
        if self.raft.is_leader and len(self.members) > 1:
            with contextlib.suppress(TiflowError, TimeoutError):
                async with asyncio.timeout(STOP_GRACE_S):
                    await self.raft.transfer()

    # ---- servers

    def _grpc(self) -> grpc.aio.Server:
        server = grpc.aio.server(
            options=[*SERVER_OPTIONS, ("grpc.max_allowed_incoming_connections", self.budget.grpc)],
        )
        cluster = ClusterService(
            self.config.name,
            self.service,
            self.raft,
            self.machine,
            self.proposer,
            address=self.config.advertise_addr,
            members=self.members,
            http_address=self.config.http_addr,
            result_store=self.config.results.store,
            channels=self.channels,
            difference=lambda: self.comparison.difference,
            clocks=self.clock,
            storage=self.storage,
            upgrade_timer=self.upgrade_timer,
            activity=self.monitoring.activity,
            identity=self.identity,
            data_bytes=self.holder.store.size_bytes,
        )
        self.upgrade = cluster.upgrade
        others = [member for member in self.members if member.address != self.config.advertise_addr]
        self.comparison = Comparison(
            self.raft, self.machine, others, cluster.ask_status, self.channels, self.copy.after_replaced_state
        )
        framework = FrameworkService(self.service, self.proposer, self.channels)
        self.read_relay = ReadRelay(self.service, self.credentials)
        gate = self.gate
        self.access = AccessService(
            self.service, self.proposer, self.identity, gate.authenticator, cluster.ask_masters
        )
        tickets = self.tickets = TicketService(self.service, gate.authenticator, self.proposer)
        blobs = BlobService(
            self.service, self.holder, self.config.data, self.addresses, self.channels, tickets.for_blobs
        )
        overview = OverviewService(
            self.service,
            FailedJobs(self.machine),
            self.monitoring.activity,
            self.clock.own.now_ms,
            self.storage.status,
            self.open_join.info,
        )
        api = self.api = Api(
            self.config.name,
            self.service,
            self.channels,
            gate,
            RateLimits(self.config.security.project_share),
            self.access,
            self.open_join,
            tickets,
            self.secrets,
            AuditService(self.audit, self.config.advertise_addr, [one.address for one in others], self.channels),
            JoinService(
                self.service,
                self.proposer,
                self.identity,
                gate.authenticator,
                [*self.config.http.allowed_hosts, *(parse_address(one.address, "peers")[0] for one in self.members)],
                self.config.security.executor_cert_ttl.ms,
            ),
            self.service,
            self.read_relay,
            framework,
            AttemptService(self.service, self.channels, lambda: self.raft.cluster_id, Pages(blobs.read_first)),
            overview,
            EventLog(self.machine, lambda: self._position().leader),
            StatusService(self.config.name, self.raft, self.channels, overview, cluster.ask_masters),
            cluster,
            HostService(self.config, self.raft, self.machine, self.channels, self.credentials),
            self.storage,
            blobs,
        )
        api.subscribe = self.feed.subscribe
        gate.authenticator.key_of = tickets.key_of
        gate.authenticator.ask_leader = lambda token: api.ask(Authenticate(token), api.own)
        server.add_generic_rpc_handlers((ClientServer(api, gate, self.monitoring.grpc),))
        guarded = GuardedServer(server, gate.admit)
        self.raft.add_to_server(guarded)
        relay = Relay(self.config.name, self.raft, self.channels)
        sessions = SessionServer(self.service, relay, gate, self.monitoring.grpc)
        guarded.add_generic_rpc_handlers((session_handler(sessions.Session),))
        return server

    @contextlib.asynccontextmanager
    async def _serve_grpc(self, server: grpc.aio.Server) -> AsyncIterator[None]:
        if not add_port(server, self.config.addr, self.tls):
            raise FailedPrecondition(in_use(self.config.addr, "--addr"))
        self.identity.save_for_clients()
        await server.start()
        try:
            yield
        finally:
            await server.stop(STOP_GRACE_S / 4)
            self.identity.remove_for_clients()
            await self.channels.close()
            await self.read_relay.channels.close()

    @contextlib.asynccontextmanager
    async def _serve_web(
        self, listener: socket.socket | None, rest: list[Route], connections_max: int
    ) -> AsyncIterator[str]:
        if listener is None:
            yield ""
            return
        gate = WebGate(self.gate, self.api.limits, lambda: self.machine.state)
        app = application([*self.monitoring.routes(), *rest], gate.serve)
        addresses = (self.config.http_addr, *(member.address for member in self.members))
        hosts = [*self.config.http.allowed_hosts, *(address_host(address) for address in addresses)]
        guard = Guard(app, hosts, gate.note_other_site)
        server = WebServer(self.monitoring.http.middleware(guard), self.tls, connections_max)
        serving = asyncio.create_task(server.serve(sockets=[listener]))
        try:
            host, port = listener.getsockname()[:2]
            yield f"{host}:{port}"
        finally:
            server.stop()
            await asyncio.gather(serving, return_exceptions=True)

    def _position(self) -> Position:
        node = self.raft.status()
        return Position(
            self.machine.state.revision,
            node.leader or "",
            node.leader_contact_ms,
            self.raft.is_leader,
        )

    def _feed_status(self) -> Status:
        return Status(self._position().leader, self.monitoring.lag_ms, self.service.unhealthy_executors())

    def _metadata_state(self) -> dict[str, Any]:
        return self.storage.status() or {"state": "restoring" if self.service.restoring else "not leading"}


async def _cancel(*tasks: asyncio.Task[Any]) -> None:
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


@contextlib.contextmanager
def _exporting(endpoint: str, name: str) -> Iterator[Callable[[Trace], None]]:
    try:
        from tiflow.master.monitoring.otel import Exporter
    except ImportError as error:
        raise InvalidArgument(
            f"traces.endpoint is set, but OpenTelemetry is missing ({error}); run `pip install 'tiflow[otel]'`"
        ) from None
    with contextlib.closing(Exporter(endpoint, name)) as exporter:
        yield exporter.export


def _members(config: MasterConfig) -> tuple[Member, ...]:
    if not config.raft.peers:
        return (Member(config.name, config.advertise_addr),)
    # the peer list has only addresses, so the address identifies a master; `--name` is only for display
    return tuple(Member(address, address) for address in config.raft.peers)


def _raft_config(config: MasterConfig, members: tuple[Member, ...]) -> RaftConfig:
    name = members[0].name if len(members) == 1 else config.advertise_addr
    settings = config.raft
    return RaftConfig(
        name=name,
        members=members,
        data_dir=str(Path(config.data_dir) / "raft"),
        direct_address=f"{config.addr.rpartition(':')[0]}:{settings.port}",
        heartbeat_ms=settings.heartbeat.ms,
        election_timeout_ms=(
            settings.election_timeout_min.ms,
            settings.election_timeout_max.ms,
        ),
        listen_address=config.addr,
        leader_fallback_ms=settings.leader_fallback.ms,
        snapshot_entries=settings.snapshot_entries,
        format=FORMAT,
        disk_reserve_bytes=settings.disk_reserve_bytes,
    )


def _check_port_free(address: str, option: str) -> None:
    """Raise FailedPrecondition with the reason if the port cannot be bound: gRPC only reports "failed to bind"."""
    listen(address, option).close()
