"""Kills attempts that use too many processes or too much disk space, before they harm other attempts.

Only the files in the attempt's sandbox count. Memory and open files are limited by the kernel.
"""

import asyncio

from tiflow.base.values import show_bytes
from tiflow.daemon.eventloop import next_round
from tiflow.exec.context import ExecutorContext
from tiflow.exec.data import disk_monitor
from tiflow.exec.linux import capacity, procs
from tiflow.exec.run.driver import Process
from tiflow.exec.run.fork_servers import ServerProcess
from tiflow.exec.run.runner import AgentRunner

CHECK_S = 0.5


class LimitEnforcer:
    def __init__(self, context: ExecutorContext, runner: AgentRunner) -> None:
        config = context.config
        self._data_dir = context.data_dir
        self._supervisor = context.supervisor
        self._runner = runner
        self._threads_max = capacity.attempt_threads_max(config.limits.threads)
        self._disk_bytes = config.limits.disk.bytes if config.limits.disk else 0
        self._reserve_bytes = config.retention.disk_reserve.bytes

    async def run(self) -> None:
        """Check the running attempts and the idle worker processes periodically, until canceled."""
        while True:
            await next_round(CHECK_S)
            self._runner.workers.trim()
            importing = [server for server in self._runner.workers.servers.running() if server.is_loading]
            attempts: list[Process | ServerProcess] = [*self._runner.processes(), *importing]
            if attempts:
                await self._check_threads(attempts)
                await self._check_files(attempts)

    async def _check_threads(self, attempts: list[Process | ServerProcess]) -> None:
        most = self._threads_max
        if capacity.threads() <= most:  # no attempt can have more threads than the whole machine
            return
        pids = await self._supervisor.pids()
        for attempt in attempts:
            if attempt.token in pids and await asyncio.to_thread(procs.threads, pids[attempt.token], most) > most:
                reason = f"it had more than {most} processes and threads (limits.threads)"
                self._runner.kill_for_excess(attempt.token, reason)

    async def _check_files(self, attempts: list[Process | ServerProcess]) -> None:
        short_bytes = disk_monitor.missing_bytes(self._data_dir, self._reserve_bytes)
        if not (short_bytes or self._disk_bytes):
            return
        sizes = {
            attempt.token: await asyncio.to_thread(disk_monitor.used_bytes, attempt.sandbox.path, attempt.sandbox.uid)
            for attempt in attempts
        }
        for token, used in sizes.items():
            if 0 < self._disk_bytes < used:
                reason = f"its files took {show_bytes(used)}, more than {show_bytes(self._disk_bytes)} (limits.disk)"
                self._runner.kill_for_excess(token, reason)
        token, used = max(sizes.items(), key=lambda item: item[1])
        if 0 < short_bytes <= used:  # removing its files frees enough space
            reason = f"the executor's disk was full, and its files took {show_bytes(used)} of it"
            self._runner.kill_for_excess(token, reason)
