"""Answers /readyz, /metrics and /metrics/jobs of a master."""

import asyncio
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from heapq import nlargest
from itertools import chain, starmap
from typing import Any, Final

import structlog
from starlette.routing import Route

from tiflow import __version__
from tiflow.daemon.log import dropped_lines
from tiflow.daemon.metrics import Page, ProcessMetrics, header, label_pair
from tiflow.daemon.pacing import in_slices
from tiflow.errors import NotLeader
from tiflow.master.api.cluster import CLOCKS_SHOWN_MAX
from tiflow.master.api.jobs import Service
from tiflow.master.api.server import ServerCounts
from tiflow.master.events.feed import Feed
from tiflow.master.leader.placing import PLAN_SECONDS
from tiflow.master.leader.term import Leader
from tiflow.master.monitoring import gauges, refusals
from tiflow.master.monitoring.work import WorkMetrics
from tiflow.master.replica.clocks import Clocks
from tiflow.raft.node import RaftNode
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.sched.apply.machine import Machine
from tiflow.sched.state.commands import FORMAT
from tiflow.security import expiry
from tiflow.security.tls import Tls
from tiflow.spec.model import ExecutorGroup
from tiflow.web.monitoring import HttpMetrics, health_routes, metrics_route

READY_LAG_MAX: Final = 1_000  #: maximum number of committed entries that a ready master has not applied yet

log = structlog.get_logger()


class Monitoring:
    """`metadata` returns the fields of `MetadataInfo`, `differs` whether the states of the masters differ."""

    def __init__(
        self,
        raft: RaftNode,
        machine: Machine,
        service: Service,
        feed: Feed,
        *,
        metadata: Callable[[], dict[str, Any]],
        differs: Callable[[], bool],
        clocks: Clocks,
        executor_groups: Sequence[ExecutorGroup],
        tls: Tls | None = None,
    ) -> None:
        self._tls = tls
        self._raft = raft
        self._machine = machine
        self._service = service
        self._feed = feed
        self._metadata = metadata
        self._differs = differs
        self._clocks = clocks
        self._executor_groups = executor_groups
        self.http = HttpMetrics()
        self.grpc = ServerCounts()
        self._process = ProcessMetrics()
        self._refusals = Counter(dict.fromkeys(refusals.FILTERS, 0))
        self._work = WorkMetrics(lambda: raft.is_leader)
        self.activity = self._work.activity
        machine.before_commit.append(self._work.count)
        machine.on_restored.append(self.activity.note_snapshot)

    @property
    def lag_ms(self) -> int:
        return round(self._process.lag_s * 1_000)

    def routes(self) -> list[Route]:
        return [
            *health_routes(self.readiness),
            metrics_route("/metrics", self.scrape),
            metrics_route("/metrics/jobs", lambda: member_metrics(self._service.samples())),
        ]

    async def run(self) -> None:
        """Take samples until canceled."""
        await asyncio.gather(self._process.measure_lag(), self._sample_refusals(), expiry.warn(self._tls))

    async def _sample_refusals(self) -> None:
        while True:
            await asyncio.sleep(refusals.INTERVAL_S)
            if (leader := self._leader()) is None:
                continue
            try:
                if name := await refusals.sample_refusal(self._machine.state, leader.placing):
                    self._refusals[name] += 1
            except Exception:  # a job that cannot be explained must not stop the master
                log.exception("metrics_failed", throttle="metrics")

    def _leader(self) -> Leader | None:
        try:
            return self._service.leader
        except NotLeader:
            return None

    def readiness(self) -> dict[str, Any]:
        """A master is ready if it knows a leader and has caught up. Strangers can read this, so it names nothing."""
        node, metadata, problem = self._raft.status(), self._metadata(), ""
        if node.leader is None:
            problem = "no leader is known"
        elif metadata.get("state") == "restoring":
            problem = "restoring jobs from the metadata database"
        elif node.commit_index - node.applied_index > READY_LAG_MAX:
            problem = "applying the log"
        return {"ready": not problem, "reason": problem or "a leader is known"}

    async def scrape(self) -> str:
        page, state, leader = Page(), self._machine.state, self._leader()
        release = {(__version__, str(FORMAT)): 1}
        page.gauge("tiflow_build_info", "The release and its newest log format", release, "version", "format")
        page.gauge("tiflow_revision", "Commands applied", state.revision)
        page.gauge("tiflow_format", "Format of the log; rises when an upgrade is finalized", state.format)
        page.gauge("tiflow_state_differs", "1 if the state differs from that of other masters", self._differs())
        page.counter("tiflow_log_lines_dropped_total", "Log lines that could not be written", dropped_lines())
        gauges.write_raft(page, self._raft)
        gauges.write_metadata(page, self._metadata())
        self._work.write(page, state)
        page.histogram("tiflow_placement_cycle_seconds", "Time to compute a plan", PLAN_SECONDS)
        page.counter("tiflow_placement_refusals_total", "Samples of why a job waits", self._refusals, "filter")
        if leader is not None:  # the state of a follower may have any age
            self._work.projects.write_gauges(page, state)
            gauges.write_jobs(page, state, leader.wall_ms())
            gauges.write_executors(page, state, leader.sessions, self._executor_groups)
            page.gauge("tiflow_session_lease_age_seconds_max", "Longest time since a renewal", leader.lease_age_s())
        if leader is not None and leader.blobs is not None:
            gauges.write_data(page, state, leader.blobs)
            if leader.blobs.census.knows_projects:
                self._work.projects.write_data(page, leader.blobs.catalog.needed_bytes, leader.blobs.quota_bytes)
        self._write_clocks(page, leader)
        page.counter("tiflow_sessions_opened_total", "Sessions that executors have opened", self.grpc.sessions)
        page.gauge("tiflow_events_subscribers", "Open event streams", self._feed.subscribers)
        page.counter("tiflow_events_resets_total", "Resets sent to event streams", self._feed.resets)
        page.counter("tiflow_rpc_requests_total", "gRPC requests", self.grpc.requests, "method", "code")
        self.http.write(page)
        self._process.write(page)
        expiry.write_metrics(page, self._tls)
        # Followers, too, so that an autoscaler can ask any master. An old state would make it stop busy executors.
        if self._executor_groups and gauges.has_leader(self._raft) and self.readiness()["ready"]:
            sessions = leader.sessions if leader is not None else {}
            await gauges.write_executor_groups(page, state, sessions, self._executor_groups, self._clocks.now_ms())
        return str(page)

    def _write_clocks(self, page: Page, leader: Leader | None) -> None:
        offsets = {("master", name): offset_ms / 1_000 for name, offset_ms in self._clocks.offsets_ms().items()}
        sessions = leader.sessions.values() if leader is not None else ()
        for session in nlargest(CLOCKS_SHOWN_MAX, sessions, key=lambda one: abs(one.clock_offset_ms)):
            offsets["executor", session.name] = session.clock_offset_ms / 1_000
        page.gauge("tiflow_clock_offset_seconds", "How far another clock is ahead", offsets, "kind", "peer")


async def member_metrics(samples: Iterable[tuple[str, str, pb.Sample]]) -> str:
    """Format the metrics that job masters and workers report, given with their job and their name."""
    families: dict[str, list[str]] = {}
    async for job, worker, sample in in_slices(samples):
        name = f"tiflow_job_{sample.name}{'_total' if sample.kind == 'counter' else ''}"
        if name not in families:
            families[name] = [header(sample.kind or "gauge", name, "Of a job master or worker")]
        labels = sorted({**sample.labels, "job": job, "worker": worker}.items())
        families[name].append(f"{name}{{{','.join(starmap(label_pair, labels))}}} {sample.value}\n")
    return "".join(chain.from_iterable(families.values()))
