"""Finds the code that takes long to load, for `tiflow status`, and ends the start-ups that hang."""

import signal
from collections.abc import Iterator

from tiflow.exec.agent import loading
from tiflow.exec.agent.actions import Assignment, Stage
from tiflow.exec.context import ExecutorContext
from tiflow.exec.linux.procs import now
from tiflow.exec.run.fork_servers import app_of
from tiflow.exec.run.worker_pool import WorkerPool


class SlowImports:
    def __init__(self, context: ExecutorContext, workers: WorkerPool) -> None:
        self.found: dict[str, str] = {}  #: see `pb.Heartbeat.slow_imports`
        self._context = context
        self._workers = workers

    def check(self) -> None:
        """Call this periodically."""
        start_ups = self._workers.start_ups.workers
        for reply, (token, assignment, since_s) in list(start_ups.items()):
            process = self._workers.processes.get(token)
            if process and loading.is_limited(assignment.spec) and now() >= since_s + loading.LOAD_S_MAX:
                del start_ups[reply]
                process.stopping = process.has_hung_start_up = True
                self._context.supervisor.signal(token, signal.SIGKILL)
        slow = (one for one, since_s in self._loading() if since_s + loading.SLOW_S <= now())
        self.found = {_name_of(one): one.project for one in slow}

    def _loading(self) -> Iterator[tuple[Assignment, float]]:
        """Yield what is being loaded, each with the time since when."""
        agent, workers = self._context.agent, self._workers
        for batch in agent.slots.batches:
            if batch is not None and batch.seen and batch.stage is Stage.LOADING:
                yield batch.lease.assignment, batch.since
        for process in agent.slots.shared.values():
            if call := process.loading_call:
                yield call.assignment, call.sent_at
        for lease in agent.leases.by_fence.values():
            if lease.awaits_trial and lease.has_hung:
                yield lease.assignment, 0.0
        yield from ((one.assignment, one.started_s) for one in workers.servers.running() if one.is_loading)
        yield from ((assignment, since_s) for _, assignment, since_s in workers.start_ups.workers.values())


def _name_of(assignment: Assignment) -> str:
    app = app_of(assignment)
    return f"app {app}" if app else f"job {assignment.job_id}"
