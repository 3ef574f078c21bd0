"""The HTTP server at `--http-addr`: health, readiness, metrics, and the REST API."""

from collections.abc import Callable, Iterable, Sequence
from typing import Any

from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.exposition import CONTENT_TYPE_LATEST
from prometheus_client.registry import Collector
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse, PlainTextResponse, Response
from starlette.routing import Route

from tiflow.log import dropped_lines
from tiflow.raft.api import NodeStatus
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.sched.state import State
from tiflow.web.router import no_route

#: maximum number of committed entries that a ready master has not applied yet
READY_LAG_MAX = 1_000


def readiness(node: NodeStatus) -> tuple[bool, str]:
    """Return whether the master is ready, which means that it knows a leader and has caught up, and the reason."""
    if node.leader is None:
        return False, f"no leader is known ({node.role}, term {node.term})"
    if node.commit_index - node.applied_index > READY_LAG_MAX:
        return False, f"applied {node.applied_index} of {node.commit_index} entries"
    return True, f"{node.role} in term {node.term}"


CLOCKS_MAX = 100  #: processes of each kind whose clocks have a metric: those that differ most


class MasterMetrics(Collector):
    """Metrics that are computed from the state at each request, so that no counters have to be maintained."""

    def __init__(
        self,
        state: Callable[[], State],
        node: Callable[[], NodeStatus],
        lag: Callable[[], float],
        metadata: Callable[[], Any],
        samples: Callable[[], Iterable[tuple[str, str, pb.Sample]]],
        differs: Callable[[], bool],
    ) -> None:
        self._differs = differs
        self._metadata = metadata
        self._samples = samples
        self._state = state
        self._node = node
        self._lag = lag

    def collect(self) -> Iterable[Metric]:
        node, state = self._node(), self._state()
        for name, help_text, value in (
            ("tiflow_raft_term", "Current term", node.term),
            ("tiflow_raft_is_leader", "1 on the leader", int(node.role == "leader")),
            ("tiflow_raft_has_leader", "1 if a leader is known", int(node.leader is not None)),
            ("tiflow_raft_commit_index", "Commit index", node.commit_index),
            ("tiflow_raft_applied_index", "Applied index", node.applied_index),
            ("tiflow_raft_log_bytes", "Bytes of the log on disk", node.log_bytes),
            ("tiflow_raft_disk_free_bytes", "Free disk space for the log", node.disk.free_bytes),
            ("tiflow_loop_lag_seconds", "Longest delay of the event loop in the last 5 s", self._lag()),
            ("tiflow_revision", "Commands applied", state.revision),
            ("tiflow_format", "Format of the log; rises when an upgrade is finalized", state.format),
            ("tiflow_state_differs", "1 if the state differs from that of other masters", int(self._differs())),
            ("tiflow_spec_bytes", "Size of the specs of all jobs, pools and schedules", state.spec_bytes),
        ):
            yield GaugeMetricFamily(name, help_text, value)
        yield CounterMetricFamily("tiflow_log_lines_dropped", "Log lines that could not be written", dropped_lines())
        yield from self._database()
        for peer in node.peers:
            lag = GaugeMetricFamily("tiflow_raft_peer_lag", "Entries not acknowledged", labels=["peer"])
            lag.add_metric([peer.name], peer.lag)
            yield lag
        jobs = GaugeMetricFamily("tiflow_jobs", "Jobs by state", labels=["state"])
        for name, count in state.job_counts().items():
            jobs.add_metric([name], count)
        yield jobs
        running = sum(state.tasks_running.values())
        yield GaugeMetricFamily("tiflow_tasks_running", "Tasks placed or running", running)
        ended = CounterMetricFamily("tiflow_tasks_ended", "Tasks that have ended", labels=["outcome"])
        for outcome in ("succeeded", "failed", "canceled", "skipped"):
            ended.add_metric([outcome], getattr(state.counters, outcome))
        yield ended
        cpu_s = state.counters.cpu_us / 1e6
        yield CounterMetricFamily("tiflow_tasks_cpu_seconds", "CPU time of ended attempts", cpu_s)
        memory = GaugeMetricFamily("tiflow_tasks_memory_peak_bytes", "Peak memory of an ended attempt")
        memory.add_metric([], state.counters.memory_peak_bytes)
        yield memory
        executors = GaugeMetricFamily("tiflow_executors", "Executors by state", labels=["state"])
        alive = len(state.names)
        executors.add_metric(["alive"], alive)
        executors.add_metric(["gone"], len(state.executors) - alive)
        yield executors
        yield from self._members()

    def _members(self) -> Iterable[Metric]:
        """Yield the metrics that running job masters and workers report. Only the leader receives them."""
        families: dict[str, Metric] = {}
        for job, worker, sample in self._samples():
            name = f"tiflow_job_{sample.name}"
            family = families.setdefault(name, Metric(name, "Of a job master or worker", sample.kind or "gauge"))
            labels = {**sample.labels, "job": job, "worker": worker}
            suffix = "_total" if family.type == "counter" else ""
            family.add_sample(f"{family.name}{suffix}", labels, sample.value)
        yield from families.values()

    def _database(self) -> Iterable[Metric]:
        """Yield the metrics of the metadata database. Only the leader writes to it."""
        database = self._metadata()
        if "behind" in database:
            up = database["state"] == "available"
            yield GaugeMetricFamily("tiflow_metadata_available", "1 if the metadata database answers", int(up))
            yield GaugeMetricFamily("tiflow_metadata_lag", "Revisions that the database lacks", database["behind"])
        if database.get("backup_at_ms") or database.get("backup_error"):
            at_s = database["backup_at_ms"] / 1_000
            yield GaugeMetricFamily("tiflow_backup_timestamp_seconds", "Time of the newest scheduled backup", at_s)
        pruned = self._state().pruned_total
        yield CounterMetricFamily("tiflow_jobs_pruned", "Jobs that were moved to the archive", pruned)


class ClockMetrics(Collector):
    """Clock differences. `offsets_ms` returns them by kind of process and by name."""

    def __init__(self, offsets_ms: Callable[[], dict[str, dict[str, int]]]) -> None:
        self._offsets_ms = offsets_ms

    def collect(self) -> Iterable[Metric]:
        text = "How far the clock of another process is ahead of this master's"
        family = GaugeMetricFamily("tiflow_clock_offset_seconds", text, labels=["kind", "peer"])
        for kind, offsets in self._offsets_ms().items():
            for name, offset_ms in sorted(offsets.items(), key=lambda item: -abs(item[1]))[:CLOCKS_MAX]:
                family.add_metric([kind, name], offset_ms / 1_000)
        yield family


def build(
    state: Callable[[], State],
    node: Callable[[], NodeStatus],
    lag: Callable[[], float],
    metadata: Callable[[], Any],
    samples: Callable[[], Iterable[tuple[str, str, pb.Sample]]],
    api: Sequence[Route],
    differs: Callable[[], bool] = lambda: False,
    clocks: Callable[[], dict[str, dict[str, int]]] = dict,
) -> Starlette:
    """Return the ASGI application of a master."""
    registry = CollectorRegistry()
    registry.register(MasterMetrics(state, node, lag, metadata, samples, differs))
    registry.register(ClockMetrics(clocks))

    async def healthz(_: Request) -> Response:
        return PlainTextResponse("ok\n")

    async def readyz(_: Request) -> Response:
        status = node()
        ready, reason = readiness(status)
        if metadata().get("state") == "restoring":
            ready, reason = False, "restoring jobs from the metadata database"
        body = {
            "ready": ready,
            "reason": reason,
            "name": status.name,
            "role": status.role,
            "term": status.term,
            "leader": status.leader,
            "metadata": metadata(),
        }
        return JSONResponse(body, status_code=200 if ready else 503)

    async def metrics(_: Request) -> Response:
        return Response(generate_latest(registry), media_type=CONTENT_TYPE_LATEST)

    routes = [Route("/healthz", healthz), Route("/readyz", readyz), Route("/metrics", metrics), *api]
    app = Starlette(routes=routes, exception_handlers={404: no_route, 405: no_route})
    app.router.redirect_slashes = False  # behind a proxy, the address would be wrong
    return app
