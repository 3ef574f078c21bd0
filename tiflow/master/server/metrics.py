"""Answers /readyz and /metrics of a master."""

import asyncio
from collections import Counter
from contextlib import suppress
from functools import partial
from heapq import nlargest
from typing import Any, Final

import structlog
from starlette.routing import Route

from tiflow import __version__
from tiflow.config.executor_groups import parse_executor_groups
from tiflow.daemon.eventloop import next_round
from tiflow.daemon.log import dropped_lines
from tiflow.daemon.metrics import MetricsPage, ProcessMetrics
from tiflow.errors import NotLeader, TiflowError
from tiflow.master.api.cluster.masters import CLOCKS_SHOWN_MAX
from tiflow.master.api.cluster.storage import StorageService
from tiflow.master.api.job_list import job_counts
from tiflow.master.auth import token_expiry
from tiflow.master.context import Context
from tiflow.master.leader.leader import Leader
from tiflow.master.monitoring import gauges, refusals
from tiflow.master.monitoring.job_metrics import WorkMetrics
from tiflow.master.server.grpc_server import ServerCounts
from tiflow.master.views import usage
from tiflow.master.views.apps.functions import queued_calls
from tiflow.sched.state.cluster import FORMAT
from tiflow.security import certificate_expiry
from tiflow.web.monitoring import HttpMetrics, health_routes, metrics_route

QUEUES_INTERVAL_S: Final = 4.0
STORE_INTERVAL_S: Final = 10.0  #: how often the leader stores the statistics of functions
STORE_S_MAX: Final = 2.0  #: a master that is stopping waits no longer for that
READY_LAG_MAX: Final = 1_000  #: maximum number of committed entries that a ready master has not applied yet

log = structlog.get_logger()


class MasterMonitoring:
    def __init__(self, context: Context, storage: StorageService) -> None:
        self._context = context
        self._tls = context.identity.tls
        self._raft = raft = context.raft
        self._machine = machine = context.machine
        self._clocks = context.clocks
        self._storage = storage
        self._executor_groups = parse_executor_groups(context.config.executor_groups)
        self.http = HttpMetrics()
        self.grpc = ServerCounts()
        self._process = ProcessMetrics()
        self._refusals = Counter(dict.fromkeys(refusals.FILTERS, 0))
        self._work = WorkMetrics(machine, raft)
        self.activity = self._work.activity
        self.stats = self._work.stats

    def routes(self) -> list[Route]:
        return [
            *health_routes(self.readiness),
            metrics_route("/metrics", self.scrape),
        ]

    async def run(self) -> None:
        """Take samples until canceled."""
        await asyncio.gather(
            self._process.measure_lag(),
            self._sample_refusals(),
            self._sample_queues(),
            self._store_stats_regularly(),
            certificate_expiry.warn(self._tls),
        )

    async def _store_stats_regularly(self) -> None:
        while True:
            await next_round(STORE_INTERVAL_S)
            try:
                await self.store_stats()
            except Exception:  # a bug in metrics must not stop the master
                log.exception("metrics_failed", throttle="metrics")

    async def store_stats(self) -> None:
        """Let a leader store its pending statistics. If that fails, they remain pending."""
        functions = self.stats.unstored(self._machine.state)
        if not functions or self._leader() is None:
            return
        proposer = self._context.proposer
        with suppress(TiflowError, TimeoutError):
            async with asyncio.timeout(STORE_S_MAX):
                stores = [proposer.enqueue(partial(self.stats.store, function=one)) for one in functions]
                await asyncio.gather(*stores, proposer.enqueue(self.stats.prune))

    async def _sample_queues(self) -> None:
        while True:
            await next_round(QUEUES_INTERVAL_S)
            try:
                await self._context.job_index.catch_up()  # after a snapshot, so that no request has to wait for that
                await self._work.waiting.catch_up()
                if self._leader() is None:
                    continue
                queues = queued_calls(self._machine.state)
                self.stats.note_queues(self._machine.state, queues, self._context.proposer.wall_ms())
            except Exception:  # a bug in metrics must not stop the master
                log.exception("metrics_failed", throttle="metrics")

    async def _sample_refusals(self) -> None:
        while True:
            await next_round(refusals.INTERVAL_S)
            leader = self._leader()
            if leader is None:
                continue
            try:
                name = refusals.sample_refusal(leader)
                if name:
                    self._refusals[name] += 1
            except Exception:  # a job that cannot be explained must not stop the master
                log.exception("metrics_failed", throttle="metrics")

    def _leader(self) -> Leader | None:
        try:
            return self._context.leader
        except NotLeader:
            return None

    def _metadata(self) -> dict[str, Any]:
        """Describe the archive and the database as fields of `MetadataInfo`. A follower has only `state`."""
        if self._context.restoring:
            return {"state": "restoring"}
        return self._storage.status() or {"state": "not leading"}

    def readiness(self) -> dict[str, Any]:
        """Answer /readyz: a master is ready if it knows a leader, has caught up, and its admin token works on all
        masters. The reply is public, so it contains no names."""
        node, metadata, problem = self._raft.status(), self._metadata(), ""
        if node.leader is None:
            problem = "no leader is known"
        elif metadata.get("state") == "restoring":
            problem = "restoring jobs from a backup or from the metadata database"
        elif node.commit_index - node.applied_index > READY_LAG_MAX:
            problem = "applying the log"
        elif not self._context.authenticator.is_admin_token_shared:
            problem = "registering its admin token with the leader"
        return {"ready": not problem, "reason": problem or "a leader is known"}

    async def scrape(self) -> str:
        await self._context.job_index.catch_up()
        await self._work.waiting.catch_up()
        page, state, leader = MetricsPage(), self._machine.state, self._leader()
        release = {(__version__, str(FORMAT)): 1}
        page.gauge("tiflow_build_info", "The release and its newest log format", release, "version", "format")
        page.gauge("tiflow_revision", "Log entries applied", state.revision)
        format = state.cluster_row.format
        page.gauge("tiflow_format", "Format of the log; rises when an upgrade is finalized", format)
        page.counter("tiflow_log_lines_dropped_total", "Log lines that could not be written", dropped_lines())
        gauges.write_raft(page, self._raft)
        gauges.write_metadata(page, self._metadata())
        self._work.write(page, state)
        entry_seconds = self._context.proposer.entry_seconds
        page.histogram("tiflow_placement_cycle_seconds", "Time to make a log entry with its plan", entry_seconds)
        page.counter("tiflow_placement_refusals_total", "Samples of why a job waits", self._refusals, "filter")
        if leader is not None:  # a follower's state may be arbitrarily old
            self._work.write_gauges(page, state, self._context.proposer.wall_ms())
            gauges.write_limits(page, state)
            gauges.write_jobs(page, state, job_counts(self._context), self._context.proposer.wall_ms())
            gauges.write_executors(page, state, leader.sessions, self._executor_groups)
            page.gauge("tiflow_session_lease_age_seconds_max", "Longest time since a renewal", leader.leases.age_s())
            gauges.write_executor_usage(page, state, leader.sessions)
            gauges.write_data(page, state, leader.blobs)
            if leader.blobs.census.knows_projects:
                self._work.projects.write_quotas(page, state, leader.blobs.catalog.needed_bytes)
        self._write_clocks(page, leader)
        page.counter("tiflow_sessions_opened_total", "Sessions that executors have opened", self.grpc.sessions)
        page.counter("tiflow_rpc_requests_total", "gRPC requests", self.grpc.requests, "method", "code")
        self.http.write(page)
        self._process.write(page)
        certificate_expiry.write_metrics(page, self._tls)
        authenticator, wall_ms = self._context.authenticator, self._context.clocks.now_ms()
        token_expiry.write_metrics(page, authenticator.tokens, authenticator.used_at_ms, wall_ms)
        if leader is not None:
            gauges.write_task_usage(page, await usage.by_project(state, leader.sessions))
        # Followers report this too, so that an autoscaler can ask any master. A stale state would make the autoscaler
        # stop busy executors.
        if self._executor_groups and gauges.has_leader(self._raft) and self.readiness()["ready"]:
            state, leader = self._machine.state, self._leader()
            now_ms = self._context.proposer.now_ms() if leader is not None else state.clock.now_ms
            gauges.write_executor_groups(page, state, leader, self._executor_groups, now_ms)
        return await page.render()

    def _write_clocks(self, page: MetricsPage, leader: Leader | None) -> None:
        offsets = {("master", name): offset_ms / 1_000 for name, offset_ms in self._clocks.offsets_ms().items()}
        sessions = leader.sessions.values() if leader is not None else ()
        for session in nlargest(CLOCKS_SHOWN_MAX, sessions, key=lambda one: abs(one.clock_offset_ms)):
            offsets["executor", session.name] = session.clock_offset_ms / 1_000
        page.gauge("tiflow_clock_offset_seconds", "How far another clock is ahead", offsets, "kind", "peer")
