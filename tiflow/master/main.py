"""The master process: builds its parts, starts them in order, and stops them in reverse order."""

import asyncio
import contextlib
import os
import signal
from collections.abc import Coroutine, Iterator
from pathlib import Path
from typing import Any, TypeVar

import structlog

from tiflow.base.clock import SystemClock
from tiflow.config.master import NEW_PEERS_FILE, MasterConfig, metadata_warning
from tiflow.config.settings import TEMPORARY_WARNING, is_temporary, prepare_data_dir
from tiflow.daemon import eventloop, interpreter
from tiflow.daemon import log as logging_setup
from tiflow.daemon.ports import listen
from tiflow.daemon.tasks import Scope, first
from tiflow.errors import FailedPrecondition
from tiflow.master.api.access.open_join import OpenJoinService
from tiflow.master.api.cluster.storage import StorageService
from tiflow.master.api.handlers import Services
from tiflow.master.archive.copy import ArchiveCopy
from tiflow.master.archive.peers import Peers
from tiflow.master.auth import founding
from tiflow.master.auth.audit import AuditLog
from tiflow.master.auth.authentication import Authenticator
from tiflow.master.auth.gate import GrpcGate
from tiflow.master.auth.identity import MasterIdentity
from tiflow.master.auth.secret_keys import SecretKeys
from tiflow.master.auth.secret_store import SecretStore
from tiflow.master.context import Context
from tiflow.master.leadership import Leadership
from tiflow.master.replica.clock_skew import Clocks
from tiflow.master.replica.machine import ReplicaMachine
from tiflow.master.replica.other_masters import OtherMasters
from tiflow.master.replica.peers_change import check_same_peers
from tiflow.master.replica.proposer import Proposer
from tiflow.master.replica.replica import Replica
from tiflow.master.replica.upgrade import UpgradeTimer
from tiflow.master.server import credentials
from tiflow.master.server.metrics import MasterMonitoring
from tiflow.master.server.requests import RequestRouter
from tiflow.master.server.servers import Servers
from tiflow.meta.archive_file import ArchiveFile
from tiflow.raft.api import Member
from tiflow.raft.consensus.library import Fatal
from tiflow.raft.node import RaftConfig, RaftNode
from tiflow.rpc.api.access import Authenticate
from tiflow.rpc.api.request import Request
from tiflow.rpc.server import Connections
from tiflow.rpc.to_peers import Channels
from tiflow.sched.state.cluster import FORMAT, Bounds
from tiflow.store.files import BlobFiles
from tiflow.store.holder import Holder
from tiflow.store.local import Store
from tiflow.views.health import alone_warning

T = TypeVar("T")

log = structlog.get_logger()


def run(config: MasterConfig, *, restore: bool = False) -> int:
    """Run a master until SIGTERM or SIGINT, and return the exit code. With `restore` a new cluster takes over the
    jobs in the metadata database.

    Raises:
        TiflowError: The master cannot start (for example a port is in use, or the data directory is not writable), or
            a disk error stopped it.
    """
    try:
        logs = config.log
        with logging_setup.in_background(logs.level, logs.file, logs.file_bytes_max, logs.file_backups):
            prepare_data_dir(config.data_dir)
            config.check_owners()
            logging_setup.capture_grpc()
            interpreter.prepare()
            return eventloop.run(_serve(config, restore=restore))
    except Fatal as error:
        raise FailedPrecondition(f"data-dir = {config.data_dir}: {error}") from error
    except OSError as error:
        raise FailedPrecondition(
            f"data-dir = {config.data_dir}: {error.strerror or error}; check that the disk is healthy and has free "
            "space, then restart this master: acknowledged data is on this disk or on the other masters"
        ) from error


async def _serve(config: MasterConfig, *, restore: bool) -> int:
    master = _Master(config, restore=restore)
    stopping = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, stopping.set)
    _check_settings(master.context)
    async with contextlib.AsyncExitStack() as stack:
        await master.start(stack)
        if is_temporary(config.data_dir):
            log.warning("data_dir_is_temporary", data_dir=config.data_dir, reason=TEMPORARY_WARNING)
        # Watch the address in the foreground. In a background task, the exit of a replaced or cloned master would be
        # logged as a bug.
        await first(stopping.wait(), master.context.raft.watch_address())
        log.info("master_stopping")
    if await asyncio.to_thread(Path(config.data_dir, NEW_PEERS_FILE).exists):
        return os.EX_TEMPFAIL  # so that systemd starts the master again
    return 0


class _Master:
    """The parts of a master, in the order of the layers of `tiflow.master`."""

    def __init__(self, config: MasterConfig, *, restore: bool) -> None:
        check_same_peers(config)
        self._has_started = False  #: whether Raft has opened its directory
        first_start = founding.prepare(config)
        identity = MasterIdentity(config)
        members = _members(config)
        others = [member.address for member in members if member.address != config.advertise_addr]
        channels = Channels(identity.credentials)

        # the replicated state, and the files that are replicated beside the log
        machine = ReplicaMachine(bounds_of(config))
        raft_config = _raft_config(config, members)
        directory = Path(raft_config.data_dir)
        peers = Peers(others, channels, lambda: raft.cluster_id)
        copy = ArchiveCopy(ArchiveFile(directory), machine, peers)
        raft: RaftNode = RaftNode(raft_config, machine, security=identity.credentials, external=copy)
        clocks = Clocks(SystemClock(), raft, config.advertise_addr, others, channels)
        proposer = Proposer(raft, machine, clocks)
        replica = Replica(config, raft_config.name, members, raft, machine, proposer, clocks, channels)
        other_masters = OtherMasters(replica)
        self._upgrade_timer = UpgradeTimer(directory, machine, clocks.own, config.raft.finalize_after)

        # authentication and authorization
        audit = AuditLog(config.name, clocks.own, machine)
        authenticator = Authenticator(identity, machine, clocks.now_ms)
        secrets = SecretStore(replica, SecretKeys(Path(config.data_dir, "secret-keys"), others, channels), audit)
        callers = Connections(identity.credentials, (config.addr, config.advertise_addr))
        gate = GrpcGate(callers, authenticator, audit, identity.tls)

        # the handlers of requests
        self.context = context = Context(replica, identity, authenticator, audit, secrets, other_masters)
        open_join = OpenJoinService(context, first_start)
        gate.is_joining_open = open_join.is_open
        blob_files = BlobFiles(str(Path(config.data_dir, "blobs").absolute()), config.raft.disk_reserve.bytes)
        blob_store = Store(f"master {config.name}", blob_files)
        self._holder = Holder(config.advertise_addr, blob_store, channels, self._ask)
        self._holder.awaited_copies = 1  # until the leader answers: this master may replace one that had blobs
        machine.cluster_listeners.append(lambda _: self._follow_cluster_row())
        machine.on_restored.append(self._follow_cluster_row)
        storage = StorageService(context, copy, restore=restore)
        context.stale_archive = storage.stale_archive
        self._monitoring = MasterMonitoring(context, storage)
        storage.before_backup = self._monitoring.store_stats
        self._services = Services(
            context,
            storage,
            open_join,
            self._holder,
            self._monitoring.activity,
            self._monitoring.stats,
            self._upgrade_timer,
        )

        # the servers
        self._requests = RequestRouter(context, gate, self._services.handlers())
        authenticator.key_of = self._services.tickets.key_of
        authenticator.trial_of = lambda fence: context.leader.trials.holders.get(fence)
        authenticator.ask_leader = lambda token: self._ask(Authenticate(token))
        self._servers = Servers(context, gate, self._requests, self._monitoring)

    async def start(self, stack: contextlib.AsyncExitStack) -> None:
        """Start all parts. Leaving `stack` stops them."""
        context, config = self.context, self.context.config
        leadership = Leadership(context, self._services)

        # check the ports first, so that errors are reported before the log is opened and an election begins
        web_listener = metrics_listener = None
        if config.http_addr:
            web_listener = stack.enter_context(listen(config.http_addr, "--http-addr"))
        if config.http.metrics_addr:
            metrics_listener = stack.enter_context(listen(config.http.metrics_addr, "http.metrics-addr"))
        listen(config.addr, "--addr").close()
        await context.raft.check_address()

        auditing = Scope("audit")
        auditing.spawn(context.audit.run())
        stack.push_async_callback(auditing.close)  # after the servers have stopped
        server = self._servers.create_grpc()
        await context.raft.start()
        stack.push_async_callback(context.raft.stop)
        self._has_started = True
        self._follow_cluster_row()
        stack.push_async_callback(self._services.read_relay.channels.close)
        stack.push_async_callback(context.channels.close)
        await stack.enter_async_context(self._servers.serve_grpc(server))
        if metrics_listener is not None:
            await stack.enter_async_context(self._servers.serve_metrics(metrics_listener))
        http_addr = ""
        if web_listener is not None:
            await stack.enter_async_context(self._servers.serve_web(web_listener))
            host, port = web_listener.getsockname()[:2]
            http_addr = f"{host}:{port}"
        stack.push_async_callback(leadership.transfer)

        background = Scope("master")
        stack.push_async_callback(background.close)
        stack.push_async_callback(self._monitoring.store_stats)  # while this master still leads
        background.spawn(leadership.run())
        for loop in self._loops():
            background.spawn(loop)
        masters = len(context.replica.members)
        log.info(
            "master_started",
            name=config.name,
            addr=config.addr,
            http_addr=http_addr,
            masters=masters,
            single=masters == 1,
        )

    def _loops(self) -> Iterator[Coroutine[Any, Any, None]]:
        """Yield the background loops that every master runs, whatever its role."""
        context = self.context
        yield self._raise_fatal_error()
        yield context.clocks.run()
        yield context.secrets.run()
        yield self._services.storage.run()
        yield self._holder.run()
        yield self._monitoring.run()
        yield self._services.open_join.run()
        yield credentials.watch_callers(context, self._requests)
        yield credentials.end_old_connections(context)
        yield credentials.keep_files(context, self._requests)
        yield interpreter.collect_garbage()

    def _follow_cluster_row(self) -> None:
        """Tell the upgrade timer and the blob store that the log format or the list of restores may be new."""
        if not self._has_started:
            return
        self._upgrade_timer.update()
        lineage = [history.id for history in self.context.state.lineage(self.context.raft.cluster_id)]
        if self.context.state.revision and lineage[-1]:
            self._holder.store.join(lineage)

    async def _raise_fatal_error(self) -> None:
        await asyncio.shield(self.context.raft.fatal)

    async def _ask(self, request: Request[T]) -> T:
        """Send a request of this master to the leader, which may be this master itself."""
        return await self._requests.ask(request, self._requests.own)


def _check_settings(context: Context) -> None:
    """Warn about settings that are risky."""
    config = context.config
    warning = metadata_warning(config)
    if warning is not None:
        log.warning("metadata_not_shared", reason=warning)
    if config.executor_groups and not config.results.store:
        reason = "a task runs again if its executor is scaled in before a large result is read; set results.store"
        log.warning("results_not_shared", reason=reason)
    alone = alone_warning([member.address for member in context.replica.members])
    if alone:
        log.warning("not_highly_available", reason=alone)
    if config.security.insecure:
        log.warning("security_disabled", reason="anyone who reaches the ports can run code on the executors")


def bounds_of(config: MasterConfig) -> Bounds:
    memory_bytes = config.metadata.memory_max.bytes
    return Bounds(
        memory_bytes_max=memory_bytes,
        project_memory_bytes=int(memory_bytes * config.security.project_share),
        project_data_bytes=config.data.quota.bytes,
        archive_bytes_max=config.archive.size_max.bytes,
        ended_kept_ms=config.metadata.retention.ms,
    )


def _members(config: MasterConfig) -> tuple[Member, ...]:
    if not config.raft.peers:
        return (Member(config.name, config.advertise_addr),)
    return tuple(map(Member, config.raft.names, config.raft.addresses))


def _raft_config(config: MasterConfig, members: tuple[Member, ...]) -> RaftConfig:
    (name,) = (member.name for member in members if member.address == config.advertise_addr)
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
        disk_reserve_bytes=settings.disk_reserve.bytes,
    )
