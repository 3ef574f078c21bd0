"""The optional HTTP server of an executor: /healthz, /readyz and /metrics. See docs/operate/monitoring.md."""

import asyncio
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Any, Final

from starlette.applications import Starlette

from tiflow import __version__
from tiflow.daemon.log import dropped_lines
from tiflow.daemon.metrics import MetricsPage, ProcessMetrics
from tiflow.daemon.ports import listen
from tiflow.daemon.tasks import Scope
from tiflow.exec.context import ExecutorContext
from tiflow.exec.linux.procs import now
from tiflow.exec.net.session import LeaderSession
from tiflow.exec.run.runner import AgentRunner
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.security import certificate_expiry
from tiflow.security.tls import Tls
from tiflow.web.monitoring import health_routes, metrics_route
from tiflow.web.server import WebServer

CONNECTIONS_MAX: Final = 16  #: most open files are reserved for tasks


class ExecutorMonitoring:
    def __init__(self, context: ExecutorContext, runner: AgentRunner, session: LeaderSession) -> None:
        self._holder = runner.preparer.blobs.holder
        self._runner = runner
        self._agent = context.agent
        self._session = session
        self._index = context.index
        self._usage = context.usage
        self._data_dir = context.data_dir
        self._process = ProcessMetrics()

    @asynccontextmanager
    async def served(self, address: str, tls: Tls | None) -> AsyncIterator[None]:
        """Serve HTTP at `address`. Raises TiflowError if it cannot be bound."""
        app = Starlette(
            routes=[*health_routes(self._readiness), metrics_route("/metrics", lambda: self._scrape(tls))]
        )
        server = WebServer(app, tls, CONNECTIONS_MAX)
        with listen(address, "--http-addr") as listener:
            async with Scope("monitoring") as tasks:
                serving = tasks.spawn(server.serve(sockets=[listener]))
                tasks.spawn(self._process.measure_lag())
                try:
                    yield
                finally:
                    server.stop()
                    await asyncio.wait([serving])

    @property
    def _connected(self) -> bool:
        return self._session.is_open and now() < self._agent.executor_lease.begins_until

    def _readiness(self) -> dict[str, Any]:
        problem = "shutting down" if self._agent.intake.is_draining else self._agent.intake.problem
        if not problem and not self._connected:
            problem = "no session with a leader"
        return {"ready": not problem, "reason": problem or "connected to the leader"}

    async def _scrape(self, tls: Tls | None) -> str:
        page, agent, report_queue = MetricsPage(), self._agent, self._agent.report_queue
        used = min(agent.slots.busy, agent.slots.count)
        page.gauge("tiflow_build_info", "The release", {__version__: 1}, "version")
        page.gauge("tiflow_executor_connected", "1 if it has a session and a lease", self._connected)
        page.gauge("tiflow_executor_slots", "Slots", {"free": agent.slots.count - used, "used": used}, "state")
        page.counter("tiflow_executor_tasks_ended_total", "Attempts that have ended", report_queue.totals, "outcome")
        page.counter("tiflow_executor_worker_starts_total", "Worker processes started", self._runner.workers.forked)
        page.gauge("tiflow_executor_outbox_events", "Reports that the leader has not committed", len(report_queue))
        usage = self._usage.newest or pb.Usage()
        page.gauge("tiflow_executor_cpu_used_cores", "Cores that its tasks use", usage.cpu_cores)
        page.gauge("tiflow_executor_memory_used_bytes", "Memory that its tasks use", usage.memory_bytes)
        with suppress(OSError):
            free = shutil.disk_usage(self._data_dir).free
            page.gauge("tiflow_executor_disk_free_bytes", "Free space in the data directory", free)
        page.gauge("tiflow_executor_logs_bytes", "Size of the logs of tasks", self._index.usage.log_bytes)
        page.gauge(
            "tiflow_executor_data_bytes", "Data of jobs and clients in its store", self._holder.store.size_bytes
        )
        fetched_bytes = self._holder.fetched_bytes
        page.counter("tiflow_executor_data_fetched_bytes_total", "Data from executors and masters", fetched_bytes)
        page.counter("tiflow_log_lines_dropped_total", "Log lines that could not be written", dropped_lines())
        self._process.write(page)
        certificate_expiry.write_metrics(page, tls)
        return await page.render()
