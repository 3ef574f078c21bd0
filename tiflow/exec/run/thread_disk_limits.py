"""Kills attempts that use too many processes or too much disk space, before they harm other attempts.

Only the files in the attempt's sandbox count. Memory and open files are limited by the kernel.

The files in the shared directories of an app belong to no single attempt. They may take as much as the attempts in
all slots together, and they count toward their project's share of the disk. tiflow never removes some of them. If
they must go, the app's processes end, and later processes begin with new directories.
"""

import asyncio
from collections import Counter
from contextlib import suppress

import structlog

from tiflow.base.sizes import show_bytes
from tiflow.daemon.eventloop import next_round
from tiflow.exec.context import ExecutorContext
from tiflow.exec.data import disk_monitor
from tiflow.exec.linux import capacity, procs
from tiflow.exec.linux.procs import now
from tiflow.exec.run.driver import Process
from tiflow.exec.run.fork_servers import ServerProcess
from tiflow.exec.run.runner import AgentRunner
from tiflow.exec.sandboxes.pool import Sandbox, SandboxGroup

CHECK_S = 0.5
REST_FACTOR = 50  #: after measuring the shared directories, the executor rests this many times as long as that took

log = structlog.get_logger()


class LimitEnforcer:
    def __init__(self, context: ExecutorContext, runner: AgentRunner) -> None:
        config = context.config
        self._context = context
        self._data_dir = context.data_dir
        self._supervisor = context.supervisor
        self._runner = runner
        self._threads_max = capacity.attempt_threads_max(config.limits.threads)
        self._disk_bytes = config.limits.disk.bytes if config.limits.disk else 0
        self._reserve_bytes = config.retention.disk_reserve.bytes
        self._measure_at_s = 0.0

    async def run(self) -> None:
        """Check the running attempts and the idle worker processes periodically, until canceled."""
        while True:
            await next_round(CHECK_S)
            self._runner.workers.trim()
            self._runner.slow_imports.check()
            if self._attempts():
                await self._check_threads(self._attempts())
            await self._check_files()

    def _attempts(self) -> list[Process | ServerProcess]:
        workers = self._runner.workers
        importing = [server for server in workers.servers.running() if server.is_loading]
        return [*self._runner.drivers.processes(), *workers.warming, *importing]

    async def _check_threads(self, attempts: list[Process | ServerProcess]) -> None:
        most = self._threads_max
        if capacity.threads() <= most:  # no attempt can have more threads than the whole machine
            return
        pids = await self._supervisor.pids()
        for attempt in attempts:
            if attempt.token in pids and await asyncio.to_thread(procs.threads, pids[attempt.token], most) > most:
                reason = f"it had more than {most} processes and threads (limits.threads)"
                self._runner.kill_for_excess(attempt.token, reason)

    async def _check_files(self) -> None:
        groups = [group for group in self._context.sandboxes.groups if group.app]
        attempts = self._attempts()
        if not (groups or attempts or self._context.disk_space.shared_bytes):
            return
        short_bytes = disk_monitor.missing_bytes(self._data_dir, self._reserve_bytes)
        await self._measure(groups, is_urgent=bool(short_bytes))
        for group in groups:
            self._check_group(group)
        if not (attempts and (short_bytes or self._disk_bytes)):
            return
        sizes = {attempt.token: await asyncio.to_thread(_private_bytes, attempt.sandbox) for attempt in attempts}
        for token, used in sizes.items():
            if 0 < self._disk_bytes < used:
                reason = f"its files took {show_bytes(used)}, more than {show_bytes(self._disk_bytes)} (limits.disk)"
                self._runner.kill_for_excess(token, reason)
        if short_bytes:
            self._free_disk(short_bytes, sizes, groups)

    def _free_disk(self, short_bytes: int, sizes: dict[str, int], groups: list[SandboxGroup]) -> None:
        """Kill whatever has the most files, if removing these files frees enough space."""
        token, used = max(sizes.items(), key=lambda item: item[1])
        group = max(groups, key=lambda one: one.size_bytes, default=None)
        if group is not None and group.size_bytes > max(used, short_bytes):
            size = show_bytes(group.size_bytes)
            self._discard(group, f"the executor's disk was full, and the files of its app took {size} of it")
        elif short_bytes <= used:
            reason = f"the executor's disk was full, and its files took {show_bytes(used)} of it"
            self._runner.kill_for_excess(token, reason)

    async def _measure(self, groups: list[SandboxGroup], *, is_urgent: bool) -> None:
        """Record the disk usage of the sandbox groups, if a disk limit is set or a project may exceed its share.

        Measuring is slow, so it is skipped for a while after each measurement, unless it `is_urgent`."""
        disk_space, began_s = self._context.disk_space, now()
        if began_s < self._measure_at_s and not is_urgent:
            return
        matters = bool(self._disk_bytes)
        with suppress(OSError):  # the disk monitor reports a disk that fails
            matters = matters or disk_space.may_have_full_projects()
        by_project = Counter[str]()
        for group in groups:
            group.size_bytes = (
                await asyncio.to_thread(disk_monitor.used_bytes, group.path, group.uid) if matters else 0
            )
            by_project[group.project] += group.size_bytes
        disk_space.shared_bytes = +by_project
        self._measure_at_s = now() + REST_FACTOR * (now() - began_s)

    def _check_group(self, group: SandboxGroup) -> None:
        limit_bytes = self._disk_bytes * self._context.agent.slots.count
        if 0 < limit_bytes < group.size_bytes:
            sizes = f"{show_bytes(group.size_bytes)}, more than {show_bytes(limit_bytes)}"
            self._discard(group, f"the files of its app took {sizes} (limits.disk for each slot)")
        elif self._lacks_room(group.project) and all(one.sandbox.group is not group for one in self._attempts()):
            self._discard(group, "the executor has no room for further tasks of its project")

    def _lacks_room(self, project: str) -> bool:
        if project in self._context.disk_space.full_projects:
            return True
        return self._context.agent.intake.problem.startswith(disk_monitor.FULL)

    def _discard(self, group: SandboxGroup, reason: str) -> None:
        """End all processes of an app, so that its directories are removed."""
        if not group.is_retired:
            log.warning("app_files_removed", project=group.project, app=group.app, reason=reason)
        self._runner.workers.end_group(group)
        for attempt in self._attempts():
            if attempt.sandbox.group is group:
                self._runner.kill_for_excess(attempt.token, reason)


def _private_bytes(sandbox: Sandbox) -> int:
    return sum(disk_monitor.used_bytes(directory, sandbox.uid) for directory in sandbox.private_dirs)
